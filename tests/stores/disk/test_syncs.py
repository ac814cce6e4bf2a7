"""The syncs of large pages overlap, and a commit still waits for all of them."""

import errno
import os
import threading

import pytest

from dws.runtime.files.store_directory import SyncFailed
from dws.stores.disk import syncs
from dws.stores.pages import segments
from tests.stores.pages.samples import INLINE, blob, codes, content, staging, storing

COUNT, SIZE = 8, INLINE + 1


def uploads(store):
    numbers = range(1, COUNT + 1)
    writes = [op for number in numbers for op in staging(number, content(f"/{number}", number, SIZE))]
    return [*writes, *(storing(store, blob(f"/{number}", number, SIZE, number)) for number in numbers)]


def test_files_of_one_commit_are_synced_together_and_before_its_frame(store, monkeypatch):
    together, synced = threading.Barrier(COUNT, timeout=60), []
    monkeypatch.setattr(syncs, "sync_file", lambda *_: (together.wait(), synced.append("file")))
    monkeypatch.setattr(syncs, "sync_open_directory", lambda _, path: synced.append(path.name))
    monkeypatch.setattr(segments, "sync_file", lambda *_: synced.append("frame"))
    assert not any(codes(store.commit(uploads(store))))
    directories = {path.parent.name for path in store.path.glob("pages/*/*")}
    assert sorted(synced[:-1]) == sorted([*["file"] * COUNT, *directories, "staging"])
    assert synced[-1] == "frame"


def test_failed_sync_in_a_thread_fails_the_commit(store, monkeypatch):
    def fail(_, path):
        if path.name == "3":
            raise SyncFailed("test")

    monkeypatch.setattr(syncs, "sync_file", fail)
    with pytest.raises(SyncFailed):
        store.commit(uploads(store))
    assert store.usage().pages == 0


def test_failed_sync_is_never_forgotten(tmp_path, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, "test")

    begun = syncs.Syncs()
    monkeypatch.setattr(os, "fdatasync", fail)
    with (tmp_path / "file").open("wb") as file:
        begun.begin_file(file.fileno(), tmp_path / "file", 1)
    for _ in range(2):
        with pytest.raises(SyncFailed):
            begun.wait()
    begun.close()
