"""What the drill `region` judges by: its own count of copies, and whose requests may fail."""

import pytest

from dws.errors import NotFound, TimedOut
from loadgen.drill.region_faults import Census, as_held
from loadgen.drill.report import Round, round_text
from loadgen.drill.workload import READ, Shape, Workload


@pytest.mark.parametrize(
    ("regions", "counted"),
    [
        ("", Census(1, 0, 0, 0, missing=0, too_near=0)),
        ("n", Census(0, 1, 0, 0, missing=1, too_near=0)),
        ("ns", Census(0, 0, 1, 0, missing=0, too_near=0)),
        ("nn", Census(0, 0, 1, 0, missing=0, too_near=1)),
        ("nnss", Census(0, 0, 0, 1, missing=0, too_near=0)),
    ],
)
def test_a_page_is_counted_by_the_regions_of_its_copies(regions: str, counted: Census) -> None:
    assert as_held([list(regions)], 2) == counted


@pytest.mark.parametrize("figure", Census._fields)
def test_census_comparison_detects_a_difference_of_one_page(figure: str) -> None:
    held = Census(5, 5, 5, 5, 5, 5)
    more, fewer = held._replace(**{figure: 6}), held._replace(**{figure: 4})
    assert held.is_between(held, held) and held.is_between(more, fewer)
    assert not held.is_between(more, more) and not held.is_between(fewer, fewer)


@pytest.mark.parametrize(("cut_off", "excused", "failed"), [("", 1, 1), ("elsewhere", 0, 2)])
def test_failures_are_excused_only_while_the_client_is_partitioned(
    cut_off: str, excused: int, failed: int
) -> None:
    def fail() -> None:
        raise TimedOut("nobody answers")

    load = Workload("tcp://127.0.0.1:1", Shape(), seed=1)
    with load.excusing(cut_off):
        load.look(READ, fail, NotFound)
    load.look(READ, fail, NotFound)
    assert (load.excused.failed[READ], load.tally.failed[READ]) == (excused, failed)


@pytest.mark.parametrize(("far", "text"), [(1, "goal reached: 1 of 100"), (2, "goal NOT reached: 2 of 100")])
def test_cross_region_reads_are_reported_against_their_goal(far: int, text: str) -> None:
    assert text in round_text(Round(1, near_reads=100 - far, far_reads=far))
