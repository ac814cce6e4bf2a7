"""What is concluded: outages, fairness, what nodes used, and whether the generator was the limit."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from loadgen.histogram import Histogram
from loadgen.measured import ClientResult, Failure, Interval, Machine, NodeSample, NodeUse, Tally
from loadgen.plan import Plan
from loadgen.reports.analysis import even, jain, summarise, use_of
from loadgen.reports.record import Baseline, Limit
from loadgen.reports.report import Report
from loadgen.reports.text import limit_marks, to_text
from loadgen.timeline import Outage, Slice, coarser, outages, timeline
from tests.loadgen.builders import histogram_of


def interval(at_s: float, width_s: float = 1.0, requests: int = 0, failed: int = 0) -> Interval:
    latency = histogram_of([0.01] * requests).to_plain()
    return Interval(at_s, width_s, requests, failed, requests, requests, latency)


def client(
    number: int = 0, cpu_s: float = 1.0, late: Histogram | None = None, took_s: float = 0.01
) -> ClientResult:
    tally = Tally(1000, 1000, 1000, [], histogram_of([took_s] * 1000).to_plain())
    return ClientResult(number, 10.0, cpu_s, {"download": tally}, {}, late.to_plain() if late else None)


def limit(*clients: ClientResult, rate: float | None = None, **fields: object) -> Limit:
    plan = Plan(clients=len(clients), threads=4, rate=rate)
    report = Report("2030-01-01", "t", plan, 1, [], False, list(clients), **fields)  # type: ignore[arg-type]
    found = summarise(report).limit
    assert found is not None
    return found


# -- over time ------------------------------------------------------------------------------


def test_timeline_sums_all_clients_at_the_widest_slice_width() -> None:
    one = ClientResult(0, 4.0, 0, {}, {}, None, [interval(float(at), 1.0, 2) for at in range(4)])
    two = ClientResult(1, 4.0, 0, {}, {}, None, [interval(0.0, 2.0, 5, 1)])
    found = timeline([one, two])
    assert [(part.at_s, part.width_s, part.requests, part.failed) for part in found] == [
        (0.0, 2.0, 9, 1), (2.0, 2.0, 4, 0),
    ]  # fmt: skip
    assert found[0].percentile(50) == pytest.approx(0.01, rel=0.02)


def test_slices_without_requests_have_no_percentile_and_gaps_are_filled() -> None:
    found = timeline([ClientResult(0, 3.0, 0, {}, {}, None, [interval(2.0, 1.0, 1)])])
    assert [part.requests for part in found] == [0, 0, 1]
    assert found[0].percentile(50) is None
    assert timeline([ClientResult(0, 3.0, 0, {}, {})]) == []


def test_timeline_refuses_intervals_with_out_of_range_values() -> None:
    bad_bucket = interval(0.0, requests=1)
    bad_bucket.latency.buckets = [(10**9, 1)]
    for wrong, message in ((interval(1e12, 0.001), "the timeline needs"), (bad_bucket, "bucket")):
        with pytest.raises(ValueError, match=message):
            timeline([ClientResult(0, 1.0, 0, {}, {}, None, [wrong])])


@given(st.lists(st.integers(0, 5), max_size=40), st.integers(1, 10))
def test_coarsening_slices_preserves_request_and_latency_counts(requests: list[int], most: int) -> None:
    fine = [
        Slice(float(at), 1.0, count, pages=count, buckets={5: count}) for at, count in enumerate(requests)
    ]
    rough = coarser(fine, most)
    assert len(rough) <= max(most, 0) or not fine
    assert sum(one.requests for one in rough) == sum(requests)
    assert sum(one.buckets.get(5, 0) for one in rough) == sum(requests)


def slices(*parts: tuple[int, int]) -> list[Slice]:
    return [Slice(at * 0.5, 0.5, requests, failed) for at, (requests, failed) in enumerate(parts)]


OK, BAD, STILL = (5, 0), (0, 1), (0, 0)


@pytest.mark.parametrize(
    ("parts", "median_s", "rate", "found"),
    [
        ([OK, OK], 0.01, None, []),
        ([OK, BAD, OK], 0.01, None, [Outage(0.5, 0.5)]),
        ([OK, STILL, BAD, STILL, OK, BAD], 0.01, None, [Outage(0.5, 1.5), Outage(2.5, 0.5)]),
        ([OK, STILL, OK], 0.01, None, []),  # half a second of silence proves nothing
        ([OK, STILL, STILL, OK], 0.01, None, [Outage(0.5, 1.0)]),
        ([OK, STILL, STILL, OK], 0.5, None, []),  # where a request takes half a second, silence is usual
        ([OK, STILL, STILL, OK], 0.01, 5.0, []),  # and where hardly any start
        ([OK, STILL, STILL, OK], 0.01, 100.0, [Outage(0.5, 1.0)]),
        ([BAD, BAD], 0.0, None, [Outage(0.0, 1.0)]),
        ([], 0.0, None, []),
    ],
)
def test_outages_are_detected_from_failures_and_unusual_silence(
    parts: list[tuple[int, int]], median_s: float, rate: float | None, found: list[Outage]
) -> None:
    assert outages(slices(*parts), len(parts) * 0.5, median_s, rate) == found


def test_outage_is_clipped_to_the_end_of_the_run() -> None:
    assert outages(slices(OK, BAD), 0.7, 0.01, None) == [Outage(0.5, pytest.approx(0.2))]


def test_availability_reports_the_success_rate_and_the_downtime() -> None:
    parts = [interval(0.0, 1.0, 9), interval(1.0, 1.0, 0, 1)]
    tally = Tally(9, 9, 9, [Failure("TimedOut", 1, 1.5, "no")], histogram_of([0.01] * 9).to_plain())
    one = ClientResult(0, 2.0, 0.1, {"download": tally}, {}, None, parts)
    report = Report("2030-01-01", "t", Plan(clients=1), 1, [], False, [one])
    found = summarise(report).availability
    assert found is not None
    assert (found.share, found.without_service_s) == (0.9, 1.0)
    assert "Downtime of 1.0 s in total: 1.0 s at 1.0 s" in to_text(report)


# -- balance and nodes ------------------------------------------------------------------------


@given(st.lists(st.integers(0, 10**9), min_size=1, max_size=20))
def test_jains_index_stays_in_range_and_is_1_for_equal_counts(counts: list[int]) -> None:
    found = jain(counts)
    if not any(counts):
        assert found is None
    else:
        assert found is not None and 1 / len(counts) - 1e-9 <= found <= 1 + 1e-9
        if even(counts) == 1:
            assert found == pytest.approx(1)


def test_jains_index_is_minimal_if_one_server_serves_everything() -> None:
    assert jain([7, 0, 0, 0]) == 0.25
    assert jain([]) is None


def test_node_usage_reports_average_rates_and_peak_memory() -> None:
    samples = [NodeSample(at, at / 2, 100 - at, at * 10, at * 20, at * 30, at * 40) for at in range(5)]
    use = use_of(samples)
    assert use is not None
    assert (use.seconds, use.cpu_share, use.rss_bytes) == (4, 0.5, 100)
    assert (use.read_per_s, use.written_per_s, use.sent_per_s, use.received_per_s) == (10, 20, 30, 40)
    high = [NodeSample(float(at), 0, rss, 0, 0, 0, 0) for at, rss in enumerate((5, 9, 7))]
    assert (found := use_of(high)) and found.rss_bytes == 9
    assert use_of(samples[:1]) is None
    assert use_of([samples[0], samples[0]]) is None


def test_report_shows_when_and_why_a_node_died() -> None:
    node = NodeUse("web-2", "webserver", 9, [], [], 3.25, "killed by signal 9")
    report = Report("2030-01-01", "t", Plan(clients=1), 1, [], False, [client()], nodes=[node])
    assert "✗ web-2 (webserver) died 3.2 s after the start: killed by signal 9." in to_text(report)


def test_speed_up_uses_the_page_rate_and_falls_back_to_the_request_rate() -> None:
    report = Report("2030-01-01", "t", Plan(clients=1), 1, [], False, [client()])
    report.baseline = Baseline("before", 50.0, 25.0, 1.0)
    assert summarise(report).speed_up == 4.0
    report.baseline = Baseline("before", 50.0, 0.0, 1.0)
    assert summarise(report).speed_up == 2.0
    report.baseline = Baseline("before", 0.0, 0.0, 0.0)
    assert summarise(report).speed_up is None


# -- self-doubt -------------------------------------------------------------------------------


def test_run_shows_capacity_if_the_generator_has_spare_cpu() -> None:
    found = limit(client(0, 3.0), client(1, 5.0))
    assert found.is_capacity
    assert "busiest process used 50% of a core" in found.because[0]


def test_saturated_client_process_makes_the_generator_the_bottleneck() -> None:
    found = limit(client(0, 9.5), client(1, 5.0))
    assert (found.by, found.is_capacity) == ("generator", False)
    assert "1 of 2 client processes used up to 0.95 of a core" in found.because[0]
    assert "does not show the cluster's capacity" in limit_marks(found)[0][1]


@pytest.mark.parametrize(("late_s", "by"), [(0.001, "rate"), (0.02, "generator")])
def test_late_sends_make_a_busy_generator_the_bottleneck(late_s: float, by: str) -> None:
    late = histogram_of([0.0001] * 97 + [late_s] * 3)
    assert limit(client(cpu_s=6.0, late=late), rate=100.0).by == by


def test_late_sends_of_an_idle_generator_are_attributed_to_threads() -> None:
    found = limit(client(cpu_s=1.0, late=histogram_of([0.0001] * 97 + [0.02] * 3)), rate=100.0)
    assert (found.by, found.is_capacity) == ("threads", False)
    assert "3.0% of requests" in found.because[0] and "mostly idle" in found.because[0]


def test_run_does_not_show_capacity_if_too_short_or_a_node_died() -> None:
    died = limit(client(), nodes=[NodeUse("web-2", "webserver", 9, [], [], 3.0)])
    assert (died.by, died.because) == ("nodes", ["Some nodes were down for part of the run: web-2."])
    assert limit_marks(died)[0] == ("warn", "This run does not show the capacity of the whole cluster.")
    short = client(cpu_s=0.1)
    short.elapsed_s = 0.4
    assert limit(short).by == "short"


def test_capacity_verdict_notes_that_nodes_were_not_measured() -> None:
    assert "not measured" in limit(client()).because[-1]
    seen = limit(client(), nodes=[NodeUse("web-2", "webserver", 9, [], [])])
    assert "not measured" not in " ".join(seen.because)


def test_one_percent_of_late_sends_is_tolerated() -> None:
    assert limit(client(late=histogram_of([0.0001] * 99 + [1.0])), rate=100.0).by == "rate"


def test_thread_count_is_the_bottleneck_if_all_threads_are_waiting() -> None:
    found = limit(client(late=histogram_of([0.02] * 100), took_s=0.0395), rate=100.0)
    assert found.by == "threads"
    assert "more threads" in found.because[0]


def test_saturated_machine_shared_with_the_cluster_is_the_bottleneck() -> None:
    here = Machine(2, 2**30, "", "", "", "", 0.0)
    samples = [NodeSample(float(at), at * 1.2, 1, 0, 0, 0, 0) for at in range(3)]
    local, remote = NodeUse("w", "webserver", 5, [], samples), NodeUse("w", "webserver", 0, [], samples)
    assert limit(client(cpu_s=7.0), machine=here, nodes=[local]).by == "machine"
    assert limit(client(cpu_s=7.0), machine=here, nodes=[remote]).by == "cluster"
    assert limit(client(cpu_s=5.0), machine=here, nodes=[local]).by == "cluster"


def test_machine_saturated_by_other_processes_is_the_bottleneck() -> None:
    here = Machine(2, 2**30, "", "", "", "", 0.0)
    found = limit(client(cpu_s=7.0), machine=here, machine_cpu_share=0.97)
    assert found.by == "machine"
    assert "97% busy" in found.because[0] and "other processes used the rest" in found.because[0]
    assert limit(client(cpu_s=7.0), machine=here, machine_cpu_share=0.8).is_capacity


def test_run_without_successful_requests_does_not_show_capacity() -> None:
    assert limit(ClientResult(0, 1.0, 0.9, {}, {})).by == "nothing"
