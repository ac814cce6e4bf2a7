"""What one round measures: the bare limits, the cluster, SeaweedFS, HTTP, one after the other.

What lives here: which processes are started with what, and in which order they are measured. What must not:
the drivers (driving, driver), the peers' processes (peers), what is wanted (table).

Each stage starts its own servers and ends them before the next begins, so nobody shares the machine with
whom he is compared. Data are fresh in each round.
"""

import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlsplit

from msgspec.structs import replace

import dws
from dws.errors import DwsError, TimedOut
from dws.protocol.config import PROXY, Config
from dws.protocol.names import format_version
from dws.runtime.processes import Backoff, NodeProcess
from dws.supervisor.node_group import GATEWAY, WEBSERVER
from dws.supervisor.options import KEYS_FILE, ClusterOptions
from dws.supervisor.supervisor import Supervisor
from loadgen import runner
from loadgen.bench import table
from loadgen.bench.driving import DriverFailed, Measured, drive, serving
from loadgen.bench.jobs import Appends, Callers, Chunks, Commits, Down, Echoes, Lookups, Puts, Reads, Up
from loadgen.bench.peers import (
    Asked,
    GranianBehindNginx,
    Missing,
    Nginx,
    SeaweedFS,
    Wrk,
    answers,
)
from loadgen.bench.quiet import cpu_of, cpu_of_ended
from loadgen.bench.run import Run, write_noise
from loadgen.clients import RunError
from loadgen.connecting import connect, own_cluster
from loadgen.histogram import from_plain, merged
from loadgen.measured import ClientResult
from loadgen.plan import Plan, filling, made_up
from patterns.address import Address
from patterns.zeromq import interrupts

WEBSERVERS: Final = 4
#: Requests under way, of one client process: as many as the peer's program has, which is one, too.
_WINDOW: Final = 16
#: As if there were eight times as many users. To read for so many fills a processor: two clients.
_MANY_WINDOW: Final = 128
_MANY_CLIENTS: Final = 2
#: What a reader allows who need not see a change at once.
_STALE_S: Final = 1.0
_WANTED_PAGES: Final = 100
_LOOKUPS_WINDOW: Final = 32
_PUT_PAGES: Final = 100
_WEED_VOLUMES: Final = 2
_HTTP_PAGES: Final = 1000
_HTTP_WEBSERVERS: Final = 2
_BATCH_PAGES: Final = 500
#: A Locate with one name and its answer, roughly.
_ECHO_BYTES: Final = 96
_OPEN_CLIENTS: Final = 2
_OPEN_THREADS: Final = 8
_SMALL_CONNECTIONS: Final = 32
_VISIT_EVERY_S: Final = 0.05
_LARGE_CONNECTIONS: Final = 4
_LARGE: Final = "/large.bin"
_HELLO: Final = "loadgen.bench.hello:app"
_UP_WITHIN_S: Final = 30.0

#: Of each stage the keys, and what measures them in a directory.
Stages = Sequence[tuple[Sequence[str], Callable[[Run, Path], None]]]


def measure_round(run: Run, stages: Stages | None = None) -> None:
    """Every stage once; what is missing is named, and the others are measured."""
    for keys, stage in STAGES if stages is None else stages:
        wanted = [key for key in keys if key in run.keys]
        if not wanted:
            continue
        with in_a_place(run) as place:
            try:
                stage(run, place)
            except (Missing, DwsError, DriverFailed, RunError) as error:
                run.lacks(wanted, str(error))


@contextmanager
def in_a_place(run: Run) -> Iterator[Path]:
    """A directory for one stage, removed at its end."""
    place = run.directory / "stage"
    place.mkdir()
    try:
        yield place
    finally:
        shutil.rmtree(place, ignore_errors=True)
        # What this stage wrote is not to be written while the next one is measured.
        os.sync()


# -- the limits -------------------------------------------------------------------------------


