"""A single balancer's catalog comes back exactly after damage to any one of its files."""

import errno
import os
import random
import shutil
import time
from contextlib import closing

import pytest

from dws.catalog.disk import archive as archive_module
from dws.catalog.disk import freshness
from dws.catalog.disk.archive import Archive
from dws.catalog.disk.catalog_rebuild import write_rebuilt
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.checks import all_rows, archive_problem, renew_snapshot
from dws.catalog.disk.findings import FINDINGS_NAME, damage_in, finding, record_finding
from dws.catalog.disk.shared_catalog_store import SharedLmdbCatalogStore
from dws.catalog.disk.snapshot import write_catalog
from dws.catalog.tables import DamagedCatalog
from dws.errors import Refused
from dws.nodes.catalog import scrubber
from dws.nodes.catalog.scrubber import ArchiveUpkeep, repair_if_damaged
from dws.runtime.isolation import ChildCrashed
from dws.stores.interface import LogEntry, LogStep, Position
from dws.stores.repairs import recorded_repairs
from tests.catalog.disk.decisions import batch_id, decision, loaded, record


def start(path):
    """Open a catalog as a balancer does."""
    path.mkdir(exist_ok=True)
    repair_if_damaged(path)
    store = LmdbCatalogStore(path)
    ArchiveUpkeep(store).maintain_now()
    return store


def change(store, puts=(), removes=()):
    number = store.decision + 1
    store.commit([decision(number, [record(name, number) for name in puts], list(removes))], store.head.epoch)


def kill(store, target):
    """Copy the files as a kill would leave them."""
    shutil.copytree(store.path, target)
    store.close()
    return target


def replace_in(file, old, new):
    content = file.read_bytes()
    assert old in content
    file.write_bytes(content.replace(old, new))


@pytest.fixture
def killed(tmp_path):
    """A catalog with one page each in its snapshot, its archived log and its journal, and a removed page."""
    with closing(LmdbCatalogStore(tmp_path / "live")) as store:
        change(store, ["/early", "/removed"])
    store = start(store.path)
    change(store, ["/middle"], ["/removed"])
    loaded(store)
    change(store, ["/latest"])
    return kill(store, tmp_path / "killed")


FAULTS = {
    "deleted": lambda file: file.unlink(),
    "emptied": lambda file: os.truncate(file, 0),
    "truncated": lambda file: os.truncate(file, 30),
    "zeroed": lambda file: file.write_bytes(bytes(4096) + file.read_bytes()[4096:]),
}
FILES = ["catalog.mdb", "catalog.journal", "archive/snapshot", "archive/decisions-0", "archive/end"]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("name", FILES)
def test_one_damaged_file_loses_nothing_and_neither_does_the_next(killed, name, fault):
    for file in (name, "catalog.mdb"):
        FAULTS[fault](killed / file)
        with closing(start(killed)) as store:
            assert loaded(store).keys() == {"/early", "/middle", "/latest"}
            assert store.outcome(batch_id(3)).version == 3


def test_changed_name_is_repaired_and_reported_once(killed, caplog):
    replace_in(killed / "catalog.mdb", b"/middle", b"/muddle")
    for _ in range(2):
        with closing(start(killed)) as store:
            assert "/middle" in loaded(store)
    assert caplog.text.count("restored from its snapshot") == 1


@pytest.mark.parametrize("name", FILES[2:])
def test_damaged_archive_does_not_bring_a_removed_page_back(killed, name):
    replace_in(killed / "catalog.mdb", b"/middle", b"/muddle")
    damaged = (killed / "catalog.mdb").read_bytes()
    FAULTS["truncated"](killed / name)
    with pytest.raises(Refused, match="--rebuild"):
        start(killed)
    assert (killed / "catalog.mdb").read_bytes() == damaged


def test_intact_rows_are_moved_to_a_new_file_without_an_archive(killed):
    Archive(killed).discard()
    record_finding(killed, "the list of free blocks is damaged")
    with closing(start(killed)) as store:
        assert len(loaded(store)) == 3
    assert not finding(killed)


def test_file_that_went_back_to_an_earlier_commit_is_noticed_and_caught_up(killed):
    file = killed / "catalog.mdb"
    with closing(start(killed)) as store:
        earlier = file.read_bytes()
        change(store, removes=["/early"])
        loaded(store)
        with file.open("r+b") as opened:
            opened.write(earlier)
        with pytest.raises(DamagedCatalog, match="latest changes"):
            store.rotate_archive()
    with closing(start(killed)) as store:
        assert "/early" not in loaded(store)


@pytest.mark.parametrize("seed", range(3))
def test_restored_catalog_equals_a_model_across_kills_and_snapshots(tmp_path, seed):
    rng, model, store = random.Random(seed), {}, start(tmp_path / "first")
    for step in range(25):
        # The larger size bypasses the journal.
        puts = {f"/{rng.randrange(5000)}" for _ in range(rng.choice([1, 1, 1, 5, 5, 900]))}
        removes = sorted(model.keys() - puts)[:3]
        change(store, sorted(puts), removes)
        model = {it: model[it] for it in model.keys() - removes} | dict.fromkeys(puts, store.decision)
        if rng.random() < 0.3:
            store.rotate_archive()
        if rng.random() < 0.2:
            with store.file.rows() as rows:
                renew_snapshot(store.path, rows)
        if rng.random() < 0.25 or step == 24:
            head, path = store.head, kill(store, tmp_path / str(step))
            (path / "catalog.mdb").unlink()
            store = start(path)
            assert {name: it.version for name, it in loaded(store).items()} == model
            assert store.head.epoch == head.epoch + 1 and store.knows_start(head.epoch, head.nonce)
            assert len(Archive(path).log_numbers()) == 1
    store.close()


