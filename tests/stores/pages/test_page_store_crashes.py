"""What a failing disk, a kill or a lost file leaves of a page store."""

import errno
import os
import signal
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from dws.errors import Refused
from dws.protocol.messages import Dropped
from dws.runtime.files.store_directory import SyncFailed
from dws.stores.interface import WriteStaged
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.interruptions import failing
from tests.stores.pages.samples import (
    INLINE,
    Opener,
    blob,
    brute_sums,
    codes,
    content,
    dropping,
    file_name,
    page_file,
    page_file_names,
    put,
    staging,
    storing,
    verify,
    whole_manifest,
)

ROOT = Path(__file__).resolve().parents[3]


# A disk that fails


@pytest.mark.parametrize("call", ["fdatasync", "fsync"])
def test_failed_sync_blocks_commits_until_the_store_is_reopened(opener: Opener, call: str) -> None:
    store = opener()
    store.commit(staging(1, content("/p", 1, INLINE + 1)))
    with failing(os, call, errno.EIO), pytest.raises(SyncFailed, match="Input/output error"):
        store.commit([storing(store, blob("/p", 1, INLINE + 1, 1), blob("/q", 1, 1))])
    with pytest.raises(Refused, match="reopen the store"):
        store.commit([storing(store, blob("/q", 1, 1))])
    assert store.record("/q", 1) is None
    store = opener()
    assert whole_manifest(store, 10) == []
    assert page_file_names(store.path) == set()
    assert put(store, "/q", 1, 1).code == ""


def test_page_is_absent_after_a_failed_sync_and_a_reopen(opener: Opener) -> None:
    store = opener()
    put(store, "/p", 1, 1)
    with failing(os, "fdatasync", errno.EIO), pytest.raises(SyncFailed, match="Input/output error"):
        put(store, "/q", 1, 1)
    assert [record.name for record in whole_manifest(opener(), 10)] == ["/p"]


def test_failed_staging_write_blocks_later_commits(store: LmdbPageStore) -> None:
    with failing(os, "pwrite", errno.EIO), pytest.raises(OSError, match="Input/output error"):
        store.commit([WriteStaged(1, 0, b"x")])
    with pytest.raises(Refused):
        store.commit([])


@pytest.mark.slow
def test_partial_write_stops_the_writer_but_keeps_acknowledged_batches(tmp_path: Path) -> None:
    """A bound on file sizes stands in for a disk that fails in the middle of a write."""
    bounded = f"import resource; resource.setrlimit(resource.RLIMIT_FSIZE, ({3 << 20}, {3 << 20}))\n{WRITER}"
    child = run_writer(tmp_path / "store", 0, [0], bounded)
    assert child.returncode == 1
    assert "OSError" in child.stderr and "File too large" in child.stderr
    check_after_crash(tmp_path / "store", [int(line) for line in child.stdout.split()])


# A crash


WRITER = dedent("""
    # Stores batches of small and large pages in a directory, prints those acknowledged; kills itself so
    # many microseconds after the first of them, if that is not 0.
    import os, signal, sys, threading, time
    from pathlib import Path
    from blake3 import blake3
    from dws.protocol.messages import Record
    from dws.stores.pages.page_store import LmdbPageStore
    from dws.stores.interface import Blob, DropRecords, Dropped, Remember, StoreBatch, WriteStaged

    store = LmdbPageStore(Path(sys.argv[1]), quota_bytes=1 << 34)
    store.commit([Remember(b"c" * 16, 1, 1, 0)])
    mine = (store.identity.incarnation, 1)
    start = 1 + max([int(line) for line in os.environ.get("DONE", "0").split()])

    def record(name, version, size):
        data = blake3(f"{name} {version}".encode()).digest(size)
        return Record(name, version, b"b" * 16, size, blake3(data).digest(), b"", "x", 1.5, 1), data

    begun = threading.Event()

    def die():
        begun.wait()
        time.sleep(int(sys.argv[2]) / 1e6)
        os.kill(os.getpid(), signal.SIGKILL)

    if sys.argv[2] != "0":
        threading.Thread(target=die, daemon=True).start()
    for version in range(start, start + 3000, 3):
        ops = []
        for v in range(version, version + 3):
            large, large_bytes = record("/large", v, 300_000)
            ops.append(WriteStaged(v, 0, large_bytes))
            small = [Blob(*record(f"/small/{n}", v, 2000)) for n in range(20)]
            ops.append(StoreBatch([*small, Blob(large, None, v)], *mine))
        if version > start + 9:
            gone = [Dropped("/large", version - 9), Dropped("/small/0", version - 9)]
            ops.append(DropRecords(gone, *mine))
        assert not any(result.code for result in store.commit(ops))
        os.write(1, b"%d\\n%d\\n%d\\n" % (version, version + 1, version + 2))
        begun.set()
""")


