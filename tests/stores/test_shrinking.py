"""The copy that replaces a mostly free LMDB file, first on a bare file and then in both stores."""

import errno
import gc
import os
import random
import shutil
import sys
from collections import deque
from contextlib import closing
from functools import partial
from subprocess import PIPE, Popen

import pytest

from dws.catalog.disk.archive import Archive
from dws.catalog.disk.catalog_file import FileView
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.checks import repair_from_archive
from dws.catalog.layout import OUTCOMES, PAGES
from dws.catalog.tables import scan
from dws.nodes.catalog import scrubber
from dws.protocol.limits import KIB, MIB
from dws.runtime.files.store_directory import SyncFailed, installation_lock, open_environment
from dws.stores import lmdb_space
from dws.stores.lmdb_space import Preallocation, used_bytes
from dws.stores.pages import page_index
from dws.stores.pages.consistency_check import look
from tests.catalog.disk.decisions import decision, loaded, record
from tests.stores.interruptions import deleted_files, failing
from tests.stores.pages.samples import blob, content, dropping, storing

NAMES = (b"first", b"second")
open_file = partial(open_environment, map_bytes=64 * MIB, databases=2, readahead=False)


@pytest.fixture(autouse=True)
def small_gains(monkeypatch):
    monkeypatch.setattr(lmdb_space, "_GAIN_MIN_BYTES", 128 * KIB)


@pytest.fixture(autouse=True)
def no_collector():
    """A running node rarely collects reference cycles, so none of them may hold a replaced file."""
    gc.disable()
    yield
    gc.enable()


def rows_in(environment):
    databases = {name: environment.open_db(name) for name in NAMES}
    with environment.begin() as txn:
        return {(name, key): value for name in NAMES for key, value in txn.cursor(databases[name])}


class BareFile:
    """A file with 20 rows left of 300, whose copy advances by one row in each step."""

    def __init__(self, directory):
        self.path, self.now, self.rows, self.replacements = directory / "file", 0.0, {}, 0
        environment = open_file(self.path)
        rows_in(environment)
        self.space = Preallocation(environment, 64 * KIB, 64 * KIB)
        self.shrinker = lmdb_space.Shrinker(self.space, open_file, self._adopt, lambda: self.now)
        self.write({(name, b"%03d" % number): bytes(3000) for name in NAMES for number in range(150)})
        self.write({row: None for row in self.rows if int(row[1]) % 15})

    def _adopt(self, _):
        self.replacements += 1

    def write(self, changes):
        with self.space.environment.begin(write=True) as txn:
            for (name, key), value in changes.items():
                database = self.space.databases[name]
                txn.delete(key, db=database) if value is None else txn.put(key, value, db=database)
        self.rows = {row: value for row, value in (self.rows | changes).items() if value is not None}
        self.shrinker.note(changes)
        self.space.refill()

    def step(self, count=1):
        for _ in range(count):
            self.now += self.shrinker.step() or 1

    @property
    def is_copying(self):
        return self.path.with_suffix(".shrinking").exists()


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(lmdb_space, "_STEP_S", 0)
    (directory := tmp_path / "live").mkdir()
    made = BareFile(directory)
    yield made
    made.shrinker.close()
    made.space.environment.close()


def test_copy_has_every_write_that_is_made_between_its_steps(file, seed):
    rng, before_bytes = random.Random(seed), file.path.stat().st_size
    file.step(2)
    while file.is_copying:
        rows = [(rng.choice(NAMES), b"%03d" % (5 * rng.randrange(32))) for _ in range(3)]
        file.write({row: rng.choice([None, None, b"", rng.randbytes(20)]) for row in rows})
        file.step()
    assert (file.replacements, rows_in(file.space.environment)) == (1, file.rows)
    assert file.path.stat().st_size < before_bytes / 2


