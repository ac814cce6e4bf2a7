"""Processes of apps, summed for whoever shows or judges them."""

import pytest

from dws.doctor.rules.app_summary import summarize_apps
from dws.protocol.limits import RESPONSE_BOUNDS_S
from tests.support.app_processes import app


def test_summary_sums_the_processes_of_each_app() -> None:
    shop = [app(busy=1), app(busy=2, failed=3), app("dead", busy=9, served=50, response_s=0.3)]
    [blog, summed] = summarize_apps([*shop, app(name="blog", prefix="/blog/")])
    assert (blog.name, summed.name) == ("blog", "shop-1")
    assert (summed.live, summed.states) == (2, {"alive": 2, "dead": 1})
    assert (summed.busy, summed.room, summed.cpu_share) == (3, 32, 0.5), "of those that live"
    assert (summed.served, summed.failed) == (250, 3), "of all"
    assert summed.mean_s == pytest.approx(0.7 / 250)
    within_s = summed.within_s(0.99)
    assert within_s is not None and RESPONSE_BOUNDS_S[2] < within_s <= RESPONSE_BOUNDS_S[3]


def test_app_that_served_no_requests_has_no_response_times() -> None:
    [summed] = summarize_apps([app(served=0, response_s=0.0, response=[])])
    assert summed.mean_s is None and summed.within_s(0.99) is None


@pytest.mark.parametrize(
    ("states", "draining", "emptied"),
    [
        (["alive", "alive"], False, False),
        (["draining", "alive"], False, False),
        (["draining", "drained"], True, False),
        (["drained", "drained"], True, True),
        (["drained", "dead"], True, True),
        (["dead"], False, True),
    ],
)
def test_app_is_emptied_when_all_its_processes_are_drained_or_dead(
    states: list[str], draining: bool, emptied: bool
) -> None:
    [summed] = summarize_apps(app(state, draining=state.startswith("drain")) for state in states)
    assert (summed.draining, summed.is_emptied) == (draining, emptied)
