"""`make demo`: a cluster of its own, thousands of real files stored twice, load, the analysis.

What lives here: the story and its checks. What must not: how a cluster is run
(dws.supervisor.supervisor) and how load is made and judged (runner, report). It ends
by itself, and takes nothing with it but free ports and a temporary directory.

0 if every page has two copies, every digest is right and no request failed;
else 1, with the logs kept. The figures that the cluster should reach are shown
as reached or not; a slow machine is no fault.
"""

import shutil
import stat
import sys
import sysconfig
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Final

from blake3 import blake3
from msgspec import Struct

import dws
from dws.errors import DwsError
from dws.primitives.grouping import grouped
from dws.protocol.config import Config
from dws.protocol.limits import CHUNK_BYTES, MIB
from dws.protocol.messages import ClusterStatus, PageStat
from dws.protocol.names import name_error
from dws.sdk.inputs.file_scan import digest_of
from dws.supervisor.options import KEYS_FILE, ClusterOptions
from dws.supervisor.supervisor import Supervisor
from loadgen import runner
from loadgen.clients import RunError
from loadgen.connecting import connect, own_cluster
from loadgen.failure_labels import message_of
from loadgen.live import LiveTable
from loadgen.plan import Plan, PlanError, in_order_of_popularity
from loadgen.reports.analysis import Summary, even, summarise
from loadgen.reports.html_report import to_html
from loadgen.reports.record import Check
from loadgen.reports.report import Report
from loadgen.reports.text import table, to_text
from loadgen.slowdown import (
    Schedule,
    Slowdown,
    run_slowdown,
    slowdown_charts,
    slowdown_checks,
    slowdown_table,
)
from patterns.zeromq import interrupts

#: What the cluster should reach: requests a minute by each client, and the busiest server over the mean.
REQUESTS_A_MINUTE: Final = 1_000
SPREAD: Final = 1.25

#: Small enough that two copies of each spread evenly over four servers.
_BATCH_PAGES: Final = 50
#: In a checkout, and where an installed distribution has it.
_SITES: Final = (
    Path(__file__).resolve().parent.parent / "examples" / "site",
    Path(sysconfig.get_path("data")) / "share" / "dws" / "site",
)
#: The pages that are read while a server is slowed.
_SLOWDOWN_PAGES: Final = 400
_SKIPPED_DIRECTORIES: Final = frozenset({"__pycache__", "site-packages", "dist-packages"})


class Options(Struct, frozen=True, kw_only=True):
    site: Path | None = next(filter(Path.is_dir, _SITES), None)
    library: Path | None = Path(sysconfig.get_path("stdlib"))
    large_bytes: int = 40 * MIB
    webservers: int = 4
    load_s: float = 12.0
    threads: int = 4
    files: int = 10
    seed: int = 1
    keys: bool = False
    """Whether the cluster has any."""
    html: Path | None = None
    """Where the report goes as an HTML file."""
    slowdown: Schedule = Schedule()


def main(options: Options | None = None) -> int:
    """Tell the story; the exit code."""
    options = options or Options()
    with interrupts.noted(), interrupts.scratch("dws-demo-") as directory:
        try:
            with own_cluster(directory / KEYS_FILE if options.keys else None):
                code = Story(options, directory).tell()
        except (DwsError, PlanError, RunError, OSError) as error:
            print(f"\ndws-loadgen: error: {error}", file=sys.stderr)
            code = 1
        except KeyboardInterrupt:
            print("\ninterrupted; all processes have been stopped", file=sys.stderr)
            code = interrupts.INTERRUPTED
        if code == 1:
            _keep_logs(directory / "cluster" / "logs")
    return code