def measure_limits(run: Run, place: Path) -> None:
    warm_s, seconds, sizes = run.warm_s, run.seconds, run.sizes
    run.say("baselines: ZeroMQ and the disk, without dws")
    if run.wants("echo", "echo-idle"):
        with serving("echo") as echo:
            run.drive("echo", [Echoes(echo, _LOOKUPS_WINDOW, _ECHO_BYTES, seconds, warm_s)])
            _idle(run, "echo-idle", Echoes(echo, 1, _ECHO_BYTES, seconds, warm_s))
    if run.wants("chunks"):
        with serving("chunks") as chunks:
            run.drive("chunks", [Chunks(chunks, sizes.large_bytes)])
    if run.wants("keys-chunks"):
        with serving("keys-chunks") as chunks:
            run.drive("keys-chunks", [Chunks(chunks, sizes.large_bytes, keys=True)])
    if run.wants("lmdb"):
        store = place / "lmdb"
        store.mkdir()
        run.drive("lmdb", [Commits(str(store), _PUT_PAGES, sizes.page_bytes, seconds, warm_s)])
    run.drive("append", [Appends(str(place), _PUT_PAGES, sizes.page_bytes, seconds, warm_s)])
    if run.wants("append-large"):
        with run.watched():
            measured = drive([Appends(str(place), 1, 1, total_bytes=2 * sizes.large_bytes)])
        # What counts is the page: it is written twice, so the rate is half of the disk's.
        run.note("append-large", measured.rate / 2, measured)


def _idle(run: Run, key: str, job: Echoes | Lookups, nodes: Sequence[tuple[str, int]] = ()) -> None:
    """A lone request's p50."""
    if run.wants(key):
        with run.watched():
            measured = drive([job], nodes)
        run.note(key, measured.p50_s * 1e6, measured)


# -- the cluster ------------------------------------------------------------------------------


def measure_cluster(run: Run, place: Path) -> None:
    run.say(f"dws: 1 balancer, {WEBSERVERS} web servers")
    run.result.versions["dws"] = dws.__version__
    with cluster(place, WEBSERVERS) as running:
        Cluster(run, place, running).measure()


def measure_keyed(run: Run, place: Path) -> None:
    run.say(f"dws with keys: 1 balancer, {WEBSERVERS} web servers")
    keys = place / KEYS_FILE
    with own_cluster(keys), cluster(place, WEBSERVERS, keys=keys) as running:
        Cluster(run, place, running, "keys-").measure()


def measure_callers(run: Run, place: Path) -> None:
    run.say(f"dws with concurrent callers in one process: 1 balancer, {WEBSERVERS} web servers")
    run.result.versions["dws"] = dws.__version__
    with cluster(place, WEBSERVERS) as running:
        Cluster(run, place, running).measure_callers()


@contextmanager
def cluster(
    place: Path, webservers: int, config: Config | None = None, keys: Path | None = None
) -> Iterator[Supervisor]:
    options = ClusterOptions(
        data=place / "dws", webservers=webservers, port=0, config=config or Config(), restart=False, keys=keys
    )
    running = Supervisor(options)
    try:
        yield running.start()
    finally:
        running.stop()


def nodes_of(running: Supervisor) -> list[tuple[str, int]]:
    """(name, pid). Web servers as one: which of them holds a large page differs from round to round."""
    return [("web servers" if node.role == WEBSERVER else node.role, node.pid) for node in running.nodes]


def store(endpoint: str, count: int, size_bytes: int, names_file: Path, below: str = "/page") -> list[str]:
    """Made-up pages, and a file of their names."""
    names = [f"{below}/{number}" for number in range(count)]
    base = filling(Plan(size_bytes=size_bytes))
    with connect(endpoint, timeout_s=30) as client:
        for first in range(0, count, _BATCH_PAGES):
            interrupts.check()
            batch = range(first, min(first + _BATCH_PAGES, count))
            client.put({names[number]: made_up(number, size_bytes, base) for number in batch})
    names_file.write_text("\n".join(names), "utf-8")
    return names


