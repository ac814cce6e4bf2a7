"""One writer at a time, also after a writer has died or stalled."""

import os
import socket
import time

import pytest

from dws.backup.base.interface import BackupRunning, Retention
from dws.backup.create import prune
from dws.backup.encrypted import lock
from dws.backup.encrypted.layout import LOCKS, new_name
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.writer import writing
from dws.backup.stores.interface import StoreFull
from tests.backup.memory_store import KEY, MemoryStore, Warnings, back_up, backups_in, restored, stage

UNUSED_PID = 2**22 + 1


@pytest.fixture(autouse=True)
def no_backoff(monkeypatch):
    monkeypatch.setattr(lock, "_BACKOFF_MAX_S", 0)


@pytest.mark.parametrize(
    ("is_local", "is_alive", "age_s", "is_refused"),
    [
        (True, True, 0, True),
        (True, False, 0, False),
        (False, False, 119, True),
        (False, False, 120, False),
        (False, False, -86_400, False),
    ],
)
def test_a_lock_holds_until_it_is_stale_or_its_process_is_known_to_be_dead(
    is_local, is_alive, age_s, is_refused
):
    store, name, pid = MemoryStore(), new_name(LOCKS), os.getpid() if is_alive else UNUSED_PID
    holder = lock.Holder(socket.gethostname(), lock._pid_space() if is_local else "elsewhere", pid)
    MetadataStore(store, KEY.write_key()).put(name, holder)
    store.now += age_s
    if is_refused:
        with pytest.raises(BackupRunning, match=f"process {pid} on"):
            back_up(store, {})
    else:
        back_up(store, {})
    assert store.names(LOCKS) == [name] * is_refused


def test_a_full_store_is_pruned_without_a_lock_unless_a_writer_is_running(monkeypatch):
    def refuse(name, data):
        raise StoreFull("full")

    store, key = MemoryStore(), KEY.write_key()
    store.now = time.time() + 86_400
    for data in (b"1", b"2"):
        back_up(store, {"/a": data})
    with writing(store, key):
        monkeypatch.setattr(store, "put", refuse)
        with pytest.raises(BackupRunning), writing(store, key, only_prunes=True):
            pass
    with pytest.raises(StoreFull):
        back_up(store, {})
    with writing(store, key, only_prunes=True) as writer:
        assert prune(writer, Retention(last=1), force=False) == 1
        assert writer.missing() == []
    assert restored(store) == {"/a": b"2"} and len(store.names("packs/")) == 1


def test_a_stalled_writer_neither_publishes_nor_prunes_after_a_takeover():
    store = MemoryStore()
    for data in (b"1", b"2"):
        back_up(store, {"/a": data})
    with writing(store, KEY.write_key()) as stalled:
        stalled.prepare(Warnings(), verify=False)
        store.now += lock.STALE_S
        with writing(store, KEY.write_key()) as successor:
            with pytest.raises(BackupRunning, match="took over"):
                stalled.finish(*stage(stalled, {}))
            store.now += lock.STALE_S
            successor.finish(*stage(successor, {"/a": b"3"}))
        with pytest.raises(BackupRunning, match="another one was written"):
            stalled.keep(Retention(last=1))
    assert [restored(store, backup)["/a"] for backup in backups_in(store)] == [b"1", b"2", b"3"]
