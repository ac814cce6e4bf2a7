"""The catalog on LMDB, beyond test_catalog_contract.py: its files, what a crash leaves, rebuilding it."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from textwrap import dedent
from unittest.mock import Mock

import lmdb
import msgpack
import pytest

from dws.catalog.disk import catalog_store
from dws.catalog.disk.catalog_rebuild import write_rebuilt
from dws.catalog.disk.catalog_store import CATALOG_NAME, JOURNAL_NAME, LmdbCatalogStore
from dws.catalog.disk.replay import replayed
from dws.catalog.layout import OUTCOME_ENDS, OUTCOMES
from dws.catalog.tables import scan
from dws.errors import Full, Refused
from dws.protocol.limits import EPOCH_BITS, RECORD_FORMAT
from dws.protocol.messages import Record
from dws.stores.interface import KnownServer, RememberedBatch
from tests.catalog.disk.decisions import NOW, Clock, batch_id, decision, loaded, record
from tests.stores.interruptions import reopening

ROOT = Path(__file__).resolve().parents[3]


def count(store: LmdbCatalogStore, table: bytes) -> int:
    store._flush_journal()
    with store.file.rows() as rows:
        return len(list(scan(rows, table)))


def pages_without_journal(store: LmdbCatalogStore) -> int:
    with store.file.rows() as rows:
        return replayed(rows).totals.pages


Opener = Callable[..., LmdbCatalogStore]


@pytest.fixture
def opener(tmp_path: Path, clock: Clock) -> Iterator[Opener]:
    """Opens the test's catalog, having closed it if it is open."""
    with reopening(partial(LmdbCatalogStore, tmp_path / "catalog", wall_clock=clock)) as reopen:
        yield reopen


# Starts


def test_the_cluster_id_and_a_nonce_of_63_bits_are_random(opener: Opener) -> None:
    head = opener(random_bytes=lambda size: b"\xff" * size).head
    assert (head.cluster, head.nonce) == (b"\xff" * 16, (1 << 63) - 1)


def test_second_open_is_refused_with_the_pid_of_the_lock_holder(store: LmdbCatalogStore) -> None:
    for second in (
        lambda: LmdbCatalogStore(store.path),
        lambda: write_rebuilt(store.path, b"c" * 16, 9, [], []),
    ):
        with pytest.raises(Refused, match=re.escape(str(store.path)) + f".*process {os.getpid()}$"):
            second()


def test_catalog_refuses_to_open_when_epochs_are_exhausted(tmp_path: Path) -> None:
    write_rebuilt(tmp_path, b"c" * 16, (1 << EPOCH_BITS) - 1, [], [])
    with pytest.raises(Refused, match="run out of epochs"):
        LmdbCatalogStore(tmp_path)


def test_open_reports_an_invalid_file(tmp_path: Path) -> None:
    (tmp_path / CATALOG_NAME).write_bytes(b"not a catalog" * 1000)
    with pytest.raises(Refused, match="is not a valid dws store"):
        LmdbCatalogStore(tmp_path)


def test_catalog_of_another_user_raises_permission_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a rebuild by root. LMDB's error stands in for it, since root may open everything."""
    denied = lmdb.ReadonlyError("Permission denied")
    monkeypatch.setattr(lmdb, "open", Mock(side_effect=denied))
    with pytest.raises(PermissionError) as caught:
        LmdbCatalogStore(tmp_path)
    assert caught.value.filename == str(tmp_path / CATALOG_NAME)


# Decisions


def test_the_decision_number_is_never_lowered(opener: Opener) -> None:
    store = opener()
    store.commit([decision(8)], store.head.epoch)
    store.commit([decision(7)], store.head.epoch)
    assert opener().head.decision == 8


def test_expired_batch_outcomes_are_deleted(store: LmdbCatalogStore, clock: Clock) -> None:
    epoch = store.head.epoch
    store.commit([decision(n, keep_s=n + 0.5) for n in range(1, 11)], epoch)
    # Decided once more, as after a restart: the later time holds.
    store.commit([decision(3, keep_s=50)], epoch)
    clock.now = NOW + 6.2
    remembered = [n for n in range(1, 11) if store.outcome(batch_id(n))]
    assert remembered == [3, 6, 7, 8, 9, 10]
    store.commit([decision(20), decision(21)], epoch)
    assert count(store, OUTCOMES) == 6 + 2
    clock.now = NOW + 100
    store.commit([decision(22), decision(23)], epoch)
    assert count(store, OUTCOMES) == count(store, OUTCOME_ENDS) == 4


