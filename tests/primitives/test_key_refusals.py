"""The counts of refused keys are recent and bounded."""

from dws.primitives.key_refusals import COUNTS_MAX, GROUP, RECENT_S, KeyRefusals, Reason, refusals_in


def test_refusal_count_expires_only_after_refusals_stop() -> None:
    now = 0.0
    refusals = KeyRefusals(lambda: now)
    refusals.add(Reason.FOREIGN)
    for _ in range(3):
        now += RECENT_S / 2
        refusals.add(Reason.UNKNOWN, "192.0.2.1")
    counters = {f"{GROUP} {name}": count for name, count in refusals.items()} | {"other": 1}
    assert list(refusals_in(counters)) == [(Reason.UNKNOWN, "192.0.2.1", 3)]
    now += RECENT_S
    refusals.add(Reason.UNKNOWN, "192.0.2.1")
    assert list(refusals.values()) == [1]


def test_oldest_refusal_count_is_evicted_at_the_limit() -> None:
    refusals = KeyRefusals(lambda: 0.0)
    for number in range(COUNTS_MAX + 1):
        refusals.add(Reason.UNKNOWN, f"192.0.2.{number}")
    assert len(refusals) == COUNTS_MAX
    assert "unknown key from 192.0.2.0" not in refusals
