"""Space comes back: however often pages are stored anew, segments hold little that nobody wants."""

import os
import random
from itertools import count

import pytest

from dws.errors import Refused
from dws.stores.pages import page_store, segments
from tests.stores.disk_space import DiskSpace
from tests.stores.pages.samples import Opener, blob, content, dropping, storing

SEGMENT = 50_000


@pytest.mark.parametrize("rests", [False, True])
def test_compaction_reclaims_the_space_of_replaced_pages(
    opener: Opener, monkeypatch: pytest.MonkeyPatch, rests: bool
) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", SEGMENT)
    now = 0.0
    store = opener(clock=lambda: now)
    rng = random.Random(1)
    held = {f"/{number}": 1 for number in range(300)}
    store.commit([storing(store, *(blob(name, 1, 1000) for name in held))])
    for version in range(2, 60):
        # Any pages, so that each segment keeps some that are wanted.
        chosen = rng.sample(sorted(held), 30)
        store.commit([storing(store, *(blob(name, version, 1000) for name in chosen))])
        store.commit([dropping(store, *((name, held[name]) for name in chosen))])
        held |= dict.fromkeys(chosen, version)
        if rests:
            while store.rest() is not None:
                now += 1
        else:
            store._checkpoint()
        used = sum(each.stat().st_size for each in (store.path / "segments").iterdir())
        # A third is waste at most, but for one segment, the last one, and what is being moved.
        assert used < 1.5 * (300 * 1200 + SEGMENT) + 3 * SEGMENT, version
    for killed in (True, False):
        assert all(store.get(name, version) == content(name, version, 1000) for name, version in held.items())
        assert store.usage()[0] == 300
        if killed:
            store._failure = Refused("killed")
            store = opener()


def test_full_disk_finishes_a_segment_that_needs_most_of_the_reserve(
    opener: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("DISK_RESERVE_BYTES", "_MOVED_FOR_SPACE_BYTES", "_MOVED_IDLE_BYTES", "_INDEX_RESERVE_BYTES"):
        monkeypatch.setattr(page_store, name, getattr(page_store, name) // 64)
    store = opener(clock=count().__next__)
    names = [f"/{number}" for number in range(20)]
    store.commit([storing(store, *(blob(name, 1, 50_000) for name in names))])
    store.commit([dropping(store, *((name, 1) for name in names[::4]))])
    log = store._segment_log
    full_bytes = log.bytes
    disk_bytes = full_bytes + page_store.DISK_RESERVE_BYTES
    monkeypatch.setattr(os, "statvfs", lambda _: DiskSpace(disk_bytes - log.bytes))
    assert any(store.rest() is None for _ in range(100))
    assert log.bytes < 0.8 * full_bytes
