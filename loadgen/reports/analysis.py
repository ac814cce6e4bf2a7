"""What is concluded from what was measured: the summary of a report.

What lives here: rates, percentiles, availability, balance, what nodes used. What must not: measuring, files,
output; whether the generator was the limit (doubt). Rates are of what succeeded; a failed request is counted
as failed and nowhere else.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from math import floor, log10
from statistics import fmean
from typing import Final

from msgspec import Struct

from loadgen import histogram
from loadgen.counting import OTHER_URLS, most_frequent
from loadgen.histogram import Histogram
from loadgen.measured import (
    ClientResult,
    Drops,
    Failure,
    NodeSample,
    NodeUse,
    UrlResult,
    merge_drops,
    merge_failures,
)
from loadgen.reports.doubt import limit_of
from loadgen.reports.record import Limit, RunRecord
from loadgen.timeline import Outage, outages, timeline

PERCENTILES: Final = (50.0, 90.0, 95.0, 99.0, 99.9, 99.99)

#: An estimate of what stalls hide that is so many times the measured p99 is told.
TOLD_TIMES: Final = 2.0


class UrlFigures(Struct):
    """The figures of one URL. `requests`, `bytes` and the response times cover successful requests."""

    url: str
    requests: int
    failed: int
    bytes: int
    requests_per_s: float
    p50_s: float
    p95_s: float
    p99_s: float
    max_s: float
    failures: list[Failure]
    drops: Drops


def url_figures(clients: Sequence[ClientResult], elapsed_s: float) -> list[UrlFigures]:
    """Return a row for each URL that was requested. The rows add up to the totals of the report."""
    if not any(client.urls for client in clients):
        return []
    results = [result for client in clients for result in _results_of(client)]
    totals: Counter[str] = Counter()
    for result in results:
        if result.url != OTHER_URLS:
            totals[result.url] += result.tally.requests + sum(one.count for one in result.tally.failures)
    # Merged reports may come from different files, so the bound must be applied again.
    groups: dict[str, list[UrlResult]] = {url: [] for url in [*most_frequent(totals), OTHER_URLS]}
    for result in results:
        groups.get(result.url, groups[OTHER_URLS]).append(result)
    rows = [_figures(url, group, elapsed_s) for url, group in groups.items()]
    return [row for row in rows if row.requests or row.failed]


def _results_of(client: ClientResult) -> list[UrlResult]:
    """Return a client's results per URL. If it has none, all its requests belong to the other URLs."""
    return client.urls or [
        UrlResult(OTHER_URLS, tally, client.drops if index == 0 else None)
        for index, tally in enumerate(client.tallies.values())
    ]


def _figures(url: str, results: Sequence[UrlResult], elapsed_s: float) -> UrlFigures:
    tallies = [result.tally for result in results]
    times = histogram.merged(histogram.from_plain(tally.latency) for tally in tallies if tally.requests)
    failures = merge_failures(failure for tally in tallies for failure in tally.failures)
    requests = sum(tally.requests for tally in tallies)
    return UrlFigures(
        url=url,
        requests=requests,
        failed=sum(failure.count for failure in failures),
        bytes=sum(tally.bytes for tally in tallies),
        requests_per_s=requests / elapsed_s if elapsed_s > 0 else 0.0,
        p50_s=times.percentile(50),
        p95_s=times.percentile(95),
        p99_s=times.percentile(99),
        max_s=times.most_s,
        failures=failures,
        drops=merge_drops(result.drops for result in results) or Drops(),
    )


class Rates(Struct):
    """`client` None: all together."""

    client: int | None
    requests: int
    pages: int
    bytes: int
    failed: int
    elapsed_s: float
    cpu_share: float
    requests_per_s: float
    pages_per_s: float
    bytes_per_s: float


class Latency(Struct):
    """Response times of one kind of request, in seconds. `percentiles` by name: p50, p99.9."""

    kind: str
    count: int
    mean_s: float
    percentiles: dict[str, float]
    max_s: float


class ServerShare(Struct):
    server: str
    pages: int
    share: float
    over_mean: float


class Availability(Struct):
    """`share`: of all requests, those that succeeded; None if there were none. Outages: to a slice."""

    share: float | None
    without_service_s: float
    outages: list[Outage]


