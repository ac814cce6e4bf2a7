"""The file in a node's data directory that lists the balancers that the node has learned of.

The list is only a hint, so a node runs on if the file cannot be read or written. It applies only to the
`balancer` setting with which it was learned, so an operator can point the node elsewhere.
"""

import logging
import threading
from pathlib import Path
from typing import Final

import msgspec

from dws.client.known_balancers import Learned
from dws.errors import DwsError
from dws.protocol.addresses import split_list
from dws.runtime.files.atomic_files import write_atomic
from patterns.zeromq.portable import lock_file

_log = logging.getLogger("dws.balancers")

FILE_NAME: Final = "known-balancers.json"
_RETRY_S: Final = 60.0
_CLOSE_WITHIN_S: Final = 2.0


class _Content(msgspec.Struct):
    setting: list[str]
    learned: Learned


class BalancerMemory:
    """Loads and saves the list. It saves in a thread, so a slow disk does not stall the event loop."""

    def __init__(self, directory: Path, setting: str) -> None:
        self._path = directory / FILE_NAME
        self._setting = sorted(split_list(setting))
        self._writer: threading.Thread | None = None
        self._retry_at = 0.0
        self.saved = self._load()

    def save(self, learned: Learned, now: float) -> None:
        """Start to save the list if it has changed. Call this regularly, because a write may be postponed."""
        if learned != self.saved and now >= self._retry_at and not (self._writer and self._writer.is_alive()):
            self._writer = threading.Thread(
                target=self._write, args=(learned, now), name="dws-balancers", daemon=True
            )
            self._writer.start()

    def close(self) -> None:
        if self._writer is not None:
            self._writer.join(_CLOSE_WITHIN_S)

    def _load(self) -> Learned:
        try:
            content = msgspec.json.decode(self._path.read_bytes(), type=_Content)
        except FileNotFoundError:
            return Learned()
        except (OSError, ValueError, msgspec.DecodeError) as error:
            _log.warning("ignoring %s, and using only the configured balancers: %s", self._path, error)
            return Learned()
        return content.learned if content.setting == self._setting else Learned()

    def _write(self, learned: Learned, now: float) -> None:
        text = msgspec.json.encode(_Content(self._setting, learned)).decode()
        try:
            # The workers of a gateway share the directory.
            with self._path.with_suffix(".lock").open("ab") as lock:
                lock_file(lock.fileno(), wait=True)
                write_atomic(self._path, text + "\n")
            self.saved = learned
        except (OSError, DwsError) as error:
            _log.warning("cannot save the balancers in %s: %s; retrying in a minute", self._path, error)
            self._retry_at = now + _RETRY_S
