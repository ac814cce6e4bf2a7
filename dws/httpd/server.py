"""The HTTP server's lifecycle: listening, certificate reloads, and graceful shutdown on a signal.

One thread runs the connections, the application and its ZeroMQ sockets. Idle connections are cheap, so only
the open file limit caps them. The application must limit concurrent work, since it knows a request's cost.
"""

import asyncio
import errno
import gc
import logging
import random
import resource
import signal
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final
from weakref import WeakSet

from dws.errors import ConfigError, Refused
from dws.httpd.certificates import Certificate, ExpiryReminder
from dws.httpd.connection import Connection
from dws.httpd.service import HttpService
from dws.runtime.optional_dependencies import how_to_install, is_installed

_log = logging.getLogger("dws.http.server")

_BACKLOG: Final = 1024
#: File descriptors reserved for uses other than connections and the page files sent on them.
_RESERVED_FILES: Final = 256
_TRIES: Final = 50
#: How often timeouts and the certificate files are checked.
_TICK_S: Final = 1.0
#: The delay before accepting again after the connection limit was reached or accept failed.
_ACCEPT_RETRY_S: Final = 0.1
_ACCEPTS_AT_ONCE: Final = 64
#: How long connections that use the previous certificate stay open after a reload.
_OLD_CERTIFICATE_S: Final = 600.0
#: The grace period for responses after a signal, and its polling interval. Later responses are aborted.
_GRACE_S: Final = 30.0
_GRACE_TICK_S: Final = 0.02
#: The garbage collection threshold, in net allocations. Requests form no cycles, so few runs are needed.
_COLLECT_EVERY: Final = 20_000


def run_http(
    app: Any,
    listener: socket.socket,
    on_listening: Callable[[int], None] = lambda port: None,
    *,
    certificate: Certificate | None = None,
    on_certificate: Callable[[datetime], None] = lambda expiry: None,
) -> None:
    """Serve an application (see service.py) until SIGINT or SIGTERM, then close the listener.

    `on_listening` receives the port. With a `certificate`, the server uses HTTPS, reloads the files when they
    change, and passes each certificate's expiry time to `on_certificate`.

    Raises ConfigError if the certificate is unusable, and any error from `app.__rsgi_init__`.
    """
    import uvloop

    with listener, asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve(app, listener, on_listening, certificate, on_certificate))


def listeners_for(workers: int, host: str, port: int, previous_port: int = 0) -> list[socket.socket]:
    """Return one listening socket per worker, all on the same port. See `listen` for ports and errors."""
    exclusive = listen(host, port, previous_port)
    if workers == 1:
        return [exclusive]
    # The exclusive socket proved that the port is free. SO_REUSEPORT could silently share another server's.
    with exclusive:
        port = exclusive.getsockname()[1]
    return [_listen(host, port, is_shared=True) for _ in range(workers)]


def listen(host: str, port: int, previous_port: int = 0) -> socket.socket:
    """Return an exclusive listening socket. For port 0, try `previous_port` and then a random free port.

    Raises Refused if the port is in use, and ConfigError for a non-local address or missing HTTP packages.
    """
    if not is_installed():
        raise ConfigError(how_to_install())
    if port:
        return _listen(host, port)
    if previous_port:
        try:
            return _listen(host, previous_port)
        except Refused as error:
            _log.warning("%s; using another port, so links to the old port no longer work", error)
    for _ in range(_TRIES):
        try:
            # Stay below Linux's ephemeral ports: an outgoing connection could otherwise take this port while
            # the process restarts.
            return _listen(host, random.randrange(20_000, 32_000))
        except Refused:
            pass
    raise Refused(f"found no free port on {host} in {_TRIES} attempts; specify a port")


def _listen(host: str, port: int, *, is_shared: bool = False) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)
        listener.bind((host.strip("[]"), port))
        listener.listen(_BACKLOG)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            text = f"port {port} on {host} is already in use; stop the other process or choose another port"
            raise Refused(text) from None
        raise ConfigError(f"cannot listen on {host}:{port}: {error}") from None
    return listener


