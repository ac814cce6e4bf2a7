"""The certificate rows: a gateway's start time and TLS handshakes, with one certificate and with 1,000.

Each of the two clusters has one domain per certificate. The handshakes go to all domains in turn, after each
has had one, and none resumes a session.
"""

import shutil
import socket
import ssl
import time
from contextlib import ExitStack
from itertools import cycle, islice
from pathlib import Path
from statistics import median
from typing import Final

import psutil

from dws.runtime.processes import Backoff, NodeProcess
from dws.supervisor.node_group import GATEWAY
from dws.supervisor.options import KEYS_FILE
from loadgen.bench import table
from loadgen.bench.driving import DriverFailed
from loadgen.bench.run import Run
from loadgen.bench.self_signed import self_signed
from loadgen.bench.stages import Stages
from loadgen.bench.web_servers import web_cluster
from patterns.address import Address
from patterns.zeromq import interrupts

_DOMAINS: Final = 1_000
_DOMAINS_IF_SMALL: Final = 20
_TURNS: Final = 4
_TIMEOUT_S: Final = 60.0


class _Gateway:
    """A gateway in front of its own cluster, which has `count` domains with certificates."""

    def __init__(self, run: Run, count: int, directory: Path, stack: ExitStack) -> None:
        directory.mkdir()
        cluster = stack.enter_context(web_cluster(run, directory, directory / KEYS_FILE)).supervisor
        self._hosts = [f"www.site-{number:04}.test" for number in range(count)]
        with cluster.client(timeout_s=_TIMEOUT_S) as client:
            client.put({"/site/index.html": b"<h1>Hello</h1>"})
            for host in self._hosts:
                interrupts.check()
                client.add_domain(host, to="/site")
                client.attach_certificate(host, *self_signed(directory / host, host))
        self._data = directory / "https"
        flags = [
            GATEWAY, "--https", "--balancer", cluster.endpoint, "--keys", str(cluster.keys), "--port", "0",
            "--redirect-port", "-1", "--data", str(self._data),
        ]  # fmt: skip
        self._node = NodeProcess("https", GATEWAY, flags, self._data, directory / "https.log", Backoff())
        stack.callback(self.stop)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE

    def start_ms(self, *, is_new: bool) -> float:
        """Restart the gateway, and return the time until it has served the last domain's page.

        Args:
            is_new: Delete the gateway's saved certificates first, so that it has to fetch all of them.
        """
        self.stop()
        if is_new and self._data.exists():
            shutil.rmtree(self._data)
        began = time.monotonic()
        self._node.start()
        while not (self._node.announced() and self._visit(self._hosts[-1])):
            if not self._node.is_running() or time.monotonic() - began > _TIMEOUT_S:
                raise DriverFailed(f"a gateway with HTTPS did not start: {self._node.last_error()}")
            interrupts.sleep(0.005)
        return 1000 * (time.monotonic() - began)

    def handshakes_per_cpu_s(self, seconds: float) -> float:
        """Return the connections, with one request each, that the gateway serves per second of its CPU time.

        The client is a Python loop that is no faster than the gateway, so the elapsed time would say less.
        """
        self._visit_all(self._hosts)
        process, hosts, visits = psutil.Process(self._node.pid), cycle(self._hosts), 0
        before_s, end = sum(process.cpu_times()[:2]), time.monotonic() + seconds
        while (used_s := sum(process.cpu_times()[:2]) - before_s) == 0 or time.monotonic() < end:
            self._visit_all(batch := list(islice(hosts, 100)))
            visits += len(batch)
        return visits / used_s

    def stop(self) -> None:
        self._node.terminate()
        self._node.wait(time.monotonic() + _TIMEOUT_S)

    def _visit_all(self, hosts: list[str]) -> None:
        interrupts.check()
        if not all(map(self._visit, hosts)):
            raise DriverFailed("a gateway with HTTPS failed a request")

    def _visit(self, host: str) -> bool:
        """Request a domain's front page on a new connection. Return False if there is no certificate yet."""
        address = Address.parse(self._node.endpoint)
        with socket.create_connection((address.host, address.port), _TIMEOUT_S) as plain:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                secure = self._tls.wrap_socket(plain, server_hostname=host)
            except ssl.SSLError:
                return False
        with secure:
            secure.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            return secure.recv(4096).startswith(b"HTTP/1.1 200 ")


def measure_certificates(run: Run, directory: Path) -> None:
    many = _DOMAINS_IF_SMALL if run.result.small else _DOMAINS
    run.say(f"a gateway with one certificate, and with {many:,}")
    with ExitStack() as stack:
        gateways = {
            size: _Gateway(run, count, directory / size, stack)
            for size, count in (("one", 1), ("many", many))
        }
        results: dict[str, list[float]] = {key: [] for key in table.CERTIFICATES}
        with run.watched():
            for turn in range(_TURNS):
                for size in list(gateways)[:: -1 if turn % 2 else 1]:
                    gateway = gateways[size]
                    results[f"tls-new-{size}"].append(gateway.start_ms(is_new=True))
                    results[f"tls-rate-{size}"].append(gateway.handshakes_per_cpu_s(run.seconds / 2))
                    results[f"tls-restart-{size}"].append(gateway.start_ms(is_new=False))
                    gateway.stop()
        for key in filter(run.wants, results):
            run.note(key, median(results[key]))


CERTIFICATE_STAGES: Final[Stages] = ((tuple(table.CERTIFICATES), measure_certificates),)
