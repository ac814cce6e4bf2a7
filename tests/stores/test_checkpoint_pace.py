"""When a page store and a host's copy of the catalog write their checkpoints."""

import os
from contextlib import closing
from types import SimpleNamespace

import pytest

from dws.catalog.catalog import stored_totals
from dws.catalog.disk import copy_store
from dws.protocol.names import CONFIG_PREFIX
from dws.stores.checkpoint_pace import QUIET_S
from dws.stores.interface import LogEntry, Remember
from dws.stores.pages.page_tables import place_key
from dws.stores.pages.segment_scan import identity_in
from tests.catalog.disk.decisions import decision, record
from tests.stores.disk_space import DiskSpace
from tests.stores.pages.samples import CLUSTER, EPOCH, dropping, put


def rest(store, clock, for_s):
    """Let time pass, and call `rest` only when the writer thread would."""
    until = clock.now + for_s
    while (wait_s := store.rest()) is not None and clock.now + wait_s < until:
        clock.now += wait_s + 0.001
    clock.now = until


def quiet(opener, clock, **options):
    store = opener(clock=clock, **options)
    put(store, "/first", 1, 9)
    rest(store, clock, 100)
    return store


def is_indexed(store, name):
    with store._environment.begin(db=store._pending.tables.places) as txn:
        return txn.get(place_key(name, 1)) is not None


@pytest.mark.parametrize(
    ("gap_s", "puts", "checkpoints", "lag_s"),
    [(1.0, 100, 5, QUIET_S), (0.003, 50, 2, 0.06), (0.03, 47, 3, 0.06)],
)
def test_occasional_puts_share_a_checkpoint_but_a_burst_is_indexed_promptly(
    opener, clock, gap_s, puts, checkpoints, lag_s
):
    store = quiet(opener, clock)
    before = store._environment.info()["last_txnid"]
    for number in range(puts):
        put(store, name := f"/{number}", 1, 4096)
        rest(store, clock, gap_s)
    rest(store, clock, lag_s)
    assert is_indexed(store, name) and store._environment.info()["last_txnid"] - before == checkpoints


@pytest.mark.parametrize(
    "reason", ["", "an HTTP process", "a second copy", "a full disk", "an empty segment"]
)
def test_lone_put_is_indexed_promptly_only_for_a_reason(opener, clock, monkeypatch, reason):
    store = quiet(opener, clock, is_shared=reason == "an HTTP process")
    if reason == "an empty segment":
        store._segment_log.rotate()
    put(store, name := f"{CONFIG_PREFIX}a" if reason == "a second copy" else "/a", 1, 9)
    store.commit([dropping(store, ("/first", 1))])
    if reason == "a full disk":
        monkeypatch.setattr(os, "statvfs", lambda _: DiskSpace(0))
        store.usage()
    rest(store, clock, 0.06)
    assert is_indexed(store, name) == bool(reason)


def test_offline_tools_find_a_remembered_decision_that_the_index_lacks(opener, clock):
    store = quiet(opener, clock)
    store.commit([Remember(CLUSTER, EPOCH, 5, 77)])
    assert identity_in(store.path / "store.mdb").decision == 77


@pytest.mark.parametrize(("pages", "wait_s"), [(1, QUIET_S), (50, 0.0)])
def test_idle_copy_of_the_catalog_applies_only_a_burst_at_once(tmp_path, clock, monkeypatch, pages, wait_s):
    monkeypatch.setattr(copy_store, "time", SimpleNamespace(monotonic=clock))
    with closing(copy_store.CopyStore(tmp_path)) as copy:

        def applied_after(pause_s):
            clock.now += pause_s
            copy.follow([], None)
            with copy.file.rows() as rows:
                return stored_totals(rows).decision

        for number, count in ((1, 1), (2, pages)):
            change = decision(number, [record(f"/{it}", number) for it in range(count)])
            copy.follow([LogEntry(b"", bytes(16), 1, 5, [change])], None)
            assert applied_after(0.5) == (1 if wait_s else number)
        assert applied_after(wait_s) == 2
