"""The comparisons' arithmetic: medians, ratios, and that what speaks against a result is told with it."""

import pytest

from loadgen.bench.figures import (
    MET,
    MISSED,
    TOLD,
    UNKNOWN,
    Goal,
    Machine,
    Mean,
    Result,
    Series,
    conclude,
    exit_code,
    judge,
    notes,
    spread,
    typical,
)
from loadgen.bench.html import to_html
from loadgen.bench.text import to_text

GOAL = Goal("ours", "theirs", 0.8, "ours against theirs")


def series(key: str, *rates: float, bad: int = 0, problem: str = "") -> Series:
    return Series(key, f"the {key} server", "requests/s", list(rates), bad, problem)


def result(*measured: Series, foreign: tuple[float, ...] = ()) -> Result:
    machine = Machine(2, "a processor", "an OS", 0.1, 0.2, list(foreign))
    return Result(machine, 3, 5, {"theirs": "1.2"}, list(measured), [judge(GOAL, measured)])


def test_typical_rate_is_the_median_of_the_rounds() -> None:
    assert typical(series("ours", 100, 1, 104, 102, 98)) == 100
    assert typical(series("ours")) is None


def test_spread_is_the_range_divided_by_the_median() -> None:
    assert spread([80, 100, 120]) == pytest.approx(0.4)
    assert spread([7]) == spread([]) == spread([0, 0]) == 0


@pytest.mark.parametrize(("ours", "mark"), [(80, MET), (79, MISSED), (200, MET)])
def test_goal_is_met_at_or_above_its_target_ratio(ours: float, mark: str) -> None:
    found = judge(GOAL, [series("ours", ours), series("theirs", 100)])
    assert (found.ratio, found.mark, found.wanted) == (ours / 100, mark, 0.8)


@pytest.mark.parametrize(("ours", "mark"), [(80, MET), (81, MISSED)])
def test_at_most_goal_is_met_at_or_below_its_target_ratio(ours: float, mark: str) -> None:
    goal = Goal("ours", "theirs", 0.8, "less", at_most=True)
    assert judge(goal, [series("ours", ours), series("theirs", 100)]).mark == mark


def test_goal_without_a_peer_applies_to_the_absolute_value() -> None:
    found = judge(Goal("ours", "", 400, "bytes", at_most=True), [series("ours", 320, 330, 340)])
    assert (found.ratio, found.mark, found.low, found.high) == (330, MET, 320, 340)


def test_goal_without_a_target_only_reports_its_ratio() -> None:
    found = judge(Goal("ours", "theirs", None, "a share"), [series("ours", 10), series("theirs", 100)])
    assert (found.ratio, found.mark) == (0.1, TOLD)


def test_ratio_range_compares_measurements_of_the_same_round() -> None:
    found = judge(GOAL, [series("ours", 100, 50, 90), series("theirs", 100, 100, 30)])
    assert (found.ratio, found.low, found.high) == (0.9, 0.5, 3.0)


def test_ratio_has_no_range_if_the_round_counts_differ() -> None:
    found = judge(GOAL, [series("ours", 100, 50, 90), series("theirs", 100, 30)])
    assert found.ratio is not None and found.low == found.high == found.ratio


def test_missed_optional_goal_does_not_fail_the_benchmark() -> None:
    measured = [series("ours", 10), series("theirs", 100)]
    told = result(*measured)
    told.outcomes = [judge(Goal("ours", "theirs", 0.8, "an aim", aim=True), measured)]
    assert told.outcomes[0].mark == MISSED and exit_code(told) == 0


def test_goal_is_missed_if_any_request_failed() -> None:
    measured = [series("ours", 500, bad=1), series("theirs", 100)]
    assert judge(GOAL, measured).mark == MISSED
    assert "the ours server: 1 requests failed" in notes(result(*measured))


@pytest.mark.parametrize(
    "measured", [[], [series("ours", 1)], [series("ours"), series("theirs", 1)], [series("theirs", 1)]]
)
def test_missing_measurement_gives_an_unknown_outcome_and_exit_code_3(measured: list[Series]) -> None:
    assert judge(GOAL, measured).mark == UNKNOWN
    assert exit_code(result(*measured)) == 3


