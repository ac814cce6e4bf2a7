"""Pages that take some seconds each, over lines from 64 KB/s to 100 MB/s, up to 300 ms away.

Nothing else is on the line meanwhile, so the figures are the product's own. What is late is given some more
time than it may have, and then up, so that the other figures come all the same.
"""

import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import psutil

from dws.protocol.limits import GET_MAX_BYTES
from dws.protocol.messages import ALIVE, DEAD
from dws.supervisor.node_group import GATEWAY, WEBSERVER
from loadgen.connecting import connect
from loadgen.drill import namespaces
from loadgen.drill.cluster import DrillCluster
from loadgen.drill.fault import Fault
from loadgen.drill.relay import BACK, FORWARD, QUEUE_S, Relay
from loadgen.drill.stage import WITHIN_S, Stage
from loadgen.drill.transfers import LATER_MOST_S, SILENT_MOST_S, Transfer, uneven
from loadgen.drill.watch import NotObserved, server_of, state_of
from patterns.zeromq import interrupts

COPIES_MOST: Final = 3
#: Ports that programs there are given, so that they are free here as well.
_PORTS_THERE: Final = "20000 29999"
_SEND_LEAST_BYTES: Final = 1 << 16
_SEND_MOST_BYTES: Final = 1 << 22

#: A transfer that takes so many times what the line needs is not waited for.
_PATIENCE: Final = 3
_BEGINS_WITHIN_S: Final = 30.0
#: Less is no part of a page, but what connections say that stand idle.
_PROGRESS_BYTES: Final = 1000

#: Bytes a second each way, and seconds there and back.
RATES: Final = (64_000, 4_000_000, 300_000, 100_000_000, 1_000_000, 20_000_000)
ROUND_TRIPS_S: Final = (0.03, 0.3, 0.001)
#: How long the line needs for a page, but for the largest ones.
_PAGE_S: Final = (4.0, 7.0)
_PLAIN_S: Final = 2.0
_HOST: Final = "127.0.0.1"
_MANY: Final = 10
_MANY_BYTES_S: Final = 4_000_000
_LOOK_EVERY_S: Final = 0.01
_READ_BYTES: Final = 1 << 20
#: More than what is said on a line on which there is no page.
_BEGUN_BYTES: Final = 8192
_FAR: Final = "web-far"
_GATEWAY: Final = "gateway-far"
_GIVEN_UP: Final = "did not finish in time and was aborted"


