"""Real gateways with HTTPS in front of a real cluster, and a visitor who checks their certificates."""

import socket
import ssl
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from http.client import HTTPConnection, HTTPException, HTTPMessage
from pathlib import Path
from typing import NamedTuple

from click.testing import Result

from dws.protocol.roles import ADMIN
from dws.tenancy.certification import ORDERS, Order, order_of
from patterns.address import Address
from tests.support.acme_server import AcmeServer
from tests.support.launcher.launch import Cluster, NodeCluster, launch
from tests.support.ports import free_port
from tests.support.waiting import WITHIN_S, until

#: The pause between requests while a test waits for a timer. Each handshake costs milliseconds of CPU time.
IDLE_PAUSE_S = 0.2
PREVIEWS = "*.preview.localhost"
PAGES = {"/shop/index.html": b"<title>shop</title>", "/blog/index.html": b"<title>blog</title>"}


class Visit(NamedTuple):
    status: int
    headers: HTTPMessage
    body: bytes
    serial: str
    """The serial number of the certificate, or "" for plain HTTP."""


@cache
def _trusting(root_pem: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cadata=root_pem)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def visit(
    address: tuple[str, int], host: str, path: str = "/", root: Path | None = None, method: str = "GET",
    server_name: str = "",
) -> Visit:  # fmt: skip
    """Send one request on a new connection. With `root`, use HTTPS and verify the certificate."""
    with closing(HTTPConnection(*address, timeout=WITHIN_S)) as connection:
        connection.sock, serial = socket.create_connection(address, WITHIN_S), ""
        if root is not None:
            trust = _trusting(root.read_text())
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

    Visits are frequent for two seconds after each download of a certificate, when it replaces the old one.
    """
    results: list[tuple[float, object]] = []
    done = threading.Event()

    def run() -> None:
        visited_at = 0.0
        while not done.wait(0.01):
            now = time.monotonic()
            if now > authority.downloaded_at + 2 and now < visited_at + 1:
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
    """Two sites on a cluster with keys."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.client, self.directory = cluster, cluster.admin, cluster.directory
        self.client.put(PAGES)

    def gateway(self, number: int, *flags: object, role: str = "gateway", bind: str = "") -> tuple[str, int]:
        """Start the node ROLE-NUMBER on 127.0.0.NUMBER, and return the address of its main port."""
        host = f"127.0.0.{number}"
        url = self.cluster.serve(role, f"{role}-{number}", "--bind", bind or host, *flags, port=free_port())
        return host, Address.parse(url).port

    def dws(self, *arguments: object, role: str = ADMIN, **variables: str) -> Result:
        """Run a command that has a client's key, but not the key file."""
        env = {"DWS_KEYS": None, "DWS_KEY": self.cluster.key(role).line(), **variables}
        return self.cluster.command(*arguments, env=env, check=False)

    def order(self, host: str) -> Order:
        with self.cluster.client() as client:  # other threads call this too
            [stat] = client.stat([ORDERS + host])
        return order_of(host, stat.record if stat else None)


@contextmanager
def running_site(directory: Path, keys: Path | bool = True) -> Iterator[Site]:
    """Yield a cluster to which the test adds gateways. They must stop cleanly, and log no traceback."""
    options = {"webservers": 1, "copies": 1, "keys": keys, "beat_s": 0.25, "dead_s": WITHIN_S}
    with launch(directory, layout=NodeCluster, **options) as cluster:
        storage_nodes = set(cluster.nodes)
        yield Site(cluster)
        gateways = cluster.nodes.keys() - storage_nodes
        cluster.stop(*gateways)
        for name in gateways:
            assert "Traceback" not in cluster.log(name)


@contextmanager
def site_with_previews(directory: Path) -> Iterator[Site]:
    """Yield a host without HTTPS that has the preview domain PREVIEWS."""
    with launch(directory, "--hostname", "localhost") as cluster:
        until(lambda: cluster.admin.status().front_ends, "the gateway's first heartbeat")
        cluster.command("domain", "add", PREVIEWS, "--previews")
        yield Site(cluster)
        assert "Traceback" not in cluster.output
