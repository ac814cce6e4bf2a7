"""The request counts in the Prometheus text format. Import this module late, because its library is large."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import accumulate

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from dws.web.base.metrics.request_counts import DURATION_BOUNDS_S, RequestCounts, Row


class _Families(Collector):
    def __init__(self, families: Iterable[Metric]) -> None:
        self._families = families

    def collect(self) -> Iterable[Metric]:
        return self._families


def render(families: Iterable[Metric]) -> bytes:
    return generate_latest(_Families(families))


def cumulative(bounds_s: Iterable[float], counts: Iterable[float]) -> list[tuple[str, float]]:
    """Convert per-bucket counts to the cumulative histogram buckets that Prometheus expects."""
    return list(zip([*map(str, bounds_s), "+Inf"], accumulate(counts), strict=True))


def request_metrics(counts: RequestCounts, api: str, gateway: str) -> Iterator[Metric]:
    """Yield the metrics of `s3` or `console`, summed over the workers of the process named `gateway`."""
    names = ["gateway", "operation"]
    requests = CounterMetricFamily(f"dws_{api}_requests", "Finished requests.", labels=[*names, "status"])
    text = "Time from a request's headers to the end of its response."
    durations = HistogramMetricFamily(f"dws_{api}_request_duration_seconds", text, labels=names)
    received = CounterMetricFamily(f"dws_{api}_received_bytes", "Bytes of request bodies.", labels=names)
    sent = CounterMetricFamily(f"dws_{api}_sent_bytes", "Bytes of response bodies.", labels=names)
    operations: defaultdict[str, list[Row]] = defaultdict(list)
    for row in counts.rows():
        if row.labels.api == api:
            operations[row.labels.operation].append(row)
    for operation, rows in sorted(operations.items()):
        labels = [gateway, operation]
        for status in sorted({row.labels.status for row in rows}):
            count = sum(sum(row.buckets) for row in rows if row.labels.status == status)
            requests.add_metric([*labels, str(status)], count)
        totals = (sum(column) for column in zip(*(row.buckets for row in rows), strict=True))
        durations.add_metric(labels, cumulative(DURATION_BOUNDS_S, totals), sum(row.total_s for row in rows))
        received.add_metric(labels, sum(row.received_bytes for row in rows))
        sent.add_metric(labels, sum(row.sent_bytes for row in rows))
    yield from (requests, durations, received, sent)
