"""What a closed load hides is said, with what an open one would have shown."""

from loadgen.measured import ClientResult, Tally
from loadgen.plan import Plan
from loadgen.reports.analysis import hidden
from loadgen.reports.report import Report
from loadgen.reports.text import to_text
from tests.loadgen.builders import histogram_of


def report(times_s: list[float], rate: float | None = None) -> Report:
    """Of 10 s on 8 connections."""
    tally = Tally(len(times_s), 0, 0, [], histogram_of(times_s).to_plain())
    plan = Plan(count=None, duration_s=10.0, clients=1, threads=8, rate=rate)
    clients = [ClientResult(0, 10.0, 1.0, {"download": tally}, {})]
    return Report("2030-01-01", "test", plan, 0, [], False, clients, http="http://h/", target="server")


def test_stall_of_all_threads_is_reported_with_a_corrected_p99() -> None:
    stalled = report([0.001] * 50_000 + [1.0] * 8)
    found = hidden(stalled)
    assert found is not None
    assert (found.at_once, found.rate) == (8, 2000.0)
    assert abs(found.p99_s - 0.9) < 0.02
    assert "This closed-loop test hides a stall: 8 requests took" in to_text(stalled)


def test_slow_requests_in_only_some_threads_are_not_a_stall() -> None:
    found = hidden(report([0.001] * 50_000 + [1.0] * 7))
    assert found is not None
    assert found.p99_s == 0
    assert "Use --rate 2000 to measure their full effect." in to_text(report([0.001] * 50_000))


def test_open_loop_or_empty_run_has_no_hidden_stall() -> None:
    assert hidden(report([0.001] * 100 + [1.0] * 8, rate=50.0)) is None
    assert hidden(report([])) is None


def test_plain_http_report_contains_no_cluster_terms() -> None:
    said = to_text(report([0.001] * 100)).lower()
    assert [word for word in ("page", "cluster", "gateway", "balancer", "node") if word in said] == []