class Story:
    """The demo, step by step. `say` gets each line."""

    def __init__(self, options: Options, directory: Path, say: Callable[[str], None] | None = None) -> None:
        self._options = options
        self._directory = directory
        self._say = say or (lambda line: print(line, flush=True))
        self._step = 0
        self._uploads = 0

    def tell(self) -> int:
        began_s = time.monotonic()
        options = self._options
        self._say(
            "This demo stores a web site on four servers, with two copies of each file, and load-tests it.\n"
            "Everything runs on this machine, on free ports. Press Ctrl-C to stop.\n"
            f"The data is stored in {self._directory} and removed at the end."
        )
        self._begin(
            "Start the cluster",
            "The web servers store the pages (files). The balancer tracks where each page is stored.",
            "Each runs as a separate process, and they communicate over ZeroMQ sockets.",
        )
        wanted = ClusterOptions(
            data=self._directory / "cluster",
            webservers=options.webservers,
            port=0,
            http_port=0,
            config=Config(copies=2),
            keys=self._directory / KEYS_FILE if options.keys else None,
        )
        with Supervisor(wanted, say=self._go_on) as cluster:
            self._introduce(cluster, time.monotonic() - began_s)
            with connect(cluster.endpoint) as client:
                if options.keys:
                    client.set_bucket("/", public=True)  # The simulated browsers have no token.
                sources = self._store(client)
                checks = [self._check_copies(client, sources)]
                report = self._load(cluster.endpoint, client)
                large = self._read_large(client, sources)
                self._analyse(report, client.status())
            slowdown = self._slow_down(cluster, sources)
        checks += [*self._check_digests(report, large), *self._check_load(summarise(report))]
        checks += slowdown_checks(slowdown)
        code = self._conclude(checks, time.monotonic() - began_s)
        self._write_html(report, checks, slowdown)
        return code

    # -- the steps ---------------------------------------------------------------------------

    def _introduce(self, cluster: Supervisor, took_s: float) -> None:
        rows = [("", "PID", "endpoint")]
        rows += [(node.name, str(node.pid), node.endpoint) for node in cluster.nodes]
        self._lines(table(rows, left=(0, 2)))
        self._go_on(f"All nodes are up and in sync after {took_s:.1f} s.")

    def _store(self, client: dws.Client) -> dict[str, Path]:
        """Upload everything; name → file."""
        self._begin(
            "Store the site",
            f"Pages are uploaded in atomic batches, here of {_BATCH_PAGES} pages. An upload is "
            "acknowledged once",
            "two servers have written it to disk and the balancer has recorded it.",
        )
        sources: dict[str, Path] = {}
        for title, pages in self._collections():
            began_s, size_bytes = time.monotonic(), 0
            for batch in _batches(pages, self._options.seed):
                interrupts.check()
                size_bytes += client.put({name: pages[name] for name in batch}).bytes
                self._uploads += 1
            self._go_on(f"{title}: {len(pages):,} pages, {_pace(size_bytes, time.monotonic() - began_s)}")
            sources |= pages
        return sources

    def _collections(self) -> Iterator[tuple[str, dict[str, Path]]]:
        """(what it is, name → file). The large ones last: they would fill a server's share alone."""
        options, large = self._options, {}
        if options.site and options.site.is_dir():
            yield "example site", _pages_below(options.site, "")
        else:
            self._go_on("(the example site is not installed; continuing without it)")
        if options.library:
            library = _pages_below(options.library, "/python")
            large = {name: path for name, path in library.items() if path.stat().st_size > CHUNK_BYTES}
            small = {name: path for name, path in library.items() if name not in large}
            yield "Python standard library", small
        noise = self._directory / "noise.bin"
        with noise.open("wb") as file:
            drawn = Random(options.seed)
            for written in range(0, options.large_bytes, MIB):
                file.write(drawn.randbytes(min(MIB, options.large_bytes - written)))
        yield "files over 1 MiB (one is generated)", {**large, "/large/noise.bin": noise}

    def _check_copies(self, client: dws.Client, sources: dict[str, Path]) -> Check:
        self._begin(
            "Count the copies",
            "For each page, check which live servers store it and that its digest matches the source file.",
        )
        stats = dict(zip(sources, client.stat(sources), strict=True))
        copies = Counter(_live_copies(one) for one in stats.values())
        holders = Counter(holder.name for one in stats.values() if one for holder in one.holders)
        wrong = [name for name, one in stats.items() if one and one.record.digest != digest_of(sources[name])]
        for count, pages in sorted(copies.items()):
            self._go_on(f"{pages:,} pages have {count} copies")
        self._go_on(
            "pages per server: " + ", ".join(f"{name}: {count:,}" for name, count in sorted(holders.items()))
        )
        twice = sum(pages for count, pages in copies.items() if count >= 2)
        status = client.status()
        self._go_on(f"{self._uploads:,} uploads, {status.backup_jobs_sent:,} backup jobs sent over PUSH/PULL")
        as_seen = status.page_copies
        good = twice == len(sources) and as_seen[0] == as_seen[1] == 0 and not wrong
        text = f"{twice:,} of {len(sources):,} pages have at least two copies on live servers"
        return Check(
            text + (f"; {len(wrong)} differ from their source files, such as {wrong[0]}" if wrong else ""),
            good,
        )

    def _load(self, balancer: str, client: dws.Client) -> Report:
        options = self._options
        names = [record.name for record in client.list() if record.size <= CHUNK_BYTES]
        plan = Plan(
            count=None, duration_s=options.load_s, clients=2, threads=options.threads,
            files=min(options.files, len(names)), seed=options.seed,
        )  # fmt: skip
        self._begin(
            "Run a load test",
            f"For {options.load_s:g} s, two client processes with {plan.threads} threads each download "
            f"random pages, {plan.files} per request,",
            f"from the {len(names):,} pages of up to 1 MiB. Each thread asks the balancer where the pages",
            "are, fetches them directly from the web servers and verifies every digest.",
        )
        servers = [server.name for server in client.status().servers]
        site = runner.Site(servers, in_order_of_popularity(names, plan.seed))
        with LiveTable(plan) as on_progress:
            report = runner.run(plan, site, balancer, on_progress=on_progress)
        if report.interrupted:
            raise KeyboardInterrupt
        return report

    def _read_large(self, client: dws.Client, sources: dict[str, Path]) -> list[str]:
        """Download what the load left out; the names of pages that did not come back as they were."""
        large = [name for name, path in sources.items() if path.stat().st_size > CHUNK_BYTES]
        self._begin(
            "Download the large pages",
            f"{len(large)} pages are over 1 MiB. They are streamed in 1 MiB chunks, each verified on "
            "arrival.",
        )
        began_s, size, wrong = time.monotonic(), 0, []
        for name in large:
            interrupts.check()
            try:
                read_bytes, digest = _read(client, name)
            except DwsError as error:
                self._go_on(f"{name}: {message_of(error)}")
                read_bytes, digest = 0, b""
            size += read_bytes
            if digest != digest_of(sources[name]):
                wrong.append(name)
        self._go_on(_pace(size, time.monotonic() - began_s))
        return wrong

    def _analyse(self, report: Report, status: ClusterStatus) -> None:
        self._begin("Analyse the results")
        self._lines(to_text(report))
        for rates in summarise(report).clients:
            number = (rates.client or 0) + 1
            self._go_on(
                f"client {number}: {rates.pages_per_s * 60:,.0f} page requests per minute "
                f"({rates.requests_per_s * 60:,.0f} requests of {report.plan.files} pages)"
            )
        self._go_on("")
        none, one, two, more = status.page_copies
        self._go_on(
            f"Copies per page: {two:,} pages have two, {more:,} have more, {one:,} have one, {none:,} "
            "have none."
        )
        self._go_on("")
        self._go_on(
            "The balancer's load table. Reads go to the server with the lowest download load, and writes"
        )
        self._go_on("to those with the lowest upload load. Visits are for the current and previous periods.")
        self._lines(load_table(status))

    def _slow_down(self, cluster: Supervisor, sources: dict[str, Path]) -> Slowdown:
        schedule = self._options.slowdown
        self._begin(
            "Slow one server down",
            f"For {schedule.recovered_s - schedule.slowed_s:g} s, one web server runs only a tenth of the "
            "time. The balancer notices its delay, and",
            "sends ZeroMQ clients to other copies. The gateway does the same when it redirects browsers.",
        )
        if not cluster.url:
            self._go_on("(the HTTP extra is not installed; continuing without browsers)")
        small = [name for name, path in sources.items() if path.stat().st_size <= CHUNK_BYTES]
        names = in_order_of_popularity(small, self._options.seed)[:_SLOWDOWN_PAGES]
        slowdown = run_slowdown(cluster, names, schedule)
        self._lines(slowdown_table(slowdown))
        return slowdown

    # -- the verdict -------------------------------------------------------------------------

    def _check_digests(self, report: Report, large: Sequence[str]) -> list[Check]:
        summary = summarise(report)
        wrong = sum(one.count for one in summary.failures if one.kind == "IntegrityError") + len(large)
        other = summary.together.failed - sum(
            one.count for one in summary.failures if one.kind == "IntegrityError"
        )
        total = summary.together.requests + summary.together.failed
        return [
            Check(f"{wrong:,} of {summary.together.pages:,} downloaded pages had a wrong digest", not wrong),
            Check(f"{other:,} of {total:,} requests failed", not other and total > 0),
        ]

    def _check_load(self, summary: Summary) -> list[Check]:
        rates = [one.requests_per_s * 60 for one in summary.clients]
        least = min(rates, default=0.0)
        made = " and ".join(f"{rate:,.0f}" for rate in rates)
        return [
            Check(
                f"each client made at least {REQUESTS_A_MINUTE:,} requests per minute: {made}",
                least >= REQUESTS_A_MINUTE,
                must=False,
            ),
            Check(
                f"no server served more than {SPREAD} times the mean (busiest: {summary.spread or 0:.3f})",
                summary.spread is not None and summary.spread <= SPREAD,
                must=False,
            ),
        ]

    def _conclude(self, checks: Sequence[Check], took_s: float) -> int:
        self._begin("Summary")
        for check in checks:
            mark = "ok  " if check.passed else ("FAIL" if check.must else "not reached:")
            self._go_on(f"{mark} {check.text}")
        failed = any(check.failed for check in checks)
        self._go_on(f"{'Failed' if failed else 'Done'} after {took_s:.1f} s. The cluster is stopped.")
        if not failed:
            self._go_on("Next, start a long-running cluster with `dws cluster run`, and see `dws --help`.")
        return int(failed)

    def _write_html(self, report: Report, checks: Sequence[Check], slowdown: Slowdown) -> None:
        """Where it cannot be written, that is told, and no failure."""
        path = self._options.html
        if path is None:
            return
        report.command = ["dws-loadgen", "demo"]
        report.checks = [*checks]
        try:
            path.write_bytes(to_html(report, slowdown_charts(slowdown)).encode())
        except OSError as error:
            self._go_on(f"(cannot write the HTML report to {path}: {error.strerror})")
        else:
            self._go_on(f"HTML report with charts: {path.resolve()}")

    # -- telling -----------------------------------------------------------------------------

    def _begin(self, title: str, *lines: str) -> None:
        interrupts.check()
        self._step += 1
        self._say(f"\n{self._step}. {title}")
        for line in lines:
            self._go_on(line)

    def _go_on(self, text: str) -> None:
        self._say(f"   {text}" if text else "")

    def _lines(self, text: str) -> None:
        for line in text.split("\n"):
            self._go_on(line)