def test_commit_deletes_a_bounded_number_of_expired_batches(store: LmdbCatalogStore, clock: Clock) -> None:
    epoch, factor = store.head.epoch, catalog_store.FORGET_FACTOR
    store.commit([decision(n, keep_s=1) for n in range(1, 101)], epoch)
    assert count(store, OUTCOMES) == 100
    clock.now = NOW + 10
    store.commit([decision(1000)], epoch)
    assert count(store, OUTCOMES) == 100 - factor + 1
    store.commit([], epoch)
    assert count(store, OUTCOMES) == 100 - factor + 1


def test_full_catalog_refuses_the_commit_and_stays_usable(opener: Opener) -> None:
    store = opener(map_bytes=512 << 10)
    epoch = store.head.epoch
    store.commit([decision(1, [record("/a")])], epoch)
    many = [record(f"/{number}/{'x' * 900}") for number in range(1000)]
    with pytest.raises(Full, match="not enough space for 1,001 catalog entries"):
        store.commit([decision(2, [record("/a", 2)]), decision(3, many)], epoch)
    assert loaded(store) == {"/a": record("/a")}
    store.commit([decision(2, [record("/a", 2)])], epoch)
    assert loaded(store) == {"/a": record("/a", 2)}


# Crashes


def as_after_a_crash(store: LmdbCatalogStore, path: Path) -> Path:
    """The files of a catalog that is open."""
    shutil.copytree(store.path, path, ignore=shutil.ignore_patterns("LOCK", "*-lock"))
    return path


def test_decisions_are_recovered_from_the_journal_after_a_crash(
    opener: Opener, tmp_path: Path, clock: Clock
) -> None:
    store = opener()
    server = KnownServer(3, b"s" * 16, "web-3")
    for each in (
        decision(1, [record("/a"), record("/b")]),
        decision(2, [record("/a", 2)], ["/b"]),
        decision(3, server=server),
    ):
        store.commit([each], store.head.epoch)
    assert not pages_without_journal(store), "or this is no test of the journal"
    crashed = as_after_a_crash(store, tmp_path / "crashed")
    assert loaded(store) == {"/a": record("/a", 2)}
    clock.now += 50
    for epoch in (2, 3):
        again = LmdbCatalogStore(crashed, wall_clock=clock)
        assert (again.head.epoch, again.head.decision, again.head.servers) == (epoch, 3, [server])
        assert loaded(again) == {"/a": record("/a", 2)}
        assert again.outcome(batch_id(1)) == RememberedBatch(1, NOW + 600)
        again.close()


def test_crash_after_any_commit_loses_no_decision(opener: Opener, tmp_path: Path) -> None:
    """Whatever LMDB has taken in by then, and however often the journal was begun again."""
    store = opener()
    for number in range(1, 13):
        store.commit([decision(number, [record("/a", number), record(f"/{number}")])], store.head.epoch)
        if number % 5 == 0:
            store._flush_journal()
        again = LmdbCatalogStore(as_after_a_crash(store, tmp_path / str(number)))
        assert again.head.decision == number
        assert loaded(again) == {"/a": record("/a", number)} | {
            f"/{each}": record(f"/{each}") for each in range(1, number + 1)
        }
        again.close()


def test_idle_catalog_checkpoints_decisions_into_lmdb(store: LmdbCatalogStore) -> None:
    assert store.rest() is None
    store.commit([decision(1, [record("/a")])], store.head.epoch)
    wait_s = store.rest()
    assert wait_s is not None and 0 < wait_s < 1
    assert not pages_without_journal(store)
    store._committed_at -= wait_s
    assert store.rest() is None
    assert pages_without_journal(store) == 1