class Use(Struct):
    """What a node used over `seconds`. `cpu_share`: 1 is a whole core. `rss_bytes`: at its most."""

    seconds: float
    cpu_share: float
    rss_bytes: int
    read_per_s: float
    written_per_s: float
    sent_per_s: float
    received_per_s: float


class NodeFigures(Struct):
    name: str
    role: str
    idle: Use | None
    loaded: Use | None
    died_at_s: float | None = None
    note: str = ""


class Summary(Struct):
    clients: list[Rates]
    together: Rates
    latencies: list[Latency]
    failures: list[Failure]
    servers: list[ServerShare]
    spread: float | None
    """The most that a server delivered, over the mean of all; None if none delivered."""
    late: Latency | None
    skipped: int
    fairness: float | None = None
    """Jain's index of what servers delivered: 1 is even, 1/n is all from one of n."""
    availability: Availability | None = None
    turnaround_s: float = 0.0
    """The whole job of all clients, from their threads' start to the end of the last."""
    nodes: list[NodeFigures] = []
    speed_up: float | None = None
    """Against the report's baseline: pages a second over its, or requests where there are no pages."""
    limit: Limit | None = None
    drops: Drops | None = None
    urls: list[UrlFigures] = []


def summarise(report: RunRecord) -> Summary:
    """ValueError if the report holds what no run measures."""
    tallies = [tally for client in report.clients for tally in client.tallies.values()]
    shares = server_shares(report.servers, [client.served for client in report.clients])
    late = [histogram.from_plain(client.late) for client in report.clients if client.late]
    together = _rates(report.clients, None)
    nodes = [node_figures(node) for node in report.nodes]
    here = [figures.loaded for node, figures in zip(report.nodes, nodes, strict=True) if node.pid]
    return Summary(
        clients=[_rates([client], client.client) for client in report.clients],
        together=together,
        latencies=_latencies(report.clients),
        failures=merge_failures(failure for tally in tallies for failure in tally.failures),
        servers=shares,
        spread=max((one.over_mean for one in shares), default=None) if any(s.pages for s in shares) else None,
        late=_latency("late", histogram.merged(late)) if late else None,
        skipped=sum(tally.skipped for tally in tallies),
        fairness=jain([one.pages for one in shares]),
        availability=_availability(report, together),
        turnaround_s=max((client.turnaround_s for client in report.clients), default=0.0),
        nodes=nodes,
        speed_up=_speed_up(report, together),
        limit=limit_of(report, sum(use.cpu_share for use in here if use)),
        drops=merge_drops(client.drops for client in report.clients),
        urls=url_figures(report.clients, together.elapsed_s),
    )


# -- rates and times ------------------------------------------------------------------------


def _rates(clients: Sequence[ClientResult], number: int | None) -> Rates:
    tallies = [tally for client in clients for tally in client.tallies.values()]
    elapsed_s = max((client.elapsed_s for client in clients), default=0.0)
    requests = sum(tally.requests for tally in tallies)
    pages = sum(tally.pages for tally in tallies)
    size = sum(tally.bytes for tally in tallies)
    failed = sum(failure.count for tally in tallies for failure in tally.failures)
    per_s = 1 / elapsed_s if elapsed_s > 0 else 0.0
    cpu_s = sum(client.cpu_s for client in clients)
    return Rates(
        number, requests, pages, size, failed, elapsed_s, cpu_s * per_s,
        requests * per_s, pages * per_s, size * per_s,
    )  # fmt: skip


def response_times(clients: Iterable[ClientResult], kind: str | None = None) -> Histogram:
    """Of one kind of request, or of all, over all clients."""
    return histogram.merged(
        histogram.from_plain(tally.latency)
        for client in clients
        for name, tally in client.tallies.items()
        if kind in (None, name)
    )


def _latencies(clients: Sequence[ClientResult]) -> list[Latency]:
    found = sorted({kind for client in clients for kind in client.tallies})
    return [_latency(kind, response_times(clients, kind)) for kind in found]


def _latency(kind: str, times: Histogram) -> Latency:
    percentiles = {f"p{percent:g}": times.percentile(percent) for percent in PERCENTILES}
    return Latency(kind, times.count, times.mean_s(), percentiles, times.most_s)


