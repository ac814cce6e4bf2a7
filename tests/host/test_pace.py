"""Tests for the polling interval of an agent."""

from dws.host.pace import POLL_S, Pace
from dws.host.roster import Host, Roster


def roster_of(names: str, generation: int) -> Roster:
    hosts = tuple(Host(id=name, name=name, address=name) for name in names)
    return Roster(id="cluster", generation=generation, hosts=hosts)


def test_polls_are_quick_only_shortly_after_a_change_among_several_hosts() -> None:
    pace = Pace()
    for now, roster, is_quick in [
        (0, roster_of("a", 1), False),
        (1, roster_of("ab", 2), True),
        (6, roster_of("ab", 2), True),
        (8, roster_of("ab", 2), False),
        (9, roster_of("ab", 3), True),
    ]:
        pace.note(roster, now)
        assert (pace.pause_s(now) < POLL_S) == is_quick
    assert pace.pause_s(60) == POLL_S