def test_copy_gives_back_the_space_of_rows_that_were_deleted_before_it_reached_them(file):
    file.write({(b"second", b"large"): bytes(300 * KIB)})
    file.step(2)
    file.write({(b"second", b"large"): None})
    file.step(30)
    assert file.replacements == 1
    assert file.path.stat().st_size < used_bytes(file.space.environment) + 100 * KIB


def test_crash_at_any_step_leaves_a_file_with_all_rows(file, tmp_path, monkeypatch):
    def crash():
        shutil.rmtree(left := tmp_path / "left", ignore_errors=True)
        shutil.copytree(file.path.parent, left)
        with open_file(left / "file") as environment:
            assert rows_in(environment) == file.rows
            lmdb_space.Shrinker(Preallocation(environment, 0, 0), open_file, print)
        assert sorted(os.listdir(left)) == ["file", "file-lock"]

    monkeypatch.setattr(os, "replace", lambda *paths, replace=os.replace: (crash(), replace(*paths), crash()))
    while not file.replacements:
        file.step(5)
        crash()


def test_reader_finishes_its_transaction_in_the_replaced_file(file):
    with file.space.environment.begin(db=file.space.databases[b"first"]) as txn:
        file.step(30)
        assert (file.replacements, txn.stat()["entries"], txn.get(b"015")) == (1, 10, bytes(3000))


def test_file_is_not_copied_while_its_data_changes_size_or_fills_half_of_it(file):
    for number in range(12):
        file.write({(b"first", b"%d/%d" % (number, each)): bytes(3000) for each in range(20)})
        file.step()
        assert not file.is_copying
    assert file.shrinker.step() is None


def test_file_is_not_replaced_while_another_process_checks_it(file):
    with installation_lock(file.path.parent, is_reader=True):
        file.step(30)
        file.write({(b"first", b"000"): b"late"})
        assert (file.replacements, file.is_copying) == (0, True)
    file.step()
    assert (file.replacements, rows_in(file.space.environment)) == (1, file.rows)


def test_failed_copy_is_deleted_and_made_again_later(file):
    with failing(lmdb_space, "allocate", errno.EIO):
        file.step(2)
    file.step(10)
    assert not file.is_copying
    file.step(60)
    assert (file.replacements, rows_in(file.space.environment)) == (1, file.rows)


def test_file_with_a_misplaced_row_is_left_for_the_checks_to_find(file):
    content = file.path.read_bytes()
    with file.path.open("r+b") as damaged:
        damaged.write(content.replace(b"030", b"001"))
    file.step(30)
    assert (file.replacements, file.is_copying) == (0, False)


def test_failed_rename_stops_the_store(file):
    with failing(os, "replace", errno.EIO), pytest.raises(SyncFailed, match="smaller copy"):
        file.step(30)


# The stores


def deleted_but_open(directory, pid="self"):
    return [it for it in deleted_files(pid) if it.startswith(str(directory)) and ".mdb" in it]


def test_catalog_shrinks_with_its_second_copy_while_it_takes_writes(tmp_path, monkeypatch):
    monkeypatch.setattr(lmdb_space, "SETTLE_S", 0)
    monkeypatch.setattr(lmdb_space, "_PAUSE_S", 0)
    monkeypatch.setattr(scrubber, "_GAIN_MIN_BYTES", 128 * KIB)
    names = [f"/{number:0900}" for number in range(600)]
    with closing(LmdbCatalogStore(tmp_path)) as store:
        store.commit([decision(1, [*map(record, names)])], 1)
        (upkeep := scrubber.ArchiveUpkeep(store)).maintain_now()
        store.commit([decision(2, removes=names[5:])], 1)
        before = [it.stat().st_size for it in (tmp_path / "catalog.mdb", Archive(tmp_path).snapshot)]
        old_bytes, view = used_bytes(store.file.environment), FileView(store.file)
        store.tidy(), store.tidy()
        with monkeypatch.context() as patched:
            patched.setattr(lmdb_space, "_STEP_S", 0)
            while store._shrinker._copy._left:
                with installation_lock(tmp_path, is_reader=True):
                    store.tidy()
        store.commit([decision(3, [*map(record, names[10:100])], names[:3])], 1)
        commits = store.commits
        store.tidy()
        assert store.commits > commits and used_bytes(store.file.environment) < old_bytes / 2
        view.renew()
        assert len(list(scan(view, PAGES))) == 92
        deque(view.verified(), 0)
        store.tidy()
        assert not deleted_but_open(tmp_path)
        upkeep.maintain_now()
        assert not upkeep.needs_snapshot(0)
        assert (tmp_path / "catalog.mdb").stat().st_size < before[0]
        assert Archive(tmp_path).snapshot.stat().st_size < before[1] / 2
        store.commit([decision(4, removes=names[3:5])], 1)
    assert repair_from_archive(tmp_path)
    with closing(LmdbCatalogStore(tmp_path)) as store:
        assert sorted(loaded(store)) == names[10:100]


