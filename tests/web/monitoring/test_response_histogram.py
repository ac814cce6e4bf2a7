"""How long servers took to answer: from who counts it to a histogram that rates can be taken of."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from dws.protocol.messages import ClusterStatus, NodeStatsAre
from dws.web.monitoring.counters import GatewayStats, VisitCounter
from dws.web.monitoring.prometheus import exposition
from dws.web.monitoring.snapshot import StatsSnapshot
from dws.webserver.load_stats import LoadStats

NAME = "dws_server_response_seconds"
STATUS = ClusterStatus(b"c" * 16, 3, 1, "least-load", 2, 0, 0, [0, 0, 0, 0], 0, 0, 5.0, 0, [], {})


def samples(stats: NodeStatsAre) -> dict[str, float]:
    """Of the histogram, by what follows its name; buckets by their bound."""
    text = exposition(StatsSnapshot(0.0, STATUS, [stats], [], []), "gateway", GatewayStats()).decode()
    [family] = [each for each in text_string_to_metric_families(text) if each.name == NAME]
    assert family.type == "histogram"
    return {each.labels.get("le") or each.name.removeprefix(NAME): each.value for each in family.samples}


def test_histogram_covers_the_web_server_and_its_http_endpoint() -> None:
    book, tally = LoadStats(30.0, 0.0), VisitCounter(b"e" * 16)
    book.round(3, 3, 0.002)
    for seconds in (0.5, 20.0):
        tally.took(seconds)
    for _ in range(2):
        report = tally.report()
        book.report(report)
        tally.counted(report)
    told = samples(NodeStatsAre("web-1", 30.0, 1.0, {"response s": book.response_s}, [], [], book.response))
    assert (told["0.001"], told["0.0025"], told["0.5"], told["10.0"]) == (0, 3, 4, 4)
    assert (told["+Inf"], told["_count"]) == (5, 5)
    assert told["_sum"] == pytest.approx(3 * 0.002 + 20.5)
