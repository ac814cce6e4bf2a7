"""The temporary files in which the bodies of slow visitors wait."""

from pathlib import Path

from dws.apps.exchange import Overflow, OverflowSpace


def test_overflow_keeps_the_order_and_returns_its_space(tmp_path: Path) -> None:
    space = OverflowSpace(str(tmp_path), 5)
    queue = Overflow(space)
    for _ in range(2):
        queue.add(b"one")
        assert queue.has_room and queue.take(2) == b"on"
        queue.add(b"two")
        assert not queue.has_room and not list(tmp_path.iterdir())
        assert (queue.take(9), len(queue), space.free_bytes) == (b"etwo", 0, 5)


def test_overflow_loses_nothing_if_the_disk_fails(tmp_path: Path) -> None:
    queue = Overflow(OverflowSpace(str(tmp_path / "missing"), 100))
    queue.add(b"one")
    queue.add(b"two")
    assert not queue.has_room
    assert [queue.take(4), queue.take(4)] == [b"onet", b"wo"]