def _speed_up(report: RunRecord, together: Rates) -> float | None:
    base = report.baseline
    if base is None:
        return None
    mine, its = together.pages_per_s, base.pages_per_s
    if not (mine and its):
        mine, its = together.requests_per_s, base.requests_per_s
    return mine / its if its > 0 else None


def _availability(report: RunRecord, together: Rates) -> Availability:
    total = together.requests + together.failed
    median_s = response_times(report.clients).percentile(50)
    slices = timeline(report.clients)
    found = outages(slices, together.elapsed_s, median_s, report.plan.rate, is_paced=report.is_paced)
    share = together.requests / total if total else None
    return Availability(share, sum(one.for_s for one in found), found)


# -- balance ----------------------------------------------------------------------------------


def server_shares(servers: Sequence[str], served: Iterable[dict[str, int]]) -> list[ServerShare]:
    """Each server's pages against the mean over all that were there, those that served none too."""
    pages: Counter[str] = Counter(dict.fromkeys(servers, 0))
    for one in served:
        pages.update(one)
    total = sum(pages.values())
    mean = total / len(pages) if pages else 0.0
    return [
        ServerShare(server, count, count / total if total else 0.0, count / mean if mean else 0.0)
        for server, count in sorted(pages.items())
    ]


def jain(counts: Sequence[int]) -> float | None:
    """Jain's fairness index, (Σx)² / (n Σx²); None if there is nothing to share."""
    squares = sum(count * count for count in counts)
    return sum(counts) ** 2 / (len(counts) * squares) if squares else None


def even(counts: Sequence[int]) -> float:
    """The greatest over the mean; 1 is perfectly even, and so is nothing at all."""
    return max(counts) / fmean(counts) if any(counts) else 1.0


# -- nodes ------------------------------------------------------------------------------------


def node_figures(node: NodeUse) -> NodeFigures:
    return NodeFigures(
        node.name, node.role, use_of(node.idle), use_of(node.loaded), node.died_at_s, node.note
    )  # fmt: skip


def use_of(samples: Sequence[NodeSample]) -> Use | None:
    """What was used between the first sample and the last; None if there are not two."""
    if len(samples) < 2 or not (seconds := samples[-1].at_s - samples[0].at_s) > 0:
        return None
    first, last = samples[0], samples[-1]

    def rate(begin: float, end: float) -> float:
        return max(0.0, end - begin) / seconds

    return Use(
        seconds=seconds,
        cpu_share=rate(first.cpu_s, last.cpu_s),
        rss_bytes=max(one.rss_bytes for one in samples),
        read_per_s=rate(first.read_bytes, last.read_bytes),
        written_per_s=rate(first.written_bytes, last.written_bytes),
        sent_per_s=rate(first.sent_bytes, last.sent_bytes),
        received_per_s=rate(first.received_bytes, last.received_bytes),
    )


class Hidden(Struct):
    """`at_once`: requests under way at once, which are all that a stall counts for. `rate`: of an open load
    that leaves the service room. If all of them waited for `stall_s`, p99 of such a load is about `p99_s`."""

    at_once: int
    rate: float
    stall_s: float = 0.0
    p99_s: float = 0.0


def hidden(report: RunRecord) -> Hidden | None:
    """What closed load hides: while a service stalls nothing is asked of it, so few requests show the stall.

    None for open load, where users wait on purpose, and where nothing was answered.
    """
    times = response_times(report.clients)
    elapsed_s = max((client.elapsed_s for client in report.clients), default=0.0)
    if report.plan.is_open or report.is_paced or not times.count or not elapsed_s:
        return None
    at_once = report.plan.threads * report.plan.window * len(report.clients)
    half = times.count / elapsed_s / 2
    digit = 10 ** floor(log10(half))
    found = Hidden(at_once, max(1.0, floor(half / digit) * digit))
    if times.count > at_once:
        # In a stall all under way take about as long as the stall: it is as long as the least of them.
        stall_s = times.percentile(100 * (times.count - at_once + 1) / times.count)
        # A request during the stall waits for the rest of it, and 1 % of the time is the last percent's.
        p99_s = stall_s - elapsed_s / 100
        if p99_s > TOLD_TIMES * times.percentile(99):
            found.stall_s, found.p99_s = stall_s, p99_s
    return found