class Cluster:
    """The measurements of one running cluster. prefix: of their keys."""

    def __init__(self, run: Run, place: Path, running: Supervisor, prefix: str = "") -> None:
        self._run = run
        self._prefix = prefix
        self._endpoint = running.endpoint
        self._nodes = nodes_of(running)
        self._names_file = place / "names"
        self._names = store(running.endpoint, run.sizes.pages, run.sizes.page_bytes, self._names_file)

    def measure(self) -> None:
        run, prefix = self._run, self._prefix
        _idle(run, f"{prefix}lookup-idle", self._lookups(1, 1), self._nodes)
        run.drive(f"{prefix}lookup-1", [self._lookups(1, _LOOKUPS_WINDOW)], self._nodes)
        run.drive(f"{prefix}lookup-10", [self._lookups(10, _LOOKUPS_WINDOW)], self._nodes)
        for pages in (1, 10, 40):
            run.drive(f"{prefix}read-{pages}", self._reads(pages, _WINDOW, 1), self._nodes)
            run.drive(
                f"{prefix}read-{pages}-many", self._reads(pages, _MANY_WINDOW, _MANY_CLIENTS), self._nodes
            )
            if pages == 1 and not prefix:
                run.drive("read-1-stale", [self._stale_reads()], self._nodes)
        for pages in (_PUT_PAGES, 1):
            run.drive(f"{prefix}put-{pages}", [self._puts(pages)], self._nodes)
        if not prefix and run.wants("open-p50", "open-p99"):
            self._open()
        if run.wants(f"{prefix}up", f"{prefix}down"):
            self._large()

    def measure_callers(self) -> None:
        run = self._run
        for call, alone in (("read", self._reads(1, 1, 1)), ("put", [replace(self._puts(1), window=1)])):
            run.drive(f"alone-{call}", alone, self._nodes)
            for key, (way, callers, _) in table.CROWDS.items():
                prefix = f"/{key}" if call == "put" else ""
                job = Callers(self._endpoint, way, callers, str(self._names_file), prefix,
                              run.sizes.page_bytes, run.seconds, run.warm_s, run.round)  # fmt: skip
                measured = run.drive(f"{key}-{call}", [job], self._nodes)
                if (cpu_key := f"{key}-{call}-cpu") in run.keys:
                    self._note_client_cpu(cpu_key, job, measured)

    def _note_client_cpu(self, key: str, job: Callers, measured: Measured) -> None:
        """Record the client's CPU time per call. Run the job if its rate was not measured."""
        if not measured.cpu:
            with self._run.watched():
                measured = drive([job], self._nodes)
        if not measured.cpu:
            raise DriverFailed(f"{key}: no call succeeded: {measured.problem}")
        self._run.note(key, measured.cpu["client"], Measured(0.0, 0, bad=measured.bad))

    def _lookups(self, pages: int, window: int) -> Lookups:
        run = self._run
        return Lookups(
            self._endpoint, str(self._names_file), pages, window, run.seconds, run.warm_s, run.round
        )

    def _reads(self, pages: int, window: int, clients: int) -> list[Reads]:
        return reads(self._run, self._endpoint, self._names_file, pages, window, clients)

    def _stale_reads(self) -> Reads:
        """Of pages that many want: each is looked up once a second."""
        wanted = self._names_file.with_name("wanted")
        wanted.write_text("\n".join(self._names[:_WANTED_PAGES]), "utf-8")
        [job] = reads(self._run, self._endpoint, wanted, 1, _WINDOW, 1)
        return replace(job, max_stale_s=_STALE_S)

    def _puts(self, pages: int) -> Puts:
        run = self._run
        return Puts(
            self._endpoint, f"/put/{pages}", pages, _WINDOW, run.sizes.page_bytes, run.seconds, run.warm_s
        )

    def _open(self) -> None:
        """Half of what the same threads do when each sends its next request as soon as it has the answer."""
        capacity = self._load(None)
        requests = sum(one.requests for client in capacity for one in client.tallies.values())
        rate = requests / max(client.elapsed_s for client in capacity)
        found = self._load(rate / 2)
        tallies = [one for client in found for one in client.tallies.values()]
        latency = merged(from_plain(one.latency) for one in tallies)
        bad = sum(failure.count for one in tallies for failure in one.failures)
        for key, percent in (("open-p50", 50), ("open-p99", 99)):
            if self._run.wants(key):
                self._run.note(key, latency.percentile(percent) * 1e6, Measured(0.0, 0, bad=bad))

    def _load(self, rate: float | None) -> list[ClientResult]:
        run = self._run
        plan = Plan(count=None, duration_s=run.seconds, warmup_s=run.warm_s, clients=_OPEN_CLIENTS,
                    threads=_OPEN_THREADS, files=1, rate=rate, seed=run.round)  # fmt: skip
        with run.watched():
            report = runner.run(plan, runner.Site([], self._names), self._endpoint, idle_s=0)
        if report.interrupted:
            raise KeyboardInterrupt
        return report.clients

    def _large(self) -> None:
        run, path = self._run, self._run.directory / "large.bin"
        with run.watched():
            measured = drive([Up(self._endpoint, "/large", str(path))], self._nodes)
        if run.wants(f"{self._prefix}up"):
            run.note(f"{self._prefix}up", measured.rate, measured)
        os.sync()
        if not measured.bad:
            run.drive(f"{self._prefix}down", [Down(self._endpoint, "/large")], self._nodes)


