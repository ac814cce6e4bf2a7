"""Preserves a balancer's list of front ends across restarts and failovers.

Heartbeats cannot tell a balancer about a dead front end. So each balancer saves its list in a file, and a
standby copies the leader's list. Only reports depend on the list, so a failure here is logged and not raised.
"""

import logging
import threading
from pathlib import Path
from typing import Any, Final

import msgspec

from dws.balancer.request_router import RequestRouter
from dws.protocol import messages
from dws.protocol.messages import ClusterStatus, FrontEndStatus, Status, encode
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.store_directory import SyncFailed
from patterns.zeromq.calls import Calls

_log = logging.getLogger("dws.balancer")

_SAVE_INTERVAL_S: Final = 0.5
_COPY_INTERVAL_S: Final = 5.0
_CLOSE_WITHIN_S: Final = 2.0


class FrontEndKeeper:
    """Loads, saves and copies `router.front_ends`. It tags its requests in `calls` with `(self, None)`."""

    def __init__(
        self, data: Path, router: RequestRouter, calls: Calls[tuple[object, Any]], now: float
    ) -> None:
        self._file = data / "front-ends.json"
        self._router = router
        self._calls = calls
        self._leader = ""
        self._save_at = self._copy_at = now
        self._writer: threading.Thread | None = None
        self._saved = self._read()
        router.front_ends.adopt(self._saved, now)

    def poll(self, now: float) -> None:
        if now >= self._save_at:
            self._save_at = now + _SAVE_INTERVAL_S
            self._save_changes(now)
            self._ask_leader(now)

    def on_reply(self, body: memoryview | None, now: float) -> None:
        """Adopt the list in the leader's reply. `body` is None after a timeout."""
        try:
            status = None if body is None else messages.decode_balancer_reply(body)
        except messages.MalformedMessage:
            self._router.machine.counters["malformed answers"] += 1
            return
        if isinstance(status, ClusterStatus):
            self._router.front_ends.adopt(status.front_ends, now)

    def close(self, now: float) -> None:
        self._wait_for_writer()
        self._save_changes(now)
        self._wait_for_writer()

    def _ask_leader(self, now: float) -> None:
        refusal = self._router.log_refusal() if self._router.log_refusal else None
        leader = (refusal.leader or "") if refusal else ""
        if leader != self._leader:
            self._calls.drop(self._leader)
            self._leader = leader
        if leader and now >= self._copy_at:
            self._copy_at = now + _COPY_INTERVAL_S
            self._calls.call(leader, encode(Status()), (self, None), self._copy_at)

    def _save_changes(self, now: float) -> None:
        listed = self._router.front_ends.status(now)
        if _lasting(listed) != _lasting(self._saved) and not (self._writer and self._writer.is_alive()):
            self._saved = listed
            # A slow disk must not delay lookups.
            self._writer = threading.Thread(target=self._write, args=[listed], name="dws-saver", daemon=True)
            self._writer.start()

    def _wait_for_writer(self) -> None:
        if self._writer is not None:
            self._writer.join(_CLOSE_WITHIN_S)

    def _read(self) -> list[FrontEndStatus]:
        try:
            return msgspec.json.decode(self._file.read_bytes(), type=list[FrontEndStatus])
        except FileNotFoundError:
            return []
        except (OSError, *messages.MalformedMessage) as error:
            _log.warning("cannot read %s: %s; gateways that died earlier are not reported", self._file, error)
            return []

    def _write(self, listed: list[FrontEndStatus]) -> None:
        try:
            write_atomic(self._file, msgspec.json.encode(listed).decode())
        except (OSError, SyncFailed) as error:
            _log.warning("cannot save the list of gateways in %s: %s", self._file, error)


def _lasting(listed: list[FrontEndStatus]) -> list[FrontEndStatus]:
    """Return the statuses without the fields that may change with every heartbeat."""
    return [
        msgspec.structs.replace(it, last_beat_age_s=0, trouble="", proxies=(), failures=()) for it in listed
    ]
