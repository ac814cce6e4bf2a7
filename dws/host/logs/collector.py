"""The subscriber that keeps the log entries which the processes of one host publish.

It runs in the agent, so the entries outlive a gateway that crashes or is replaced. A gateway without an agent
runs its own. The sockets are abstract Unix sockets, which admit only the node key if the cluster has keys.
"""

import logging
import re
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from hashlib import blake2b
from pathlib import Path
from typing import Final

import msgspec
import zmq

from dws.auth.keyring import ALL, NODES, Keyring, keyring_of
from dws.errors import NotAllowed
from dws.host.link.messages import GetLog, LogIs, Reply, Request
from dws.host.link.server import LinkServer
from dws.logs.entries import Batch, WarningEntry
from dws.logs.reading import LogBuffer
from dws.logs.redaction import entry_text
from dws.protocol.limits import MIB
from dws.protocol.roles import NODE
from patterns.zeromq.curve import Secure
from patterns.zeromq.portable import make_wakeup
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.sockets import is_readable, make_context, make_socket
from patterns.zeromq.zap import ZapHandler

_log = logging.getLogger("dws.host")

BATCH_MAX_BYTES: Final = 4 * MIB
#: The batches that may wait on each side of a publisher's connection.
QUEUE_BATCHES: Final = 2

_DECODER: Final = msgspec.json.Decoder(Batch)
_IDLE_WAIT_S: Final = 60.0

_TEXT_MAX_CHARS: Final = 800
#: Matches a line of dws/runtime/log_format.py, and the message with which `dws serve` gives up.
_WARNING: Final = re.compile(r"\S+Z (WARNING|ERROR|CRITICAL) \S+: (.*)|dws: (warning|error): (.*)")
#: Matches the last line of a traceback, which names the exception.
_EXCEPTION: Final = re.compile(r"[A-Za-z_][\w.]*(: .*)?")
_TRACEBACK: Final = "Traceback (most recent call last):"


def publishing_endpoint(owner: str) -> str:
    """Return where a collector takes entries. `owner` is a host's id, or the URL of a front end."""
    return f"ipc://@dws-log-{blake2b(owner.encode(), digest_size=16).hexdigest()}"


def reading_endpoint(url: str) -> str:
    """Return where the collector of a front end without an agent answers readers."""
    return f"{publishing_endpoint(url)}-read"


class LogCollector:
    """A log buffer that any thread may use."""

    def __init__(self) -> None:
        self._buffer = LogBuffer(secrets.token_hex(8))
        self._lock = threading.Lock()

    def add(self, batch: Batch) -> None:
        with self._lock:
            self._buffer.add(batch)

    def read(self, request: GetLog) -> LogIs:
        with self._lock:
            return LogIs(self._buffer.read(request.query, request.after))

    @contextmanager
    def subscribed(self, owner: str, keys: Path | None) -> Iterator[None]:
        """Receive the processes' batches in a thread. If the socket is taken, only log a warning."""
        with ExitStack() as stack:
            try:
                stack.enter_context(self._receiving(publishing_endpoint(owner), keyring_of(keys)))
            except zmq.ZMQError as error:
                _log.warning("`dws logs` will show no requests, because its socket is unavailable: %s", error)
            yield

    @contextmanager
    def _receiving(self, endpoint: str, keyring: Keyring | None) -> Iterator[None]:
        with make_context() as context, closing(make_wakeup()) as wakeup, ExitStack() as stack:
            reactor = Reactor(lambda: None, lambda _now: None, longest_wait_s=_IDLE_WAIT_S)
            stack.callback(reactor.close)
            if keyring:
                zap = stack.enter_context(closing(ZapHandler(context, keyring.admit)))
                reactor.add(zap.socket, zap.drain, QUEUE_BATCHES)
            secure = keyring.listening(NODES) if keyring else None
            socket = stack.enter_context(local_socket(context, zmq.SUB, secure))
            socket.subscribe(b"")
            socket.bind(endpoint)
            reactor.add(socket, lambda _limit: self._receive(socket), 1)
            reactor.add(wakeup.descriptor, lambda _limit: reactor.stop(), 1)
            thread = threading.Thread(target=reactor.run, name="dws-log-collector", daemon=True)
            thread.start()
            stack.callback(thread.join)
            stack.callback(wakeup.set)
            yield

    def _receive(self, socket: "zmq.Socket[bytes]") -> None:
        if is_readable(socket):
            try:
                self.add(_DECODER.decode(socket.recv()))
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                _log.warning("cannot read a process's log entries: %s", error)


def local_socket(
    context: "zmq.Context[zmq.Socket[bytes]]", kind: int, secure: Secure | None
) -> "zmq.Socket[bytes]":
    """Return a socket for either side of the connection between a process and its collector."""
    socket = make_socket(context, kind, frame_max_bytes=BATCH_MAX_BYTES, hwm=QUEUE_BATCHES, secure=secure)
    # The kernel reports a dead peer on the same host, so pings would only wake an idle process.
    socket.setsockopt(zmq.HEARTBEAT_IVL, 0)
    return socket


@contextmanager
def own_collector(url: str, keys: Path | None) -> Iterator[None]:
    """Collect the entries of a front end that has no agent, and answer the readers on its machine."""
    collector, keyring = LogCollector(), keyring_of(keys)

    def answer(request: Request, sender: bytes) -> Reply:
        if not isinstance(request, GetLog) or (keyring and keyring.role_of(sender) != NODE):
            raise NotAllowed("reading the log needs the cluster's current key file")
        return collector.read(request)

    with collector.subscribed(url, keys), ExitStack() as stack:
        try:
            server = LinkServer(reading_endpoint(url), keyring.listening(ALL) if keyring else None, answer)
            stack.callback(server.close)
        except zmq.ZMQError as error:
            _log.warning("`dws logs` cannot read this process's log: %s", error)
        yield


class HostWarnings(logging.Handler):
    """Takes the agent's own records as a log handler, and the lines that its nodes print."""

    def __init__(self, collector: LogCollector, host: str) -> None:
        super().__init__(logging.WARNING)
        self._collector = collector
        self._host = host
        self._in_traceback: set[str] = set()

    @contextmanager
    def installed(self) -> Iterator[None]:
        logger = logging.getLogger("dws")
        logger.addHandler(self)
        try:
            yield
        finally:
            logger.removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        cause = f": {record.exc_info[1]!r}" if record.exc_info else ""
        self._add("agent", record.levelname, record.getMessage() + cause)

    def note_line(self, node: str, line: str) -> None:
        if found := _WARNING.fullmatch(line):
            self._add(node, found[1] or found[3], found[2] or found[4] or "")
        elif line == _TRACEBACK:
            self._in_traceback.add(node)
        elif node in self._in_traceback and _EXCEPTION.fullmatch(line):
            self._in_traceback.discard(node)
            self._add(node, "error", line)

    def _add(self, node: str, level: str, text: str) -> None:
        entry = WarningEntry(time.time(), self._host, node, level.lower(), entry_text(text, _TEXT_MAX_CHARS))
        self._collector.add(Batch([entry]))