def reads(run: Run, endpoint: str, names_file: Path, pages: int, window: int, clients: int) -> list[Reads]:
    """window: requests under way, of all clients together."""
    return [
        Reads(endpoint, str(names_file), pages, window // clients, run.seconds, run.warm_s,
              run.round * clients + number)
        for number in range(clients)
    ]  # fmt: skip


# -- SeaweedFS --------------------------------------------------------------------------------


def measure_weed(run: Run, place: Path) -> None:
    run.say(f"SeaweedFS: 1 master, {_WEED_VOLUMES} volume servers")
    with SeaweedFS(place, _WEED_VOLUMES, volumes_each=30) as weed:
        run.result.versions["SeaweedFS"] = weed.version
        if run.wants("weed-write", "weed-read", "weed-read-many", "weed-write-many"):
            # Not counted: it makes the volumes, once for each collection.
            weed.benchmark("write", 200, run.sizes.page_bytes, _WINDOW)
            written = float(run.sizes.weed_files)
            _weed_benchmark(run, weed, "weed-write", "write", _WINDOW, written)
            _weed_benchmark(run, weed, "weed-read", "read", _WINDOW, 8 * written)
            _weed_benchmark(run, weed, "weed-read-many", "read", _MANY_WINDOW, 8 * written)
            if run.wants("weed-write-many"):
                _weed_benchmark(run, weed, "weed-write-many", "write", _MANY_WINDOW, written)
        if run.wants("weed-lookup"):
            wrk = Wrk(place)
            weed.put([b"x"])
            paths = wrk.paths("lookup", [weed.lookup])
            _asked(run, "weed-lookup", wrk, weed.master, paths, weed.nodes)


def _weed_benchmark(run: Run, weed: SeaweedFS, key: str, what: str, clients: int, per_s: float) -> None:
    """per_s: a guess, for the first round. Reads are of what was written last, so that is always done."""
    series = next((one for one in run.result.series if one.key == key), None)
    if series is None and what == "read":
        return
    rate = series.rates[-1] if series and series.rates else per_s
    before, client_s = cpu_of(weed.nodes), cpu_of_ended()
    with run.watched():
        found = weed.benchmark(what, max(500, round(rate * run.seconds)), run.sizes.page_bytes, clients)
    cpu = cpu_since(weed.nodes, before, "weed benchmark", client_s, found.requests)
    if series:
        run.note(series.key, found.requests_per_s, Measured(0.0, 0, cpu, found.failed))


def cpu_since(
    nodes: Sequence[tuple[str, int]], before: dict[str, float], client: str, client_s: float, units: int
) -> dict[str, float]:
    """Process → CPU seconds a million units since `before`. client: the program that asked and has ended."""
    used = {name: cpu_s - before[name] for name, cpu_s in cpu_of(nodes).items() if name in before}
    used[client] = cpu_of_ended() - client_s
    return {name: used_s * 1e6 / units for name, used_s in used.items()} if units else {}


def _asked(run: Run, key: str, wrk: Wrk, url: str, paths: Path, nodes: Sequence[tuple[str, int]]) -> None:
    before, client_s = cpu_of(nodes), cpu_of_ended()
    with run.watched():
        asked = wrk.ask(url, paths, run.seconds, _SMALL_CONNECTIONS)
    note_asked(run, key, asked, cpu_since(nodes, before, "wrk", client_s, asked.requests))


def note_asked(run: Run, key: str, asked: Asked, cpu: dict[str, float]) -> None:
    run.note(key, asked.requests_per_s, Measured(0.0, 0, cpu, asked.status + asked.failed))


def _asked_large(run: Run, key: str, wrk: Wrk, url: str, paths: Path) -> None:
    # Not counted: the file comes into the page cache.
    wrk.ask(url, paths, 1, 1)
    with run.watched():
        asked = wrk.ask(url, paths, run.seconds, _LARGE_CONNECTIONS)
    run.note(key, asked.bytes_per_s, Measured(0.0, 0, bad=asked.status + asked.failed))


# -- HTTP ------------------------------------------------------------------------------------


