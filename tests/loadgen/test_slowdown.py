"""The demo's checks of the experiment with a slowed web server."""

from collections import Counter

import pytest

from loadgen.slowdown import INTERVAL_S, Schedule, Slowdown, slowdown_checks


@pytest.mark.parametrize(("later_reads", "target"), [(1, "under 10%"), (0, "0.75 times its earlier share")])
def test_missed_check_names_its_target(later_reads, target):
    schedule = Schedule()
    times = (number * INTERVAL_S for number in range(round(schedule.end_s / INTERVAL_S)))
    reads = [Counter(a=1 if at < schedule.slowed_s else later_reads, b=3) for at in times]
    check = slowdown_checks(Slowdown(schedule, ["a", "b"], "a", {"browsers": reads}, []))[-1]
    assert not check.passed and target in check.text and check.text.count("target") == 1