class LineCluster(DrillCluster):
    """A cluster in a network of its own, which another network reaches only over a slow line.

    Until it is closed this thread is in that network. The far network is a namespace with loopback, where the
    cluster's ports are found at the same address and port, so programs there need no settings for it. There
    are as many web servers as a page can have copies: one more, far away, is then where a lost copy goes.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.webservers = [f"web-{number}" for number in range(1, COPIES_MOST + 1)]

    def _start_all(self) -> None:
        self._resources.enter_context(namespaces.isolated())
        super()._start_all()

    @contextmanager
    def far(self, bytes_s: float, round_trip_s: float) -> Iterator[Relay]:
        """Make the far network, from which everything that listens now is reached, and yield its line.

        FORWARD leads from there to here. The nodes that were started there are killed at the end.
        """
        before = [*self.nodes]
        with ExitStack() as stack:
            self._far = namespaces.new()
            stack.callback(os.close, self._far)
            self._line = stack.enter_context(Relay(bytes_s, round_trip_s))
            stack.callback(lambda: self.kill_there(*(name for name in self.nodes if name not in before)))
            _limit_send_buffers(bytes_s, round_trip_s)
            with self.there():
                _limit_send_buffers(bytes_s, round_trip_s)
                Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(_PORTS_THERE)
            sockets = psutil.net_connections("tcp")
            self.show_there({each.laddr.port for each in sockets if each.status == psutil.CONN_LISTEN})
            yield self._line

    def there(self) -> AbstractContextManager[None]:
        """What is started within runs in the far network."""
        return namespaces.within(self._far)

    def show_there(self, ports: Iterable[int]) -> None:
        """What listens here at these ports is found there."""
        with self.there():
            for port in ports:
                self._line.listen((_HOST, port), (_HOST, port))

    def start_there(self, role: str, name: str) -> str:
        """A web server or gateway; its endpoint."""
        arguments = [role, "--name", name, "--port", "0", "--balancer", self.endpoint]
        self._add(name, arguments + (["--mode", "proxy"] if role == GATEWAY else []))
        with self.there():
            self.start(name)
            ports = self.ports(name)
        if role == WEBSERVER:
            for port in ports:
                self._line.listen((_HOST, port), (_HOST, port), BACK, self.there)
        return self.nodes[name].endpoint

    def kill_there(self, *names: str) -> None:
        """For good."""
        self.kill(*names)
        for name in names:
            del self.nodes[name]


def _limit_send_buffers(bytes_s: float, round_trip_s: float) -> None:
    """Have the programs of this thread's namespace buffer no more than TCP would for such a line: over
    loopback it would take in megabytes."""
    on_the_way = 2 * bytes_s * (round_trip_s + QUEUE_S)
    most = int(max(_SEND_LEAST_BYTES, min(_SEND_MOST_BYTES, on_the_way)))
    Path("/proc/sys/net/ipv4/tcp_wmem").write_text(f"4096 16384 {most}")


class Meter:
    """Times a page's way over an emulated line, from its first bytes: a program's start does not count.

    way: the page's. begun_bytes: so many pass beside it before it begins. patience_s: since it began.
    slower: as in Transfer.problems."""

    def __init__(
        self, line: Relay, way: str, size_bytes: int, bytes_s: float, begun_bytes: int = 0,
        slower: float = 1.0,
    ) -> None:  # fmt: skip
        self._line = line
        self._way = way
        self._size_bytes = size_bytes
        self._needed_s = size_bytes / bytes_s
        self._begun_bytes = begun_bytes
        self.patience_s = slower * (_PATIENCE * self._needed_s + LATER_MOST_S + SILENT_MOST_S)
        self._before = line.passed_bytes(way)
        self._created = self._progress_at = time.monotonic()
        self._began = 0.0
        self._passed = self._progress = 0
        self._hung = False
        self._silent_s = 0.0

    def look(self) -> int:
        """How many bytes have passed. To be called often."""
        self._passed = self._line.passed_bytes(self._way) - self._before
        now = time.monotonic()
        if not self._began and self._passed > self._begun_bytes:
            self._began = now
        if self._passed >= self._progress + _PROGRESS_BYTES:
            self._progress, self._progress_at = self._passed, now
        elif self._hung:
            self._silent_s = max(self._silent_s, now - self._progress_at)
        return self._passed

    def begin(self) -> None:
        """Without waiting for the first bytes."""
        self._began = time.monotonic()

    def hangs(self) -> None:
        """A holder does, from now on."""
        self._hung = True

    def is_too_late(self) -> bool:
        since, within_s = (self._began, self.patience_s) if self._began else (self._created, _BEGINS_WITHIN_S)
        return time.monotonic() > since + within_s

    def transfer(self, what: str, error: str = "") -> Transfer:
        """It has ended."""
        took_s = time.monotonic() - (self._began or self._created)
        return Transfer(
            what=what, size_bytes=self._size_bytes, needed_s=self._needed_s, took_s=took_s,
            line_bytes=self.look(), hung=self._hung, silent_s=self._silent_s, error=error,
        )  # fmt: skip


class Line(Fault):
    title = "slow, high-latency network links: put, get, get via a gateway or a hung server, repair"
    cluster = LineCluster
    _cluster: LineCluster
    has_load = False
    rounds = len(RATES)

    def play(self, stage: Stage) -> None:
        turn, index = divmod(stage.round.number - 1, len(RATES))
        bytes_s = RATES[index]
        round_trip_s = ROUND_TRIPS_S[(index + turn) % len(ROUND_TRIPS_S)]
        if self.lines:
            bytes_s, round_trip_s = self.lines[(stage.round.number - 1) % len(self.lines)]
        stage.strike(line_text(bytes_s, round_trip_s))
        with self._cluster.far(bytes_s, round_trip_s) as line:
            _OneLine(stage, self._cluster, line, bytes_s, self.slower).play()


class _OneLine:
    """All that goes over one line, one after the other."""

    def __init__(
        self, stage: Stage, cluster: LineCluster, line: Relay, bytes_s: float, slower: float
    ) -> None:
        self._stage = stage
        self._cluster = cluster
        self._line = line
        self._bytes_s = bytes_s
        self._slower = slower
        self._size = min(GET_MAX_BYTES, int(bytes_s * stage.rng.uniform(*_PAGE_S)))
        self._name = f"/line/{stage.round.number}"
        self._file = cluster.directory / "page"

    def play(self) -> None:
        self._send_plainly()
        self._file.write_bytes(os.urandom(self._size))
        with connect(self._cluster.endpoint) as client:
            client.put({self._name: self._file}, copies=COPIES_MOST)
            if self._stage.round.number % 2:
                self._put("dws put", self._dws("put", str(self._file)))
                self._get("library get", self._library("get", "1", self._name))
            else:
                self._put("library put", self._library("put", f"{self._name}/put", str(self._file)))
                self._get("dws get", self._getting())
            self._get_by_gateway()
            self._get_from_one_that_hangs()
            if self._bytes_s == _MANY_BYTES_S:
                self._get_many()
            # What else there is would be copied, too.
            client.remove([record.name for record in client.list("/") if record.name != self._name])
            self._repair()
            client.remove([self._name])

    def _send_plainly(self) -> None:
        """What the line does by itself: on a machine that is too busy for it the rest says little."""
        size = min(GET_MAX_BYTES, int(self._bytes_s * _PLAIN_S))
        with socket.create_server((_HOST, 0)) as listener:
            port = listener.getsockname()[1]
            self._cluster.show_there([port])
            meter = self._meter(BACK, size)
            with self._cluster.there():
                there = socket.create_connection((_HOST, port), meter.patience_s)
            here, _ = listener.accept()
            with there, here, ThreadPoolExecutor(1) as sender:
                meter.begin()
                sent = sender.submit(here.sendall, bytes(size))
                left = size
                while left:
                    left -= len(there.recv(_READ_BYTES))
                    interrupts.check()
                sent.result()
        self._note(meter.transfer("plain TCP"))

    # -- clients there ---------------------------------------------------------------------------------

    def _put(self, what: str, command: list[str]) -> None:
        self._file.write_bytes(os.urandom(self._size))  # a page that is stored already is not sent again
        self._run(what, self._meter(FORWARD), command)

    def _get(self, what: str, command: list[str]) -> None:
        self._run(what, self._meter(BACK), command)

    def _get_many(self) -> None:
        name, size = f"{self._name}/many", self._size // _MANY
        with connect(self._cluster.endpoint) as client:
            client.put({name: os.urandom(size)})
        command = self._library("get", str(_MANY), name)
        told = self._run(f"{_MANY} concurrent gets", self._meter(BACK, size * _MANY), command)
        if told and (problem := uneven(json.loads(told))):
            self._stage.round.problems.append(problem)

    def _get_from_one_that_hangs(self) -> None:
        """It is stopped when a third of the page is there."""
        before = self._line.passed_bytes_by_port.copy()
        meter = self._meter(BACK)
        victim = ""

        def hang(passed: int) -> None:
            nonlocal victim
            if not victim and passed > self._size // 3:
                victim = self._busiest(before)
                self._cluster.pause(victim)
                meter.hangs()

        self._run("dws get, server hangs", meter, self._getting(), hang)
        if not victim:
            raise NotObserved("the download finished before its web server could be paused")
        began = self._stage.workload.now()
        self._cluster.resume(victim)
        self._stage.await_alive(began)

    def _busiest(self, before: dict[int, int]) -> str:
        """The web server from which most has come since."""
        passed = self._line.passed_bytes_by_port
        came = {
            name: sum(passed.get(port, 0) - before.get(port, 0) for port in self._cluster.ports(name))
            for name in self._cluster.webservers
        }
        return max(came, key=lambda name: came[name])

    def _getting(self) -> list[str]:
        return self._dws("get", self._name, "-o", str(self._file.with_name("got")))

    def _dws(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "dws", *arguments, "--balancer", self._cluster.endpoint]

    def _library(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "loadgen.drill.line_client", self._cluster.endpoint, *arguments]

    def _run(
        self, what: str, meter: Meter, command: list[str], watch: Callable[[int], None] = lambda passed: None
    ) -> str:
        """Have a program run there. Returns what it printed."""
        with self._cluster.there():
            running = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        try:
            while running.poll() is None and not meter.is_too_late():
                watch(meter.look())
                interrupts.sleep(_LOOK_EVERY_S)
            error = "" if running.poll() is not None else _GIVEN_UP
        finally:
            running.kill()
            told, said = running.communicate()
        self._note(meter.transfer(what, error or (said.strip()[-300:] if running.returncode else "")))
        return "" if running.returncode else told

    def _meter(self, way: str, size: int = 0, begun_bytes: int = 0) -> Meter:
        return Meter(self._line, way, size or self._size, self._bytes_s, begun_bytes, self._slower)

    def _note(self, transfer: Transfer) -> None:
        self._stage.round.transfers.append(transfer)
        self._stage.round.problems += transfer.problems(self._slower)

    # -- nodes there -----------------------------------------------------------------------------------

    def _get_by_gateway(self) -> None:
        """Which has the line between itself and the web servers."""
        url = urlsplit(self._cluster.start_there(GATEWAY, _GATEWAY))
        assert url.hostname is not None
        meter = self._meter(BACK)
        link = HTTPConnection(url.hostname, url.port, timeout=meter.patience_s)
        error, size = "", 0
        try:
            with self._cluster.there():
                link.connect()
            meter.begin()
            link.request("GET", self._name)
            answer = link.getresponse()
            while not meter.is_too_late() and (part := answer.read1(_READ_BYTES)):
                size += len(part)
                interrupts.check()
            if answer.status != HTTPStatus.OK or size != self._size:
                error = f"status {answer.status}, {size:,} of {self._size:,} bytes"
        except (OSError, HTTPException) as failure:
            error = f"{failure!r} after {size:,} bytes"
        finally:
            link.close()
        self._note(meter.transfer("get via a remote gateway", error))
        self._cluster.kill_there(_GATEWAY)

    def _repair(self) -> None:
        """A holder dies, and the only web server without a copy is there."""
        watch, cluster = self._stage.watch, self._cluster
        cluster.start_there(WEBSERVER, _FAR)
        watch.until(lambda told: state_of(told, _FAR) == ALIVE, f"{_FAR} to be in sync", WITHIN_S)
        victim = self._stage.rng.choice(cluster.webservers)
        meter = self._meter(BACK, begun_bytes=_BEGUN_BYTES)
        cluster.kill(victim)
        watch.until(lambda told: state_of(told, victim) == DEAD, f"{victim} to be declared dead", WITHIN_S)
        error = ""
        while (told := watch.look()) is None or told.repair.missing:
            meter.look()
            if meter.is_too_late():
                error = _GIVEN_UP
                break
            interrupts.sleep(_LOOK_EVERY_S)
        self._note(meter.transfer("repair to a remote web server", error))
        cluster.kill_there(_FAR)
        self._forget()
        began = self._stage.workload.now()
        cluster.start(victim)
        self._stage.await_alive(began)

    def _forget(self) -> None:
        watch = self._stage.watch
        watch.until(lambda told: state_of(told, _FAR) == DEAD, f"{_FAR} to be declared dead", WITHIN_S)
        found = server_of(watch.last, _FAR) if watch.last else None
        assert found is not None
        with connect(self._cluster.endpoint) as client:
            client.forget(_FAR, found.number, force=True)


def line_text(bytes_s: float, round_trip_s: float) -> str:
    rate = f"{bytes_s / 1e6:g} MB/s" if bytes_s >= 1e6 else f"{bytes_s / 1e3:g} KB/s"
    return f"a link of {rate} with a round-trip time of {round_trip_s * 1000:g} ms"