def test_full_disk_ends_the_archive_but_not_the_writes(killed, monkeypatch):
    def no_space(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with closing(start(killed)) as store:
        upkeep = ArchiveUpkeep(store)
        with monkeypatch.context() as full:
            full.setattr(archive_module, "write_at", no_space)
            change(store, removes=["/early"])
        assert not Archive(killed).snapshot.exists()
        upkeep.maintain_now()
    (killed / "catalog.mdb").unlink()
    with closing(start(killed)) as store:
        assert loaded(store).keys() == {"/middle", "/latest"}


def test_missing_archive_is_reported_and_is_made_as_soon_as_it_fits(tmp_path, monkeypatch):
    with closing(LmdbCatalogStore(tmp_path)) as store:
        upkeep = ArchiveUpkeep(store)
        with monkeypatch.context() as full:
            full.setattr(scrubber, "free_disk_bytes", lambda path: 0)
            upkeep.maintain_now()
            assert upkeep.counters() == {"missing": 1} and not upkeep.needs_snapshot(time.monotonic())
        assert upkeep.needs_snapshot(time.monotonic())
        upkeep.maintain_now()
        assert not upkeep.counters() and not archive_problem(tmp_path)


def crash(directory, signal_text, module="dws/catalog/disk/lmdb_rows.py"):
    traceback = f'Current thread 0x01 (most recent call first):\n  File "/lib/{module}", line 1 in get\n'
    with (directory / FINDINGS_NAME).open("a") as file:
        file.write(f"Fatal Python error: {signal_text}\n\n{traceback}")


def test_intact_catalog_is_kept_after_read_errors(killed):
    freshness.confirm(killed)
    crash(killed, "Bus error")
    record_finding(killed, damage_in(ChildCrashed("its reader crashed with SIGBUS")))
    inode = (killed / "catalog.mdb").stat().st_ino
    with closing(start(killed)) as store:
        assert len(loaded(store)) == 3
    assert (killed / "catalog.mdb").stat().st_ino == inode and freshness.confirmed_at(killed)
    assert not finding(killed) and not recorded_repairs(killed)


def test_read_errors_do_not_hide_proven_damage(tmp_path):
    for signal_text in ("Bus error", "Segmentation fault", "Bus error"):
        crash(tmp_path, signal_text)
    assert "crashed" in finding(tmp_path)


def test_catalog_that_crashes_its_reader_because_it_is_truncated_is_repaired(killed, caplog):
    os.truncate(killed / "catalog.mdb", 8192)
    crash(killed, "Bus error")
    with closing(start(killed)) as store:
        assert len(loaded(store)) == 3
    assert "is truncated" in caplog.text


def test_rebuild_deletes_the_archive_but_no_stray_file(killed):
    (stray := killed / "archive/decisions-0.bak").touch()
    write_rebuilt(killed, b"c" * 16, 1, [], [])
    assert list(stray.parent.iterdir()) == [stray]


def test_archive_ends_with_the_first_entry_of_a_shared_log(killed):
    with closing(SharedLmdbCatalogStore(killed)) as store:
        assert not archive_problem(killed)
        entry = LogEntry(b"", store.head.cluster, 9, 9, [])
        store.take_in([LogStep(entry=entry, position=Position(b"log", 1, b"digest"))])
    assert not Archive(killed).snapshot.exists()


@pytest.mark.parametrize(
    ("module", "counts"), [("dws/catalog/disk/lmdb_rows.py", True), ("zmq/sugar/poll.py", False)]
)
def test_only_a_crash_in_the_storage_code_is_a_finding(tmp_path, module, counts):
    crash(tmp_path, "Aborted", module)
    assert bool(finding(tmp_path)) is counts


def test_rows_of_swapped_blocks_do_not_count_as_missing(tmp_path):
    write_catalog(
        ((b"p/%04d" % it, b"value %04d" % it) for it in range(1000)), file := tmp_path / "catalog.mdb"
    )
    content = bytearray(file.read_bytes())
    starts = (content.index(it) // 4096 * 4096 for it in (b"value 0300", b"value 0700"))
    one, other = (slice(at, at + 4096) for at in starts)
    content[one], content[other] = content[other], content[one]
    file.write_bytes(content)
    with all_rows(tmp_path) as (_, rows):
        for read in (lambda: rows.get(b"p/0300"), lambda: rows.get(b"p/0700"), lambda: list(rows.verified())):
            with pytest.raises(DamagedCatalog):
                read()


@pytest.mark.parametrize("limit", [1, 7, 100, 1000])
@pytest.mark.parametrize("source", [b"value 0010", b"value 0600", b"value 0900"])
def test_misplaced_block_does_not_shorten_a_listing(tmp_path, source, limit):
    file = tmp_path / "catalog.mdb"
    write_catalog(((b"p/%04d" % it, b"value %04d" % it) for it in range(1000)), file)
    content = bytearray(file.read_bytes())
    target, origin = (content.index(it) // 4096 * 4096 for it in (b"value 0300", source))
    content[target : target + 4096] = content[origin : origin + 4096]
    file.write_bytes(content)
    start = b"p/"
    with all_rows(tmp_path) as (_, rows), pytest.raises(DamagedCatalog):
        while found := rows.read(start, b"p/0750", limit):
            start = found[-1][0] + b"\0"
