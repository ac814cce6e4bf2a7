"""A read that fails proves nothing: the page store keeps whatever it could not read."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from dws.protocol.limits import INLINE_MAX_BYTES
from dws.stores.interface import Damaged, SetAside
from dws.stores.pages import segments
from dws.stores.repairs import recorded_repairs
from tests.stores.interruptions import failing
from tests.stores.pages.samples import content, dropping, put, verify

SMALL, LARGE = 3000, INLINE_MAX_BYTES + 1


@contextmanager
def read_errors() -> Iterator[None]:
    with failing(os, "pread", errno.EIO), failing(os, "preadv", errno.EIO):
        yield


def rest(store) -> None:
    for _ in range(20):
        store.rest()
    store._checkpoint()


@pytest.mark.parametrize("size", [SMALL, LARGE])
def test_unreadable_page_leaves_the_store_only_if_it_is_intact_elsewhere(store, size) -> None:
    for name in ("/only", "/replicated"):
        put(store, name, 1, size)
    with read_errors():
        store.commit([SetAside([Damaged("/only", 1, 0, ""), Damaged("/replicated", 1, 0, "", True)])])
    assert store.get("/only", 1) == content("/only", 1, size)
    assert store.record("/replicated", 1) is None


@pytest.mark.parametrize(("lasts_s", "is_rewritten"), [(120.0, False), (601.0, True)])
def test_segment_is_rewritten_only_if_its_frames_stay_unreadable(opener, lasts_s, is_rewritten) -> None:
    now = 0.0
    store = opener(clock=lambda: now)
    put(store, "/p", 1, SMALL)
    with read_errors():
        store.scrub_frames(100)
        now = lasts_s
        store.scrub_frames(100)
    rest(store)
    assert (store.path / "segments/00000000").exists() != is_rewritten
    assert [it.lost for it in recorded_repairs(store.path)] == [""] * is_rewritten
    assert store.get("/p", 1) == content("/p", 1, SMALL)


def test_compaction_keeps_an_unreadable_segment_and_resumes_when_it_is_readable(store, monkeypatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 2 * SMALL)
    for number in range(4):
        put(store, f"/{number}", 1, SMALL)
    store._segment_log.damaged.add(0)
    with read_errors():
        store.commit([dropping(store, ("/0", 1))])
        rest(store)
    assert (store.path / "segments/00000000").exists()
    assert recorded_repairs(store.path) == []
    assert [verify(store, it.name, 1) for it in store.take_damaged()] == [True]
    rest(store)
    assert not (store.path / "segments/00000000").exists()
    assert store.get("/1", 1) == content("/1", 1, SMALL)
