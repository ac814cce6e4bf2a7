"""The listeners, workers, start-up and shutdown of a gateway, a console or a web server's HTTP endpoint.

A `Process` opens the ports, and serves them itself or passes them to workers. Each serving process connects
to the cluster once, and builds a `FrontEndApp` from that link. A front end only answers requests.
"""

import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, closing
from datetime import datetime
from typing import ClassVar, Generic, TypeVar

from msgspec import Struct

from dws.auth.keyring import keyring_of
from dws.gateway.link import ClusterLink
from dws.gateway.settings import ProcessSettings
from dws.httpd.access_log import AccessLog, access_log_of
from dws.httpd.certificates import certificate_of, url_of
from dws.httpd.exchange import Exchange
from dws.httpd.server import PlainPort, listeners_for, run_loop, serve_http
from dws.httpd.workers import Worker, run_workers
from dws.https.front import REDIRECT_PORT, HttpsFront, redirect_listeners
from dws.https.plain_http import RedirectApplication
from dws.runtime.endpoints import announce, withdraw

_Settings = TypeVar("_Settings", bound=ProcessSettings)


class FrontEndApp(ABC):
    """An application for the HTTP server (dws/httpd/service.py) that serves one of the cluster's APIs."""

    access_log: AccessLog | None = None

    @abstractmethod
    async def __rsgi__(self, request: Exchange, _: Exchange, /) -> None:
        """Respond to a request."""

    @abstractmethod
    def ending(self) -> None:
        """Begin a graceful shutdown. Called before the server waits for responses to finish."""

    def close(self) -> None:  # noqa: B027
        """Release resources after the last response, before the link is closed."""

    def on_certificate(self, expiry: datetime) -> None:  # noqa: B027
        """Note the expiry time of the certificate files."""


class Process(ABC, Generic[_Settings]):
    """The base class of the processes that serve a front end."""

    role: ClassVar[str]
    """The role in node.json and on a worker's command line."""

    def __init__(self, settings: _Settings) -> None:
        self.settings = settings
        self.worker_settings: Struct = settings
        # A parent validates the keys too, because it reports that it is up before its workers read them.
        self.keyring = keyring_of(settings.keys)
        self.worker_number = 0
        self.plain_listeners: dict[str, socket.socket] = {}
        """The ports without TLS, by label. REDIRECT_PORT redirects, and any other serves the front end."""
        self.shared_files: tuple[int, ...] = ()
        """The file descriptors that all workers inherit."""

    @abstractmethod
    def front_end(self, link: ClusterLink, port: int) -> FrontEndApp:
        """Build the front end for the main port. Called on the event loop, once in each worker."""

    def prepare(self, stack: ExitStack) -> None:
        """Check and open what the workers need, such as `plain_listeners`. `stack` closes at the end."""

    def on_listening(self, port: int) -> None:
        """Announce that the process is up. Workers do not call this."""
        if self.settings.data is not None:
            announce(self.settings.data, self.role, self.settings.name, self.url(port))

    def public_port(self, port: int) -> int:
        """Return the port at which browsers reach the main port, for redirects to HTTPS."""
        return port

    def url(self, port: int) -> str:
        return url_of(self.settings.host, port, self.settings.https.is_https or bool(self.settings.tls_cert))

    def serve(self, previous_port: int = 0) -> int:
        """Run until SIGINT or SIGTERM, and return the exit code. Raises DwsError if the start fails."""
        settings = self.settings
        with ExitStack() as stack:
            listeners = listeners_for(settings.workers, settings.bind, settings.port, previous_port)
            for listener in listeners:
                stack.enter_context(listener)
            self.plain_listeners = redirect_listeners(settings.https, settings.bind, stack)
            self.prepare(stack)
            if settings.data is not None:
                stack.callback(withdraw, settings.data)
            if settings.workers == 1:
                run_loop(self._serve(listeners[0], self.on_listening))
                return 0
            return run_workers(
                self.role, self.worker_settings, listeners, self.on_listening, self.shared_files,
                self.plain_listeners,
            )  # fmt: skip

    def serve_as_worker(self, worker: Worker) -> None:
        """Serve the ports that the parent process has opened, until SIGINT or SIGTERM."""
        self.worker_number, self.shared_files = worker.number, worker.shared
        self.plain_listeners = worker.plain_sockets()
        run_loop(self._serve(worker.listening_socket(), lambda port: None))

    async def _serve(self, listener: socket.socket, on_listening: Callable[[int], None]) -> None:
        settings, port = self.settings, listener.getsockname()[1]
        certificate = certificate_of(settings.tls_cert, settings.tls_key)
        https = HttpsFront(
            settings.name, settings.https, self.keyring, settings.data, settings.certificate_hosts,
            is_first=self.worker_number == 0,
        )  # fmt: skip
        with (
            access_log_of(settings.access_log) as access_log,
            closing(ClusterLink(settings, self.keyring)) as link,
            closing(self.front_end(link, port)) as front_end,
        ):
            front_end.access_log = access_log
            redirects = RedirectApplication(
                link.client, lambda host: bool(certificate or https.context_for(host)),
                self.public_port(port), front_end.__rsgi__, access_log,
            )  # fmt: skip
            plain_ports = [
                PlainPort(label, each, redirects if label == REDIRECT_PORT else front_end)
                for label, each in self.plain_listeners.items()
            ]

            def on_ending() -> None:
                https.stop()
                link.release_leases()

            https.start(link.client, link.watch)
            await serve_http(
                front_end, listener, on_listening, certificate=certificate,
                on_certificate=front_end.on_certificate, plain_ports=plain_ports, on_ending=on_ending,
                context_for=https.context_for if https.has_store else None,
            )  # fmt: skip