def test_full_journal_is_checkpointed_and_reused(opener: Opener, tmp_path: Path) -> None:
    store = opener()
    size = (store.path / JOURNAL_NAME).stat().st_size
    expected = {}
    for number in range(1, 60):
        pages = [record(f"/{number % 7}/{page}/{'x' * 900}", number) for page in range(50)]
        store.commit([decision(number, pages)], store.head.epoch)
        expected |= {page.name: page for page in pages}
    assert pages_without_journal(store)
    assert (store.path / JOURNAL_NAME).stat().st_size == size
    again = LmdbCatalogStore(as_after_a_crash(store, tmp_path / "crashed"))
    assert loaded(again) == expected == loaded(store)
    again.close()


def test_a_catalog_that_was_closed_is_one_file_that_names_its_format(opener: Opener) -> None:
    store = opener()
    store.commit([decision(1, [record("/a")])], store.head.epoch)
    store.close()
    assert not (store.path / JOURNAL_NAME).exists()
    with lmdb.open(str(store.path / CATALOG_NAME), subdir=False, max_dbs=8, readonly=True) as environment:
        meta = environment.open_db(b"meta", create=False)
        with environment.begin(db=meta) as txn:
            assert msgpack.unpackb(txn.get(b"head"))["format"] == 5


WRITER = dedent("""
    # Makes decisions, each of two pages of one version and a removal, prints those that are durable; kills
    # itself after so many microseconds.
    import os, signal, sys, threading, time
    from pathlib import Path
    from dws.protocol.messages import Record
    from dws.catalog.disk.catalog_store import LmdbCatalogStore
    from dws.stores.interface import Decision

    store = LmdbCatalogStore(Path(sys.argv[1]))

    def record(name, version):
        return Record(name, version, b"b" * 16, 10, b"d" * 32, b"", "x", 1.5, 1)

    begun = threading.Event()

    def die():
        begun.wait()
        time.sleep(int(sys.argv[2]) / 1e6)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=die, daemon=True).start()
    number = store.head.decision
    while True:
        made = []
        for _ in range(3):
            number += 1
            puts = [record("/left", number), record("/right", number), record(f"/only/{number}", number)]
            batch, gone = number.to_bytes(16, "big"), [f"/only/{number - 1}"]
            made.append(Decision(number, batch, number, puts, gone, 1e12))
        store.commit(made, store.head.epoch)
        os.write(1, b"%d\\n" % number)
        begun.set()
""")


@pytest.mark.slow
def test_a_killed_balancer_leaves_decisions_whole(tmp_path: Path) -> None:
    decided = 0
    for starts, delay_us in enumerate((2_000, 19_000, 40_000, 77_700), 1):
        command = [sys.executable, "-c", WRITER, tmp_path, str(delay_us)]
        child = subprocess.run(command, capture_output=True, cwd=ROOT, text=True, check=False)
        assert child.returncode == -signal.SIGKILL, child.stderr
        acknowledged = [int(line) for line in child.stdout.split()]
        store = LmdbCatalogStore(tmp_path)
        assert store.head.epoch == 2 * starts
        last = store.head.decision
        assert last >= max(acknowledged, default=decided) and last % 3 == 0
        if last:
            assert loaded(store).keys() == {"/left", "/right", f"/only/{last}"}
            assert {each.version for each in store.load()} == {last}
            assert all(store.outcome(batch_id(number)) for number in range(1, last + 1))
        assert store.outcome(batch_id(last + 1)) is None
        decided = last
        store.close()
    assert decided > 10


# Rebuilding


SERVERS = [KnownServer(1, b"s" * 16, "web-1"), KnownServer(2, b"t" * 16, "web-2")]


def test_rebuild_creates_a_catalog_from_records_and_keeps_the_old_file(opener: Opener, clock: Clock) -> None:
    store = opener()
    store.commit([decision(5, [record("/old")])], 1)
    path, first = store.path, store.head
    store.close()
    told = [(first.epoch, first.nonce), (4, 44)]
    records = [record(f"/{number}", number) for number in range(25_000)]
    kept = write_rebuilt(path, b"c" * 16, 1 << 20, SERVERS, iter(records), decision=70, starts=told)

    store = opener()
    assert store.head.epoch == (1 << 20) + 1
    assert (store.head.cluster, store.head.decision, store.head.servers) == (b"c" * 16, 70, SERVERS)
    assert loaded(store) == {each.name: each for each in records}
    assert all(store.knows_start(*start) for start in told)
    assert store.head.rebuilt
    assert store.outcome(batch_id(5)) is None
    assert opener().head.rebuilt

    # The old one can be looked into, in a place of its own.
    assert kept == path / f"{CATALOG_NAME}.before-rebuild-1"
    (path / "kept").mkdir()
    kept.rename(path / "kept" / CATALOG_NAME)
    old = LmdbCatalogStore(path / "kept", wall_clock=clock)
    assert (old.head.cluster, old.head.epoch, old.head.rebuilt) == (first.cluster, 2, False)
    assert loaded(old).keys() == {"/old"}
    old.close()