def measure_http(run: Run, place: Path) -> None:
    run.say(f"dws over HTTP: a gateway, {_HTTP_WEBSERVERS} web servers that serve HTTP")
    wrk = Wrk(place)
    options = ClusterOptions(
        data=place / "dws", webservers=_HTTP_WEBSERVERS, port=0, http_port=0, restart=False
    )
    running = Supervisor(options)
    try:
        _HttpCluster(run, place, running.start(), wrk).measure()
    finally:
        running.stop()


class _HttpCluster:
    """The measurements of one running cluster that speaks HTTP. Each web server holds every page."""

    def __init__(self, run: Run, place: Path, running: Supervisor, wrk: Wrk) -> None:
        self._run, self._place, self._wrk = run, place, wrk
        self._balancer = running.endpoint
        self._gateway = running.node("gateway").endpoint
        self._nodes = [(node.name, node.pid) for node in running.nodes]
        self._names = store(running.endpoint, _HTTP_PAGES, run.sizes.page_bytes, place / "names")
        with connect(running.endpoint, timeout_s=30) as client:
            if run.wants("http-endpoint-large", "http-proxy-large"):
                write_noise(place / "large.bin", run.sizes.http_large_bytes)
                client.put({_LARGE: place / "large.bin"})
            status = client.status()
            exact = f"/_dws/version/{status.cluster.hex()}"
            self._by_version = {
                each.name: f"{exact}/{format_version(each.version)}{quote(each.name)}"
                for each in client.list()
            }
        self._endpoint = next(one.http_endpoint for one in status.servers if one.http_endpoint)
        os.sync()

    def measure(self) -> None:
        run = self._run
        # First: no process has had a visitor yet, so none holds a lease.
        self._puts("put-unleased")
        if run.wants("put-leased"):
            with _visited(self._gateway, self._names[0]):
                self._puts("put-leased")
        self._of_endpoint()
        self._of_proxy()

    def _puts(self, key: str) -> None:
        run = self._run
        puts = Puts(self._balancer, f"/{key}", 1, _WINDOW, run.sizes.page_bytes, run.seconds, run.warm_s)
        run.drive(key, [puts], self._nodes)

    def _of_endpoint(self) -> None:
        run, wrk, url = self._run, self._wrk, self._endpoint
        if run.wants("http-endpoint-large"):
            _asked_large(run, "http-endpoint-large", wrk, url, wrk.paths("large", [self._by_version[_LARGE]]))

    def _of_proxy(self) -> None:
        run, wrk = self._run, self._wrk
        with proxy_gateway(self._balancer, self._place) as proxy:
            nodes = [*self._nodes, (proxy.name, proxy.pid or 0)]
            if run.wants("http-proxy-large"):
                _asked_large(run, "http-proxy-large", wrk, proxy.endpoint, wrk.paths("large", [_LARGE]))
            if run.wants("http-put"):
                before, client_s = cpu_of(nodes), cpu_of_ended()
                with run.watched():
                    put = wrk.put(proxy.endpoint, "/put/", run.sizes.page_bytes, run.seconds, _WINDOW)
                note_asked(run, "http-put", put, cpu_since(nodes, before, "wrk", client_s, put.requests))


@contextmanager
def _visited(url: str, path: str) -> Iterator[None]:
    """Within, one visitor asks for a page now and then. It follows no redirect, so one process sees it."""
    ended = threading.Event()

    def visit() -> None:
        with closing(HTTPConnection(urlsplit(url).netloc, timeout=_UP_WITHIN_S)) as connection:
            while not ended.wait(_VISIT_EVERY_S):
                connection.request("GET", path)
                connection.getresponse().read()

    with ThreadPoolExecutor(1) as pool:
        visitor = pool.submit(visit)
        try:
            yield
        finally:
            ended.set()
        visitor.result()


@contextmanager
def proxy_gateway(balancer: str, place: Path, *more: str) -> Iterator[NodeProcess]:
    """A gateway that serves the site itself."""
    flags = [GATEWAY, "--mode", PROXY, "--balancer", balancer, "--port", "0", "--data", str(place / "proxy")]
    node = NodeProcess("proxy", GATEWAY, [*flags, *more], place / "proxy", place / "proxy.log", Backoff())
    node.start()
    try:
        give_up = time.monotonic() + _UP_WITHIN_S
        while not node.announced():
            if node.exit_code() is not None or time.monotonic() > give_up:
                raise TimedOut(f"a proxy gateway did not start: {node.last_error()}")
            time.sleep(0.05)
        yield node
    finally:
        node.terminate()
        node.wait(time.monotonic() + _UP_WITHIN_S)


