"""Real gateways with HTTPS in front of a real cluster, and a visitor who checks their certificates."""

import signal
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException, HTTPMessage
from pathlib import Path
from typing import NamedTuple

from click.testing import CliRunner, Result

from dws.cli.program import program
from dws.protocol.roles import ADMIN
from dws.runtime.processes import Backoff, NodeProcess
from dws.sdk.client import Client
from dws.tenancy.orders import ORDERS, Order, order_of
from patterns.address import Address
from tests.acme_server import AcmeServer
from tests.launcher.cluster import new_keys
from tests.launcher.launch import NodeCluster, launch
from tests.ports import free_port
from tests.waiting import until

WITHIN_S = 60.0
#: The pause between requests while a test waits for a timer. Each handshake costs milliseconds of CPU time.
IDLE_PAUSE_S = 0.2
PAGES = {"/shop/index.html": b"<title>shop</title>", "/blog/index.html": b"<title>blog</title>"}


class Visit(NamedTuple):
    status: int
    headers: HTTPMessage
    body: bytes
    serial: str
    """The serial number of the certificate, or "" for plain HTTP."""


def visit(
    address: tuple[str, int], host: str, path: str = "/", root: Path | None = None, method: str = "GET",
    server_name: str = "",
) -> Visit:  # fmt: skip
    """Send one request on a new connection. With `root`, use HTTPS and verify the certificate."""
    with closing(HTTPConnection(*address, timeout=WITHIN_S)) as connection:
        connection.sock, serial = socket.create_connection(address, WITHIN_S), ""
        if root is not None:
            trust = ssl.create_default_context(cafile=root)
            trust.verify_flags &= ~ssl.VERIFY_X509_STRICT
            connection.sock = trust.wrap_socket(connection.sock, server_hostname=server_name or host)
            serial = connection.sock.getpeercert()["serialNumber"]
        connection.request(method, path, headers={"Host": host})
        response = connection.getresponse()
        return Visit(response.status, response.headers, response.read(), serial)


def secure_visit(address: tuple[str, int], host: str, root: Path, path: str = "/", unlike: str = "") -> Visit:
    """Wait until the gateway presents a valid certificate whose serial is not `unlike`, and visit it."""

    def attempt() -> Visit | None:
        try:
            result = visit(address, host, path, root)
        except ssl.SSLError:
            return None
        return result if result.serial != unlike else None

    return until(attempt, f"a new certificate for {host} at {address}", every_s=IDLE_PAUSE_S)


@contextmanager
def steady_visits(
    address: tuple[str, int], host: str, authority: AcmeServer
) -> Iterator[list[tuple[float, object]]]:
    """Keep visiting a site on new connections. Yield a list of each visit's end time, and status or error.

    Visits are frequent for two seconds after each step of an order, when the certificate may be replaced.
    """
    results: list[tuple[float, object]] = []
    done = threading.Event()

    def run() -> None:
        visited_at = 0.0
        while not done.wait(0.01):
            now = time.monotonic()
            if now > authority.accepted_at + 2 and now < visited_at + IDLE_PAUSE_S:
                continue
            visited_at = now
            try:
                outcome: object = visit(address, host, "/", authority.root).status
            except (OSError, HTTPException) as error:
                outcome = error
            results.append((time.time(), outcome))

    threads = [threading.Thread(target=run) for _ in range(2)]
    for thread in threads:
        thread.start()
    try:
        yield results
    finally:
        done.set()
        for thread in threads:
            thread.join()


class Site:
    """A cluster with keys and two sites. Gateway number N listens on 127.0.0.N."""

    def __init__(self, directory: Path, stack: ExitStack, keys: Path | None) -> None:
        self.directory = directory
        self.keys = keys or new_keys(directory / "keys")
        self.cluster: NodeCluster = stack.enter_context(launch(directory, layout=NodeCluster, keys=self.keys))
        self.client: Client = stack.enter_context(self.cluster.client())
        self.client.put(PAGES)
        self.gateways: dict[str, NodeProcess] = {}
        stack.callback(self._stop_gateways)

    def gateway(self, number: int, *flags: object, role: str = "gateway", bind: str = "") -> tuple[str, int]:
        """Start a gateway, and return the address of its main port."""
        name, host = f"{role}-{number}", f"127.0.0.{number}"
        arguments = [
            role, "--name", name, "--balancer", self.cluster.endpoint, "--keys", self.keys,
            "--data", self.directory / name, "--bind", bind or host, "--port", free_port(), *flags,
        ]  # fmt: skip
        log = self.directory / "logs" / f"{name}.log"
        node = NodeProcess(name, role, list(map(str, arguments)), self.directory / name, log, Backoff())
        self.gateways[name] = node
        self.start(name)
        return host, Address.parse(node.endpoint).port

    def start(self, name: str) -> None:
        node = self.gateways[name]
        node.start()
        until(lambda: node.announced() or not node.is_running(), f"{name} starts")
        assert node.is_running(), node.tail()

    def kill(self, name: str) -> None:
        node = self.gateways[name]
        node.signal(signal.SIGKILL)
        node.reap()
        node.ended()

    def dws(self, *arguments: object, role: str = ADMIN) -> Result:
        env = {"DWS_CONFIG": "", "DWS_KEY": self.cluster.key(role).line()}
        return CliRunner().invoke(program, ["-b", self.cluster.endpoint, *map(str, arguments)], env=env)

    def order(self, host: str) -> Order:
        with self.cluster.client() as client:  # other threads call this too
            [stat] = client.stat([ORDERS + host])
        return order_of(host, stat.record if stat else None)

    def _stop_gateways(self) -> None:
        for node in self.gateways.values():
            node.terminate()
        killed = [it.name for it in self.gateways.values() if not it.wait(time.monotonic() + WITHIN_S)]
        assert not killed
        for node in self.gateways.values():
            assert "Traceback" not in node.log.read_text(), node.log.read_text()


@contextmanager
def running_site(directory: Path, keys: Path | None = None) -> Iterator[Site]:
    directory.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        yield Site(directory, stack, keys)