def _connections_max() -> int:
    """Return the maximum number of connections that fit the open file limit, with one page file each."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(1, (limit - _RESERVED_FILES) // 2)


async def _serve(
    app: Any,
    listener: socket.socket,
    on_listening: Callable[[int], None],
    certificate: Certificate | None,
    on_certificate: Callable[[datetime], None],
) -> None:
    loop = asyncio.get_running_loop()
    service = HttpService(app, loop)
    reloader = _CertificateReloader(certificate, service, on_certificate) if certificate is not None else None
    ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, ended.set)
    on_listening(listener.getsockname()[1])
    getattr(app, "__rsgi_init__", lambda _: None)(loop)
    tune_gc()
    try:
        acceptor = _Acceptor(loop, listener, service)
        while not ended.is_set():
            service.tick(loop.time())
            if reloader is not None:
                reloader.tick()
            with suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), _TICK_S)
        await acceptor.close()
        # This lets the application end responses that would otherwise never finish.
        getattr(app, "ending", lambda: None)()
        await _finish(loop, service)
    finally:
        getattr(app, "__rsgi_del__", lambda _: None)(loop)


def tune_gc() -> None:
    """Keep the garbage collector from walking the whole heap while the cache fills."""
    gc.freeze()
    gc.set_threshold(_COLLECT_EVERY)


async def _finish(loop: asyncio.AbstractEventLoop, service: HttpService) -> None:
    _end(service.connections)
    deadline = loop.time() + _GRACE_S
    while service.connections and loop.time() < deadline:
        service.tick(loop.time())
        await asyncio.sleep(_GRACE_TICK_S)
    if service.connections:
        _log.warning(
            "shutdown timed out after %g s; aborting %d responses", _GRACE_S, len(service.connections)
        )
    for connection in list(service.connections):
        connection.abort()


def _end(connections: Iterable[Connection]) -> None:
    for connection in connections:
        connection.end()


class _Acceptor:
    """An accept loop that pauses at the connection limit, which asyncio's own server cannot do."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, listener: socket.socket, service: HttpService
    ) -> None:
        self._loop = loop
        self._listener = listener
        self._service = service
        self._limit = _connections_max()
        self._opening: set[asyncio.Task[None]] = set()
        self._resuming = loop.call_soon(self._resume)

    async def close(self) -> None:
        self._resuming.cancel()
        self._loop.remove_reader(self._listener.fileno())
        self._listener.close()
        await asyncio.gather(*self._opening)

    def _resume(self) -> None:
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def _pause(self) -> None:
        self._loop.remove_reader(self._listener.fileno())
        self._resuming = self._loop.call_later(_ACCEPT_RETRY_S, self._resume)

    def _accept(self) -> None:
        for _ in range(_ACCEPTS_AT_ONCE):
            if len(self._service.connections) + len(self._opening) >= self._limit:
                self._pause()
                return
            try:
                client, address = self._listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError as error:
                _log.warning("cannot accept a connection: %s", error)
                self._pause()
                return
            task = self._loop.create_task(self._open(client, *address[:2]))
            self._opening.add(task)
            task.add_done_callback(self._opening.discard)

    async def _open(self, client: socket.socket, host: str, port: int) -> None:
        try:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection = Connection(self._service, client.fileno(), host, port)
            await self._loop.connect_accepted_socket(lambda: connection, client)
        except OSError as error:
            _log.debug("the connection from %s closed during setup: %s", host, error)
            client.close()


class _CertificateReloader:
    """A watcher that reloads the TLS certificate on change. Raises ConfigError if the initial load fails."""

    def __init__(
        self, certificate: Certificate, service: HttpService, on_expiry: Callable[[datetime], None]
    ) -> None:
        self._certificate = certificate
        self._service = service
        self._on_expiry = on_expiry
        self._reminder = ExpiryReminder()
        self._stamp = certificate.stamp()
        service.tls, self._expiry = certificate.load()

    def tick(self) -> None:
        if (stamp := self._certificate.stamp()) != self._stamp:
            self._stamp = stamp
            try:
                self._renew()
            except ConfigError as error:
                # This is expected briefly, because the two files are rarely replaced at the same moment.
                _log.error("keeping the previous certificate: %s", error)
        if due := self._reminder.due(self._expiry, datetime.now(UTC)):
            level, text = due
            _log.log(level, "the certificate in %s %s", self._certificate.cert, text)
            self._on_expiry(self._expiry)

    def _renew(self) -> None:
        context, expiry = self._certificate.load()
        if expiry <= datetime.now(UTC):
            raise ConfigError(f"the new certificate in {self._certificate.cert} has expired")
        _log.info("loaded a new certificate")
        self._service.tls, self._expiry = context, expiry
        asyncio.get_running_loop().call_later(_OLD_CERTIFICATE_S, _end, WeakSet(self._service.connections))
