"""When a new version has proven to work, and when it has failed."""

import pytest

from dws.cli.upgrade.trial import STEADY_S, TIMEOUT_S, Problem, Trial, Verdict

STARTING = Problem("balancer one: it is starting")
MIGRATING = STARTING._replace(is_progressing=True)
NO_DISK = Problem("webserver one-disk2: its disk is missing")


@pytest.mark.parametrize(
    ("observations", "verdict"),
    [
        ({0: [STARTING], 3: [], 3 + STEADY_S: []}, Verdict.WORKS),
        ({0: [], 1: [STARTING], 2: [], STEADY_S + 1: []}, Verdict.UNDECIDED),
        ({0: [STARTING], TIMEOUT_S - 1: [STARTING], TIMEOUT_S: [STARTING]}, Verdict.FAILS),
        ({0: [STARTING._replace(exits=1)], 1: [STARTING._replace(exits=2)]}, Verdict.FAILS),
        ({0: [MIGRATING], 5 * TIMEOUT_S: [MIGRATING], 6 * TIMEOUT_S - 1: [STARTING]}, Verdict.UNDECIDED),
        ({100: [MIGRATING], 100 + TIMEOUT_S: [STARTING]}, Verdict.FAILS),
        ({0: [NO_DISK], STEADY_S: [Problem("webserver one-disk2: it has stopped", 9)]}, Verdict.WORKS),
        ({0: [NO_DISK], STEADY_S: [NO_DISK, STARTING]}, Verdict.UNDECIDED),
    ],
)
def test_verdict_follows_from_the_new_problems(observations: dict, verdict: Verdict) -> None:
    trial = Trial([NO_DISK], 0.0)
    *earlier, last = (trial.observe(problems, now) for now, problems in observations.items())
    assert set(earlier) == {Verdict.UNDECIDED} and last is verdict