def load_table(status: ClusterStatus) -> str:
    """Each server's figures, as the balancer has them."""
    rows = [
        ("", "state", "pages", "MB stored", "visits", "previous", "waiting", "service ms", "rtt ms",
         "CPU", "download ms", "upload load"),
    ]  # fmt: skip
    rows += [
        (
            one.name, one.state, f"{one.pages:,}", f"{one.bytes_stored / 1e6:,.1f}", f"{one.visits:,}",
            f"{one.visits_last_period:,}", f"{one.waiting}", f"{one.service_s * 1000:.3f}",
            f"{one.rtt_s * 1000:.3f}", f"{one.cpu_share:.0%}", f"{one.download_load_s * 1000:.3f}",
            f"{one.upload_load:.2f}",
        )
        for one in sorted(status.servers, key=lambda server: server.name)
    ]  # fmt: skip
    fullest = even([one.bytes_stored for one in status.servers])
    return (
        f"{table(rows, left=(0, 1))}\n  The fullest server stores {fullest:.3f} times the mean number of "
        "bytes."
    )


def _read(client: dws.Client, name: str) -> tuple[int, bytes]:
    """A page's size in bytes and digest, as they came, keeping a chunk at a time."""
    digest, size, chunk = blake3(), 0, memoryview(bytearray(CHUNK_BYTES))
    with client.open(name) as stream:
        while count := stream.readinto(chunk):
            digest.update(chunk[:count])
            size += count
    return size, bytes(digest.digest())


