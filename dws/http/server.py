"""The one place where an HTTP server gets its options.

What lives here: the listening socket, Granian's embedded server around it, its
bounds, its certificate, and a clean end at a signal. What must not: routes. One
process, one event loop, whose thread runs the application; Granian's own threads
only parse and write. It is embedded, since its usual parent and worker would be two processes
for each web server.

An idle connection costs about 10 KB and keeps nobody waiting: there may be as many
as there may be open files. What is worked on at once is for the application to bound:
it knows what a request costs.
"""

import asyncio
import errno
import logging
import os
import random
import resource
import signal
import socket
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from dws.errors import ConfigError, Refused
from dws.http import shortcut
from dws.http.certificates import Certificate, Reminder, Taken
from dws.nodes.http_extra import how_to_install

_log = logging.getLogger(__name__)

#: Connections that wait to be accepted.
_BACKLOG: Final = 1024
#: Open files that are neither a connection nor the file of the page that is sent on it.
_OTHER_FILES: Final = 256
#: A client that has not sent its whole head by then is let go.
_HEAD_TIMEOUT_MS: Final = 10_000
_HEAD_MAX_BYTES: Final = 64 * 1024
_TRIES: Final = 50
#: How often it is looked whether there is a new certificate.
_LOOK_EVERY_S: Final = 1.0
#: How long connections go on that were made with the one before.
_KEPT_S: Final = 600.0
#: What Granian's threads get to let go of the last answers.
_DROP_S: Final = 0.1


def run_http(
    app: Any,
    host: str,
    port: int,
    on_listening: Callable[[int], None],
    *,
    port_before: int = 0,
    certificate: Certificate | None = None,
    on_certificate: Callable[[datetime], None] = lambda ends: None,
) -> None:
    """Serve an RSGI application until SIGINT or SIGTERM. port 0: a free one, told to `on_listening`; it is
    `port_before`, unless that is 0 or taken. certificate: for HTTPS; it is read again when its files change,
    and `on_certificate` hears when each one ends.

    Raises Refused if the port is taken, ConfigError if the address is none of this machine's or the
    certificate cannot be used, and whatever `app.__rsgi_init__` raises.
    """
    try:
        from granian.server.embed import Server  # noqa: F401
    except ImportError:
        raise ConfigError(how_to_install()) from None
    if certificate is not None:
        certificate.check()
    with listen(host, port, port_before) as listener, asyncio.Runner(loop_factory=_loop_factory()) as runner:
        runner.run(_serve(app, listener, on_listening, certificate, on_certificate))


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    """uvloop's, where it is installed: some 5 % less work for a redirect, measured in turns."""
    try:
        import uvloop
    except ImportError:
        return None
    factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    return factory


def listen(host: str, port: int, port_before: int = 0) -> socket.socket:
    """A listening socket. Not shared (SO_REUSEPORT): a port that is taken is an error."""
    if port:
        return _listen(host, port)
    if port_before:
        try:
            return _listen(host, port_before)
        except Refused as error:
            _log.warning("%s; another one is taken, and links to the old one are dead", error)
    for _ in range(_TRIES):
        try:
            # Below what Linux gives to outgoing connections: one of those could take the port of a
            # process that is being started again.
            return _listen(host, random.randrange(20_000, 32_000))
        except Refused:
            pass
    raise Refused(f"found no free port on {host} in {_TRIES} tries: give one")