def test_exit_code_distinguishes_met_missed_incomplete_and_interrupted() -> None:
    good, bad = series("ours", 90), series("ours", 10)
    theirs = series("theirs", 100)
    assert exit_code(result(good, theirs)) == 0
    assert exit_code(result(bad, theirs)) == 1
    lacking = result(good, theirs)
    lacking.missing.append("weed (conda-forge package seaweedfs)")
    assert exit_code(lacking) == 3
    lacking.interrupted = True
    assert exit_code(lacking) == 130


def test_text_report_lists_missing_peers_interruption_and_foreign_load() -> None:
    theirs = series("theirs", problem="missing: theirs")
    told = result(series("ours", 90, 110), theirs, foreign=(0.1, 0.6, 0.5))
    told.interrupted = True
    told.missing.append("theirs")
    told.machine.busiest = ["cc1plus (17)"]
    text = " ".join(to_text(told).split())
    assert "the ours server 100 requests/s 20% 2" in text
    assert "missing: theirs" in text
    assert "interrupted after 5 complete rounds" in text
    assert "over 15% of the CPU before 2 of 3 rounds, peaking at 60%: cc1plus (17)" in text
    assert "not measured (target: 0.8 or more)" in text


BUSY = (0.9, 0.9, 0.0, 0.0)


def unbelievable(why: str) -> Result:
    told = result(series("ours", 200), series("theirs", 100), foreign=BUSY if why == "before" else ())
    told.machine.foreign_during = list(BUSY) if why == "during" else []
    told.interrupted, told.small = why == "interrupted", why == "small"
    return told


@pytest.mark.parametrize(("why", "code"), [("before", 4), ("during", 4), ("small", 4), ("interrupted", 130)])
def test_unreliable_ratio_is_withheld_from_reports(why: str, code: int) -> None:
    told = unbelievable(why)
    conclude(told, [GOAL])
    assert not told.believed and exit_code(told) == code
    assert [one.ratio for one in told.outcomes] == [None]
    for made in (to_text(told), to_html(told)):
        assert "withheld" in made and "2.00" not in made


@pytest.mark.parametrize("why", ["before", "during", "small", "interrupted"])
def test_unreliable_ratio_is_marked_when_shown_on_request(why: str) -> None:
    told = unbelievable(why)
    conclude(told, [GOAL], show_unbelieved=True)
    assert exit_code(told) in (4, 130)
    line = next(line for line in to_text(told).splitlines() if GOAL.title in line)
    assert "2.00" in line and "[unreliable]" in line


def test_single_busy_round_does_not_make_the_results_unreliable() -> None:
    told = result(series("ours", 90), series("theirs", 100), foreign=(0.0, 0.9, 0.01, 0.1, 0.0))
    assert not notes(told) and exit_code(told) == 0


def test_html_escapes_and_has_a_bar_for_each_ratio() -> None:
    told = result(series("ours", 90), series("theirs", 100))
    told.versions["theirs"] = "<1>"
    conclude(told, [GOAL])
    made = to_html(told)
    assert "&lt;1&gt;" in made and "<1>" not in made
    assert "0.90 · ✓ 0.8" in made
    assert "<b>✓</b>ours against theirs" in made, "the verdict has its sign once"


JOBS = [Goal(job, "theirs", 1.2, f"job {job}", at_most=True) for job in "ab"]
MEAN = Mean("jobs", JOBS, 0.6, 1.2)


def test_mean_reports_the_geometric_mean_and_the_worst_job() -> None:
    told = result(series("a", 12.5), series("b", 200), series("theirs", 100))
    conclude(told, JOBS, [MEAN])
    assert [(one.title, one.ratio, one.mark) for one in told.outcomes[2:]] == [
        ("2 jobs: geometric mean", pytest.approx(0.5), MET),
        ("2 jobs: worst (job b)", 2, MISSED),
    ]


def test_mean_is_unknown_if_a_job_failed_and_absent_if_a_job_was_not_chosen() -> None:
    told = result(series("a", 10), series("b"), series("theirs", 100))
    conclude(told, JOBS, [MEAN])
    assert [one.mark for one in told.outcomes] == [MET, UNKNOWN, UNKNOWN]
    conclude(told, JOBS[:1], [MEAN])
    assert [one.title for one in told.outcomes] == ["job a"]
