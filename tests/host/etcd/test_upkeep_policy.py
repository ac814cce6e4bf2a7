"""When a member of the managed etcd is defragmented."""

import pytest

from dws.host.etcd.member import Database, should_defragment

DAY_S = 86_400


@pytest.mark.parametrize(
    ("sizes_mib", "since_last_s", "chosen"),
    [
        pytest.param([(12, 1)] * 3, DAY_S, [], id="small gain"),
        pytest.param([(400, 300)] * 3, DAY_S, [], id="mostly in use"),
        pytest.param([(400, 10)] * 3, DAY_S, [0], id="one at a time"),
        pytest.param([(10, 10), (400, 10), (400, 10)], DAY_S, [1], id="the next in turn"),
        pytest.param([(400, 10)] * 3, 100, [], id="too soon"),
        pytest.param([(40, 4)] * 3, 300, [0], id="emptied by a purge"),
        pytest.param([(400, 100)] * 3, 300, [], id="too large to repeat so soon"),
        pytest.param([(400, 10)] * 2, DAY_S, [], id="a member is down"),
        pytest.param([(2000, 2000)] * 2, 100, [0, 1], id="nearly full"),
        pytest.param([(2000, 2000)] * 3, 10, [], id="nearly full, but just tried"),
    ],
)
def test_wasteful_members_are_defragmented_in_turn_unless_nearly_full(
    sizes_mib: list[tuple[int, int]], since_last_s: int, chosen: list[int]
) -> None:
    healthy = [Database(number, size << 20, used << 20) for number, (size, used) in enumerate(sizes_mib)]
    assert [
        it.member_id for it in healthy if should_defragment(it, healthy, 3, 2 << 30, since_last_s)
    ] == chosen