def measure_nginx(run: Run, place: Path) -> None:
    run.say("nginx")
    wrk, root = Wrk(place), place / "files"
    root.mkdir()
    write_noise(root / "large.bin", run.sizes.http_large_bytes)
    os.sync()
    with Nginx(place / "nginx", root) as nginx:
        run.result.versions["nginx"] = nginx.version
        _asked_large(run, "http-nginx-large", wrk, nginx.url, wrk.paths("large", ["/large.bin"]))


# -- apps ------------------------------------------------------------------------------------


def measure_app(run: Run, place: Path) -> None:
    run.say("dws with an app: 1 proxy gateway, 1 app process")
    options = ClusterOptions(data=place / "dws", webservers=2, port=0, restart=False)
    running = Supervisor(options)
    try:
        running.start()
        flags = ["app", _HELLO, "--at", "/app", "--balancer", running.endpoint]
        app = NodeProcess("app", "app", flags, place / "app", place / "app.log", Backoff())
        with proxy_gateway(running.endpoint, place) as proxy:
            app.start()
            try:
                _await_app(f"{proxy.endpoint}/app/", app)
                nodes = [*((node.name, node.pid) for node in running.nodes), (proxy.name, proxy.pid or 0)]
                _ask_app(run, "app", Wrk(place), proxy.endpoint, nodes)
            finally:
                app.terminate()
                app.wait(time.monotonic() + _UP_WITHIN_S)
    finally:
        running.stop()


def _await_app(url: str, app: NodeProcess) -> None:
    give_up = time.monotonic() + _UP_WITHIN_S
    while not answers(url, 200):
        if app.exit_code() is not None or time.monotonic() > give_up:
            raise TimedOut(f"the app did not start: {app.last_error()}")
        interrupts.sleep(0.05)


def measure_app_peer(run: Run, place: Path) -> None:
    run.say("the same app under Granian, behind nginx")
    with GranianBehindNginx(place / "nginx", _HELLO) as peer:
        run.result.versions["Granian and nginx"] = peer.version
        _ask_app(run, "app-peer", Wrk(place), peer.url, peer.nodes)


def _ask_app(run: Run, key: str, wrk: Wrk, url: str, nodes: Sequence[tuple[str, int]]) -> None:
    """As fast as it can, then at half of that rate."""
    paths = wrk.paths(key, ["/app/"])
    wrk.ask(url, paths, 1, _SMALL_CONNECTIONS)
    before, client_s = cpu_of(nodes), cpu_of_ended()
    with run.watched():
        asked = wrk.ask(url, paths, run.seconds, _SMALL_CONNECTIONS)
    cpu = cpu_since(nodes, before, "wrk", client_s, asked.requests)
    if run.wants(key):
        run.note(key, asked.requests_per_s, Measured(0.0, 0, cpu, asked.status + asked.failed))
    if run.wants(f"{key}-p99"):
        pause_s = 2 * _SMALL_CONNECTIONS / asked.requests_per_s
        with run.watched():
            calm = wrk.ask(url, paths, run.seconds, _SMALL_CONNECTIONS, pause_s)
        run.note(f"{key}-p99", calm.p99_us, Measured(0.0, 0, bad=calm.status + calm.failed))


STAGES: Final[Stages] = (
    ((*table.BARE, "keys-chunks"), measure_limits),
    (tuple(table.CLUSTER), measure_cluster),
    (tuple(key for key in table.KEYED if key != "keys-chunks"), measure_keyed),
    (tuple(table.CALLERS), measure_callers),
    (tuple(table.WEED), measure_weed),
    (tuple(table.HTTP_DWS), measure_http),
    (tuple(table.HTTP_NGINX), measure_nginx),
    (tuple(table.APPS_DWS), measure_app),
    (tuple(table.APPS_PEER), measure_app_peer),
)


@contextmanager
def replaced_balancer(running: Supervisor, environment: dict[str, str]) -> Iterator[None]:
    """Run a balancer on the port and the directory of one that was killed, and that is not restarted."""
    command = [sys.executable, "-P", "-m", "dws", "serve", "balancer", "--log-level", "error"]
    command += ["--port", str(Address.parse(running.endpoint).port)]
    command += ["--data", str(running.options.data / "balancer")]
    with subprocess.Popen(command, env=environment) as process:
        try:
            yield
        finally:
            process.terminate()