def test_rebuilds_keep_every_catalog_before_them(tmp_path: Path) -> None:
    made = [
        write_rebuilt(tmp_path / "new", b"c" * 16, epoch, [], [record(f"/{epoch}")]) for epoch in (5, 6, 7)
    ]
    name = tmp_path / "new" / f"{CATALOG_NAME}.before-rebuild"
    assert made == [None, name.with_name(f"{name.name}-1"), name.with_name(f"{name.name}-2")]
    store = LmdbCatalogStore(tmp_path / "new")
    assert loaded(store).keys() == {"/7"}
    store.close()


def test_a_rebuild_that_fails_leaves_the_old_catalog(opener: Opener) -> None:
    store = opener()
    store.commit([decision(1, [record("/old")])], 1)
    store.close()
    path, before = store.path, sorted(os.listdir(store.path))

    def broken() -> Iterator[Record]:
        yield record("/new")
        raise RuntimeError("the server went away")

    with pytest.raises(RuntimeError, match="went away"):
        write_rebuilt(path, b"c" * 16, 9, [], broken())
    many = (record(f"/{number}/{'x' * 900}") for number in range(1000))
    with pytest.raises(Full, match="not enough space to rebuild"):
        write_rebuilt(path, b"c" * 16, 9, [], many, map_bytes=512 << 10)
    assert sorted(os.listdir(path)) == before
    store = opener()
    assert (store.head.epoch, store.head.rebuilt) == (2, False)
    assert loaded(store).keys() == {"/old"}


@pytest.mark.parametrize("call", ["link", "rename"])
def test_a_rebuild_killed_on_its_last_steps_leaves_the_old_catalog(opener: Opener, call: str) -> None:
    """The process ends before the old catalog has its second name, or before the new one is renamed."""
    store = opener()
    store.commit([decision(1, [record("/old")])], 1)
    store.close()
    script = dedent(f"""
        import os, signal, sys
        from pathlib import Path
        from dws.catalog.disk.catalog_rebuild import write_rebuilt

        def die(*_):
            os.kill(os.getpid(), signal.SIGKILL)

        if {call!r} == "link":
            os.link = die
        else:
            Path.rename = die
        write_rebuilt(Path(sys.argv[1]), b"c" * 16, 9, [], [])
    """)
    child = subprocess.run([sys.executable, "-c", script, store.path], cwd=ROOT, check=False)
    assert child.returncode == -signal.SIGKILL
    store = opener()
    assert loaded(store).keys() == {"/old"}
    assert not store.head.rebuilt
    left = {name for name in os.listdir(store.path) if "rebuil" in name}
    assert left == set()


@pytest.mark.parametrize(
    ("name", "expires"),
    [
        ("/a", 0),
        ("/blog/_dws-releases/state", 0),
        ("/_dws/s3/buckets/site", 0),
        ("/blog/_dws-releases/turn", 1),
        ("/_dws-releases/next", 1),
        ("/_dws/s3/uploads/site/id", 2 + 7 * 86_400),
        ("/_dws/s3/parts/site/id/00001", 2 + 7 * 86_400),
    ],
)
def test_after_a_rebuild_only_temporary_pages_expire(tmp_path: Path, name: str, expires: int) -> None:
    copy = Record(name, 1, b"b" * 16, 10, b"d" * 32, b"", "", 1.5, RECORD_FORMAT, expires=99)
    write_rebuilt(tmp_path, b"c" * 16, 9, [], [copy])
    rebuilt = LmdbCatalogStore(tmp_path)
    ends = [each.expires for each in rebuilt.load()]
    rebuilt.close()
    assert ends == [expires]