def _listen(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((host.strip("[]"), port))
        listener.listen(_BACKLOG)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            text = f"port {port} on {host} is taken: stop what listens there, or choose another"
            raise Refused(text) from None
        raise ConfigError(f"cannot listen on {host}:{port}: {error}") from None
    return listener


def _connections_max() -> int:
    """Those beyond wait to be accepted. Without a file left for one, Granian would try on without a pause."""
    most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return max(1, (most - _OTHER_FILES) // 2)


async def _serve(
    app: Any,
    listener: socket.socket,
    on_listening: Callable[[int], None],
    certificate: Certificate | None,
    on_certificate: Callable[[datetime], None],
) -> None:
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()

    def stop() -> None:
        # Granian waits for every answer to end; an application with endless ones ends them in `ending`.
        getattr(app, "ending", lambda: None)()
        loop.call_soon(ended.set)

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop)
    for name in ("_granian", "granian.access"):
        logging.getLogger(name).setLevel(logging.ERROR)
    shortcut.install(app)
    on_listening(listener.getsockname()[1])
    # Not by Granian, since it would do so for each of its servers.
    getattr(app, "__rsgi_init__", lambda _: None)(loop)
    try:
        await _serve_until(ended, app.__rsgi__, listener, certificate, on_certificate)
    finally:
        getattr(app, "__rsgi_del__", lambda _: None)(loop)
    # Granian's threads still drop what belonged to the last answers; they abort, with a loud trace, if
    # the interpreter ends under them.
    await asyncio.sleep(_DROP_S)


async def _serve_until(
    ended: asyncio.Event,
    answer: Any,
    listener: socket.socket,
    certificate: Certificate | None,
    on_certificate: Callable[[datetime], None],
) -> None:
    """A server reads its certificate once. So a new one gets a server of its own, on the same socket, and the
    one before goes on with the connections that it has."""
    loop = asyncio.get_running_loop()
    stamp = certificate.stamp() if certificate is not None else None
    newest = _Server(answer, listener, certificate.take() if certificate is not None else None)
    servers = [newest]
    reminder = Reminder()
    while not ended.is_set() and not newest.serving.done():
        if certificate and newest.ends and (due := reminder.due(newest.ends, datetime.now(UTC))):
            level, text = due
            _log.log(level, "the certificate in %s %s", certificate.cert, text)
            on_certificate(newest.ends)
        waited = asyncio.ensure_future(ended.wait())
        look_s = None if certificate is None else _LOOK_EVERY_S
        await asyncio.wait({waited, newest.serving}, timeout=look_s, return_when=asyncio.FIRST_COMPLETED)
        waited.cancel()
        if certificate is None or ended.is_set() or certificate.stamp() == stamp:
            continue
        stamp = certificate.stamp()
        if (newer := _renewed(answer, listener, certificate)) is not None:
            newest.take_no_more()
            loop.call_later(_KEPT_S, newest.stop)
            newest = newer
            servers = [*(server for server in servers if not server.serving.done()), newest]
    for server in servers:
        server.stop()
    await asyncio.gather(*(server.serving for server in servers))


def _renewed(answer: Any, listener: socket.socket, certificate: Certificate) -> "_Server | None":
    """One with the new certificate; None if that cannot be used: its two files are seldom replaced at the
    same moment."""
    try:
        taken = certificate.take()
    except ConfigError as error:
        _log.error("the certificate stays the one from before: %s", error)
        return None
    if taken.ends <= datetime.now(UTC):
        taken.close()
        _log.error("the certificate stays the one from before: that in %s has expired", certificate.cert)
        return None
    _log.info("there is a new certificate")
    return _Server(answer, listener, taken)


class _Server:
    """Granian, on a socket that others listen on, too. `serving` ends with the last answer after `stop`."""

    def __init__(self, answer: Any, listener: socket.socket, taken: Taken | None) -> None:
        from granian._granian import SocketHolder
        from granian.constants import HTTPModes, Interfaces, SSLProtocols
        from granian.http import HTTP1Settings
        from granian.server.embed import Server

        # Its constructor's arguments are missing from Granian's type stubs.
        holder: Any = SocketHolder
        self.ends = taken.ends if taken is not None else None
        self._descriptor = -1
        outer = self

        class OnListener(Server):
            """On a socket of ours: Granian's own is shared, so a taken port would go unnoticed."""

            def _init_shared_socket(self) -> None:
                # It closes the descriptor that it is given.
                outer._descriptor = os.dup(listener.fileno())
                self._ssp, self._shd = None, holder(outer._descriptor, False, _BACKLOG)

        host, port = listener.getsockname()[:2]
        server: Any = OnListener(
            answer,
            address=host,
            port=port,
            interface=Interfaces.RSGI,
            http=HTTPModes.http1,
            websockets=False,
            backlog=_BACKLOG,
            backpressure=_connections_max(),
            http1_settings=HTTP1Settings(
                header_read_timeout=_HEAD_TIMEOUT_MS, max_buffer_size=_HEAD_MAX_BYTES
            ),
            log_enabled=False,
        )
        if taken is not None:
            # As its constructor makes it, which would look for what these paths lead to.
            files = (str(taken.cert), str(taken.key))
            server.ssl_ctx = (True, *files, None, str(SSLProtocols.tls12), None, [], False)
        self.stop: Callable[[], None] = server.stop
        self.serving = asyncio.get_running_loop().create_task(server.serve())
        if taken is not None:
            self.serving.add_done_callback(lambda _: taken.close())

    def take_no_more(self) -> None:
        """Leave new connections to the next one. Granian can only stop, which fails those that are in their
        handshake; so its descriptor becomes that of a socket to which nobody connects."""
        with socket.socket(socket.AF_UNIX) as nobody:
            # An abstract name that the kernel chooses.
            nobody.bind("")
            nobody.listen()
            nobody.setblocking(False)
            os.dup2(nobody.fileno(), self._descriptor, inheritable=False)
