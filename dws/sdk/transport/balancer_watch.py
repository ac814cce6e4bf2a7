"""The I/O layer of `KnownBalancers`, for web servers, gateways and app workers.

It has its own sockets, so a reply from an address that now belongs to another cluster never reaches the
node's other requests. It reads them when it is polled, so it works with any event loop.
"""

import logging
import random
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
import zmq

from dws.auth.keys import ClientKey
from dws.client.balancers import SURVEY, SURVEY_TIMEOUT_S, KnownBalancers, Learned
from dws.errors import DwsError
from dws.protocol import messages
from dws.protocol.addresses import split_list
from dws.protocol.limits import FRAME_MAX_BYTES
from dws.runtime.dns import Addresses
from dws.runtime.files.atomic_files import write_atomic
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.portable import lock_file
from patterns.zeromq.sockets import is_readable

#: The interval at which a node should call `poll`.
POLL_EVERY_S: Final = 0.25
_DNS_INTERVAL_S: Final = 10.0

_log = logging.getLogger("dws.balancers")

FILE_NAME: Final = "known-balancers.json"
_RETRY_S: Final = 60.0
_CLOSE_WITHIN_S: Final = 2.0


class _Content(msgspec.Struct):
    setting: list[str]
    learned: Learned


class BalancerMemory:
    """Stores the list of known balancers. It saves in a thread, so a slow disk does not stall the event loop.

    The list is only a hint, so a node runs on if the file cannot be read or written. It applies only to the
    `balancer` setting with which it was learned, so an operator can point the node elsewhere.
    """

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


class BalancerWatch:
    """A node's current balancers, starting from the configured `addresses`.

    `key` returns the key to connect with, and `data` is the node's data directory, if it has one.
    """

    def __init__(
        self, context: "zmq.Context[zmq.Socket[bytes]]", addresses: Addresses,
        key: Callable[[], ClientKey] | None, data: Path | None,
    ) -> None:  # fmt: skip
        self._addresses = addresses
        self._memory = BalancerMemory(data, addresses.setting) if data is not None else None
        learned = self._memory.saved if self._memory is not None else Learned()
        self._known = KnownBalancers(addresses.endpoints, learned, time.monotonic())
        self.endpoints = self._known.endpoints
        """The client endpoints of the balancers to register with and to send heartbeats to."""
        self._calls: Calls[str] = Calls(
            context, Requester(random.getrandbits(63)), lambda socket, added: None,
            frame_max_bytes=FRAME_MAX_BYTES, secure=(lambda socket: key().secure(socket)) if key else None,
        )  # fmt: skip
        self._sockets: dict[str, zmq.Socket[bytes]] = {}

    @property
    def has_learned(self) -> bool:
        """True if the node knows of balancers besides the configured ones, even if none has replied yet."""
        return bool(self._known.learned.endpoints)

    def poll(self, cluster: bytes, now: float) -> None:
        """Update `endpoints` without blocking. `cluster` is the node's cluster id, or NO_REALM."""
        self._known.configure(self._addresses.look_up(now, _DNS_INTERVAL_S))
        for endpoint, socket in list(self._sockets.items()):
            if endpoint not in self._known:
                self._disconnect(endpoint)
            elif is_readable(socket) and (received := self._calls.receive(socket)):
                self._answered(endpoint, _decoded(received[1]), now)
        for _, endpoint in self._calls.requester.expire(now):
            self._answered(endpoint, None, now)
        for endpoint, realm in self._known.poll(cluster, now):
            self._ask(endpoint, realm, now)
        self.endpoints = self._known.endpoints
        if self._memory is not None:
            self._memory.save(self._known.learned, now)

    def close(self) -> None:
        self._calls.close()
        if self._memory is not None:
            self._memory.close()

    def _ask(self, endpoint: str, realm: bytes, now: float) -> None:
        self._calls.requester.realm = realm
        try:
            self._sockets[endpoint] = self._calls.link(endpoint)
        except zmq.ZMQError:
            # libzmq rejects the host name, or there are too many sockets. Let the survey time out.
            self._calls.requester.request(b"", endpoint, now + SURVEY_TIMEOUT_S)
        else:
            self._calls.call(endpoint, messages.encode(SURVEY), endpoint, now + SURVEY_TIMEOUT_S)

    def _answered(self, endpoint: str, answer: object, now: float) -> None:
        if not self._known.answered(endpoint, answer, now):
            # The next survey opens a socket with the current key and an empty queue.
            self._disconnect(endpoint)

    def _disconnect(self, endpoint: str) -> None:
        self._sockets.pop(endpoint, None)
        self._calls.drop(endpoint)


def _decoded(body: memoryview) -> object:
    try:
        return messages.decode_reply(body)
    except messages.MalformedMessage as error:
        return error