def run_writer(path: Path, delay_us: int, done: list[int], script: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", script, path, str(delay_us)]
    environment = os.environ | {"DONE": " ".join(map(str, done))}
    return subprocess.run(command, capture_output=True, cwd=ROOT, env=environment, text=True, check=False)


def check_after_crash(path: Path, acknowledged: list[int]) -> list[int]:
    """Batches are whole or absent, those acknowledged are whole, and nothing else lies about."""
    store = LmdbPageStore(path, quota_bytes=1 << 34)
    records = whole_manifest(store, 500)
    by_version: dict[int, set[str]] = {}
    for record in records:
        by_version.setdefault(record.version, set()).add(record.name)
    whole = {"/large", *(f"/small/{n}" for n in range(20))}
    assert all(found in (whole, whole - {"/large", "/small/0"}) for found in by_version.values())
    assert by_version.keys() >= set(acknowledged)
    assert all(verify(store, record.name, record.version) for record in records)
    assert store.damaged == []
    large = {file_name("/large", version) for version, found in by_version.items() if "/large" in found}
    assert page_file_names(path) == large
    assert os.listdir(path / "staging") == []
    assert store.summary()[1] == brute_sums(records)
    assert store.usage()[:2] == (len(records), sum(record.size for record in records))
    # A reply has a size limit, so a fast writer's log takes several.
    numbers = [first := max(0, store.number - 500)]
    while log := store.changes(numbers[-1], 1000):
        numbers += [change.number for change in log]
    assert numbers == list(range(first, store.number + 1))
    store.close()
    return sorted(by_version)


@pytest.mark.slow
def test_a_killed_writer_leaves_batches_whole_or_absent(tmp_path: Path) -> None:
    path, done = tmp_path / "store", [0]
    for delay_us in (3_000, 21_000, 47_000, 90_000, 133_700):
        child = run_writer(path, delay_us, done, WRITER)
        assert child.returncode == -signal.SIGKILL, child.stderr
        done = check_after_crash(path, [int(line) for line in child.stdout.split()]) or [0]
    assert len(done) > 10


def test_opening_deletes_leftovers(opener: Opener) -> None:
    store = opener()
    put(store, "/held", 1, INLINE + 1)
    store.commit(staging(3, b"staged"))
    beside, elsewhere = page_file(store, "/held", 1), page_file(store, "/gone", 2)
    assert beside.parent != elsewhere.parent
    for leftover in (beside.with_name(file_name("/held", 2)), beside.with_name("junk"), elsewhere):
        leftover.write_bytes(b"left over")
    store = opener()
    assert page_file_names(store.path) == {file_name("/held", 1), "junk"}
    assert os.listdir(store.path / "staging") == []
    assert store.get("/held", 1) == content("/held", 1, INLINE + 1)
    assert store.damaged == []


def test_a_record_without_its_file_is_reported(opener: Opener) -> None:
    store = opener()
    for name in ("/a", "/b"):
        put(store, name, 1, INLINE + 1)
    page_file(store, "/a", 1).unlink()
    store = opener()
    assert store.damaged == [Dropped("/a", 1)]
    assert store.record("/a", 1) is not None
    assert store.get("/a", 1) is None
    assert not verify(store, "/a", 1)
    assert verify(store, "/b", 1)
    assert codes(store.commit([dropping(store, ("/a", 1))])) == [""]
    assert opener().damaged == []