def test_idle_catalog_forgets_the_outcomes_of_many_old_writes(tmp_path, clock):
    with closing(LmdbCatalogStore(tmp_path, wall_clock=clock)) as store:
        store.commit([decision(number) for number in range(1, 2101)], 1)
        for later_s, count in ((0, 2100), (602, 100)):
            clock.now += later_s
            store.rest(), store.tidy(), store.tidy(), store.tidy()
            with store.file.rows() as rows:
                assert len(list(scan(rows, OUTCOMES))) == count


def rest(store, clock):
    while (wait_s := store.rest()) is not None:
        clock.now += wait_s + 0.001


def emptied(opener, clock):
    """Return a store that has deleted all but the first of 2,000 pages."""
    store, pages = opener(clock=clock), [(f"/{number:0400}", 1 + number // 200) for number in range(2000)]
    for start in range(0, 2000, 200):
        store.commit([storing(store, *(blob(*page, 3000) for page in pages[start : start + 200]))])
    rest(store, clock)
    store.read_back()
    for start in range(1, 2000, 200):
        store.commit([dropping(store, *pages[start : start + 200])])
    return store


def test_idle_page_store_gives_back_its_index_its_log_and_its_last_segment(opener, clock, monkeypatch):
    monkeypatch.setattr(page_index, "_LOG_MIN_BYTES", 64 * KIB)
    store = emptied(opener, clock)
    rest(store, clock)
    assert used_bytes(store._environment) < 256 * KIB and store._segment_log.bytes < 256 * KIB
    assert not deleted_but_open(store.path)
    store.read_back()
    store.close()
    assert not look(store.path, 5.0).fault
    assert opener().get(name := f"/{0:0400}", 1) == content(name, 1, 3000)


READER = """
import sys
from pathlib import Path
from dws.stores.pages.page_reader import SharedPageReader

reader = SharedPageReader(Path(sys.argv[1]))
for name, version in map(str.split, sys.stdin):
    print(len(reader.get(name, int(version)) or b""), flush=True)
"""


@pytest.mark.slow
def test_reader_in_another_process_follows_the_index_to_its_new_file(opener, clock, monkeypatch):
    monkeypatch.setattr(page_index, "_LOG_MIN_BYTES", 64 * KIB)
    store, name = emptied(opener, clock), f"/{0:0400}"
    with Popen([sys.executable, "-c", READER, store.path], stdin=PIPE, stdout=PIPE, text=True) as other:

        def size_of(*page):
            print(*page, file=other.stdin, flush=True)
            return int(other.stdout.readline())

        assert size_of(name, 1) == 3000
        before = (store.path / "store.mdb").stat().st_size
        rest(store, clock)
        store.commit([storing(store, blob("/new", 20, 10)), dropping(store, (name, 1))])
        rest(store, clock)
        assert (store.path / "store.mdb").stat().st_size < before
        assert (size_of(name, 1), size_of("/new", 20)) == (0, 10)
        assert not deleted_but_open(store.path, other.pid)
