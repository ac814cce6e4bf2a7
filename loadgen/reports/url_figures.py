"""The figures for each URL of a `--requests` file, summed over all clients."""

from collections import Counter
from collections.abc import Sequence

from msgspec import Struct

from loadgen import histogram
from loadgen.measured import ClientResult, Drops, Failure, UrlResult, merge_drops, merge_failures
from loadgen.url_counts import OTHER_URLS, most_frequent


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
