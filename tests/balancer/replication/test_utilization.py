"""How much is to go from where to where: plans on sums alone."""

from hypothesis import given
from hypothesis import strategies as st

from dws.balancer.members.failure_domains import FailureDomains
from dws.balancer.replication.utilization import (
    PAGE_BYTES,
    Transfer,
    Utilization,
    after_drops,
    fair_shares,
    plan,
    share_of_fullest,
    stored,
    unevenness,
    weight,
)
from dws.catalog.placement_groups import GroupKey, PlacementGroup
from dws.protocol.limits import MIB

ROOM = dict.fromkeys(range(10), 1 << 50)
FLAT = FailureDomains(dict.fromkeys(range(10), "host"))


def planned(full: Utilization, room: dict[int, int], told: dict[GroupKey, PlacementGroup]) -> list[Transfer]:
    """Where any page may go anywhere."""
    return plan(full, fair_shares(full, told, {}, FLAT), room, told, lambda key, giver, taker: True)


def groups(*kinds: tuple[tuple[int, ...], int]) -> dict[GroupKey, PlacementGroup]:
    """(holders, MiB) of pages of 64 KiB."""
    return {GroupKey(0, holders): PlacementGroup(size * 16, size * MIB) for holders, size in kinds}


def test_plan_moves_half_of_the_data_to_two_added_servers() -> None:
    told = groups(((1, 2), 100))
    full = stored(told, {1, 2, 3, 4})
    whole = weight(1_600, 100 * MIB)
    assert full == {1: whole, 2: whole, 3: 0, 4: 0}
    assert unevenness(full, fair_shares(full, told, {}, FLAT)) == 1.0
    transfers = planned(full, ROOM, told)
    assert {transfer.to: transfer.size_bytes for transfer in transfers} == {3: whole / 2, 4: whole / 2}


def test_transfer_is_limited_by_the_free_space_of_its_target() -> None:
    told = groups(((1, 2), 100))
    transfers = planned(stored(told, {1, 2, 3}), {**ROOM, 3: MIB}, told)
    assert [(transfer.to, transfer.size_bytes) for transfer in transfers] == [(3, MIB)]


def test_utilization_estimate_accounts_for_dropping_excess_copies() -> None:
    told = groups(((1, 2, 3), 100), ((1, 2), 100))
    left = after_drops(stored(told, {1, 2, 3}), told, {GroupKey(0, (1, 2, 3)): 1}, FLAT)
    whole = weight(1_600, 100 * MIB)
    assert left == {1: 1.5 * whole, 2: 1.5 * whole, 3: whole}


def test_fullest_server_drops_its_lead_plus_half_of_the_remainder() -> None:
    assert share_of_fullest([10 * MIB, 4 * MIB, MIB], 2 * MIB) == 2 * MIB
    assert share_of_fullest([10 * MIB, 4 * MIB, MIB], 8 * MIB) == 7 * MIB
    assert share_of_fullest([10 * MIB, 10 * MIB], 8 * MIB) == 4 * MIB
    assert share_of_fullest([10 * MIB, 10 * MIB], PAGE_BYTES) == PAGE_BYTES, "too little to be shared"


@given(
    st.dictionaries(
        st.sets(st.integers(0, 5), min_size=2, max_size=2).map(lambda two: tuple(sorted(two))),
        st.integers(0, 100),
        min_size=1,
        max_size=8,
    )
)
def test_plan_never_fills_a_target_above_the_mean(sizes: dict[tuple[int, ...], int]) -> None:
    told = groups(*sizes.items())
    full = stored(told, set(range(6)))
    mean = sum(full.values()) / 6
    for transfer in planned(full, ROOM, told):
        assert transfer.to not in transfer.key[1]
        assert any(full[number] > mean for number in transfer.key[1])
        full[transfer.to] += transfer.size_bytes
        assert full[transfer.to] <= mean + 1