def _pages_below(directory: Path, prefix: str) -> dict[str, Path]:
    """Page name → file, of all regular files that can be read and named."""
    pages = {}
    for path in sorted(directory.rglob("*")):
        parts = path.relative_to(directory).parts
        if _SKIPPED_DIRECTORIES.intersection(parts[:-1]) or not _is_readable_file(path):
            continue
        name = f"{prefix}/{'/'.join(parts)}"
        if name_error(name) is None:
            pages[name] = path
    return pages


def _batches(pages: dict[str, Path], seed: int) -> Iterator[list[str]]:
    """Names in batches. Drawn at random, so that servers that get a batch get small and large pages alike."""
    names = in_order_of_popularity([*pages], seed)
    large = [name for name in names if pages[name].stat().st_size > CHUNK_BYTES]
    small = [name for name in names if name not in large]
    yield from grouped(small, _BATCH_PAGES)
    yield from ([name] for name in large)


def _is_readable_file(path: Path) -> bool:
    try:
        if not stat.S_ISREG(path.lstat().st_mode):
            return False
        with path.open("rb"):
            return True
    except OSError:
        return False


def _pace(size: int, took_s: float) -> str:
    return f"{size / 1e6:,.1f} MB in {took_s:.2f} s, {size / 1e6 / took_s:,.0f} MB/s"


def _live_copies(page: PageStat | None) -> int:
    return sum(holder.state == "alive" for holder in page.holders) if page else 0


def _keep_logs(logs: Path) -> None:
    if logs.is_dir():
        kept = Path(tempfile.mkdtemp(prefix="dws-demo-logs-"))
        shutil.copytree(logs, kept, dirs_exist_ok=True)
        print(f"The nodes' logs are kept in {kept}.", file=sys.stderr)
