"""Lives on a store directory: what is looked at after an unclean stop, and when its index is rebuilt.

Lives are objects here, their deaths are left out `end`s; the last words of an interpreter are the test's.
Real deaths are in tests/cluster/storage/test_integrity.py.
"""

import errno
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from textwrap import dedent
from unittest.mock import Mock, patch

import lmdb
import pytest

from dws.errors import Refused
from dws.protocol.config import Config
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES
from dws.stores.pages import consistency_check
from dws.stores.pages.consistency_check import CheckFailed, CheckResult, look, walk
from dws.stores.pages.lifecycle import FAULTS_WITHIN_S, StoreLifecycle
from dws.stores.pages.page_store import LmdbPageStore
from dws.stores.pages.page_tables import inline_key, record_key
from tests.stores.interruptions import failing
from tests.stores.pages.samples import blob, change, page_file, put, spoil, storing
from tests.support.waiting import until

GOOD = CheckResult(text="all is well")


class Lives:
    """Lives on one directory. walked: what looking through it finds; looks: how often that was done."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.walked: CheckResult | BaseException = GOOD
        self.looks = 0
        self.rebuilds = 0

    def look(self, path: Path) -> CheckResult:
        assert path == self.path
        self.looks += 1
        if isinstance(self.walked, BaseException):
            raise self.walked
        return self.walked

    def begin(self) -> StoreLifecycle:
        life = StoreLifecycle(self.path, self.look)
        self.rebuilds += bool(life.rebuilt)
        LmdbPageStore(self.path, quota_bytes=1 << 30, lock=life.lock).close()
        return life

    def die(self, life: StoreLifecycle, *, fault_at: float | None = None) -> None:
        """Unclean; of a fault signal, if a time is given."""
        life.unlock()
        if fault_at is not None:
            (self.path / "faults.log").write_text("Fatal Python error: Segmentation fault\n", "utf-8")
            os.utime(self.path / "faults.log", (fault_at, fault_at))


@pytest.fixture
def lives(tmp_path: Path) -> Lives:
    return Lives(tmp_path / "web-1")


# How the last life ended


def test_consistency_check_also_runs_after_a_clean_stop(lives: Lives) -> None:
    for _ in range(3):
        lives.begin().end()
    assert lives.looks == 2
    assert not (lives.path / "life.json").exists()


def test_healthy_store_is_checked_and_kept_after_an_unclean_stop(lives: Lives) -> None:
    for _ in range(10):
        lives.die(lives.begin())
    assert lives.looks == 9
    assert lives.rebuilds == 0


def test_lifecycle_locks_the_store_directory_exclusively(lives: Lives) -> None:
    life = lives.begin()
    with pytest.raises(Refused, match=str(os.getpid())):
        StoreLifecycle(lives.path, lives.look)
    life.end()
    lives.begin().end()


def test_truncated_marker_file_counts_as_an_unclean_stop(lives: Lives) -> None:
    lives.die(lives.begin())
    (lives.path / "life.json").write_text('{"pid', "utf-8")
    lives.begin().end()
    assert lives.looks == 1


def test_damaged_pages_found_at_startup_are_reported_as_lost(lives: Lives) -> None:
    lives.die(lives.begin())
    lives.walked = CheckResult(damaged=[("/a", 3)])
    assert lives.begin().lost == [("/a", 3)]
    assert lives.rebuilds == 0


# Rebuilding


def test_damage_that_the_last_run_found_is_repaired_without_a_check(lives: Lives) -> None:
    life = lives.begin()
    life.record_failure("a wrong checksum")
    lives.die(life)
    lives.begin().end()
    assert (lives.looks, lives.rebuilds) == (0, 1)


@pytest.mark.parametrize("jump_s", [59.0, 7200.0, -7200.0])
def test_index_is_rebuilt_after_two_segfaults_within_a_minute(lives: Lives, jump_s: float) -> None:
    """Whatever the wall clock says of them."""
    lives.die(lives.begin(), fault_at=10_000.0)
    lives.die(lives.begin(), fault_at=10_000.0 + jump_s)
    assert lives.rebuilds == 0
    life = lives.begin()
    assert "twice" in life.rebuilt
    assert lives.rebuilds == 1
    lives.die(life, fault_at=10_061.0)
    lives.begin().end()
    assert lives.rebuilds == 1, "the new index has a life of its own"


def test_segfault_seen_by_two_startups_counts_once(lives: Lives) -> None:
    """A start that is killed between noting a death and deleting its log leaves both."""
    lives.die(lives.begin(), fault_at=1000.0)
    lives.die(lives.begin(), fault_at=1000.0)
    lives.begin().end()
    assert lives.rebuilds == 0


@pytest.mark.parametrize("between", ["a kill", "time", "a clean stop"])
def test_store_is_kept_if_segfaults_are_far_apart_or_not_consecutive(lives: Lives, between: str) -> None:
    lives.die(lives.begin(), fault_at=1000.0)
    if between == "a kill":
        lives.die(lives.begin())
        lives.die(lives.begin())
    elif between == "a clean stop":
        lives.begin().end()
    life = lives.begin()
    if between == "time":
        life.tick(time.monotonic() + FAULTS_WITHIN_S + 1.0)
    # The wall clock may have been put back meanwhile.
    lives.die(life, fault_at=1010.0 if between != "time" else 990.0)
    lives.begin().end()
    assert lives.rebuilds == 0


def test_interval_between_segfaults_ignores_the_wall_clock(lives: Lives) -> None:
    lives.die(lives.begin(), fault_at=1000.0)
    life = lives.begin()
    life.tick(time.monotonic() + FAULTS_WITHIN_S - 5.0)
    lives.die(life, fault_at=5000.0)
    lives.begin().end()
    assert lives.rebuilds == 1, "it was not a minute yet"


def test_failure_to_clear_the_crash_record_is_only_logged(
    lives: Lives, caplog: pytest.LogCaptureFixture
) -> None:
    lives.die(lives.begin(), fault_at=1000.0)
    life = lives.begin()
    (lives.path / "life.json.new").mkdir()  # as good as a full disk
    life.tick(time.monotonic() + FAULTS_WITHIN_S + 1.0)
    assert "cannot clear the record" in caplog.text
    (lives.path / "life.json.new").rmdir()
    life.end()


def test_inconclusive_check_fails_startup_but_keeps_the_store(lives: Lives) -> None:
    lives.die(lives.begin())
    lives.walked = CheckFailed("it was killed")
    for _ in range(3):
        with pytest.raises(CheckFailed):
            lives.begin()
    lives.walked = GOOD
    lives.begin().end()
    assert lives.rebuilds == 0


def test_lifecycle_refuses_the_directory_of_a_balancer(lives: Lives) -> None:
    lives.path.mkdir()
    (lives.path / "catalog.mdb").touch()
    with pytest.raises(Refused, match="balancer"):
        StoreLifecycle(lives.path, lives.look)
    assert not (lives.path / "life.json").exists()


# Looking


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A store of some pages, closed."""
    store = LmdbPageStore(tmp_path / "store", quota_bytes=1 << 30)
    for number in range(50):
        put(store, f"/small/{number}", 1, 100 * number)
    put(store, "/file", 1, INLINE_MAX_BYTES + 1)
    put(store, "/large", 1, 2 * CHUNK_BYTES + 1)
    store.close()
    return tmp_path / "store"


def test_a_good_store_passes(path: Path) -> None:
    walked = walk(path, 5.0)
    assert (walked.fault, walked.damaged) == ("", [])
    assert walked.text.startswith("52 of 52 records read, 2 files found, 52 of the latest")


def test_a_store_that_was_never_used_passes(tmp_path: Path) -> None:
    (tmp_path / "store.mdb").touch()
    assert look(tmp_path, 5.0).fault == ""
    lmdb.open(str(tmp_path / "store.mdb"), subdir=False, max_dbs=8).close()
    assert look(tmp_path, 5.0).fault == ""
    LmdbPageStore(tmp_path, quota_bytes=1).close()
    assert look(tmp_path, 5.0) == CheckResult(
        text="0 of 0 records read, 0 files found, 0 of the latest pages verified"
    )


KEY = record_key("/small/3", 1)


@pytest.mark.parametrize(
    ("spoil_it", "says"),
    [
        (lambda path: change(path, "records", KEY, b"junk"), "invalid"),
        (lambda path: change(path, "records", KEY, None), "do not match its counters"),
        (lambda path: change(path, "places", inline_key(KEY), None), "records without content"),
        (lambda path: change(path, "meta", b"state", b"\x00"), "checksum"),
        (lambda path: change(path, "meta", b"identity", None), "identity is missing"),
        (lambda path: (path / "store.mdb").write_bytes(b"x" * 40_000), "header"),
    ],
    ids=["a record", "a record less", "bytes less", "state", "identity", "everything"],
)
def test_a_damaged_record_store_does_not_pass(
    path: Path, spoil_it: Callable[[Path], None], says: str
) -> None:
    spoil_it(path)
    assert says in walk(path, 5.0).fault


def test_check_reports_damaged_pages_without_failing_the_store(path: Path) -> None:
    store = LmdbPageStore(path, quota_bytes=1 << 30)
    page_file(store, "/file", 1).unlink()
    spoil(store, "/large", CHUNK_BYTES + 1)
    spoil(store, "/small/7", 1)
    store.close()
    walked = walk(path, 5.0)
    assert walked.fault == ""
    assert sorted(walked.damaged) == [("/file", 1), ("/large", 1), ("/small/7", 1)]


def test_check_detects_a_truncated_store_file(path: Path) -> None:
    size = len((path / "store.mdb").read_bytes().rstrip(b"\0"))  # without the preallocation
    for left in (0.9, 0.6, 0.3, 0.05):
        os.truncate(path / "store.mdb", int(size * left) // 4096 * 4096)
        walked = walk(path, 5.0)
        assert walked.fault or walked.damaged, (left, walked)


def test_check_stops_at_its_time_limit_without_a_fault(path: Path) -> None:
    store = LmdbPageStore(path, quota_bytes=1 << 30)
    store.commit([storing(store, *(blob(f"/more/{number}", 1, 10) for number in range(1000)))])
    store.close()
    walked = look(path, 0.0)
    assert walked.fault == ""
    assert "stopped at the time limit" in walked.text
    assert walked.is_partial


def test_a_store_of_another_format_is_not_rebuilt(path: Path) -> None:
    change(path, "meta", b"format", b"9")
    change(path, "meta", b"read-since", b"4.2.0")
    with pytest.raises(Refused, match="format 9"):
        walk(path, 5.0)


DYING = dedent("""
    import os, signal, sys
    from pathlib import Path
    from dws.stores.pages.lifecycle import StoreLifecycle
    life = StoreLifecycle(Path(sys.argv[1]), None)
    life.enable_fault_log()
    os.kill(os.getpid(), int(sys.argv[2]))
""")


@pytest.mark.parametrize(
    ("number", "is_fault"), [(signal.SIGSEGV, True), (signal.SIGBUS, True), (signal.SIGKILL, False)]
)
def test_fault_log_records_sigsegv_and_sigbus_but_not_sigkill(
    tmp_path: Path, number: int, is_fault: bool
) -> None:
    command = [sys.executable, "-c", DYING, str(tmp_path), str(int(number))]
    assert subprocess.run(command, check=False, capture_output=True).returncode == -number
    assert bool((tmp_path / "faults.log").stat().st_size) == is_fault


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOMEM])
def test_check_does_not_blame_the_index_for_an_error_in_a_segment(path: Path, number: int) -> None:
    with failing(consistency_check, "resume", number), pytest.raises(OSError, match=os.strerror(number)):
        look(path, 5.0)


def test_check_does_not_blame_the_index_for_a_failed_write(path: Path) -> None:
    failure = lmdb.Error(f"mdb_txn_commit: {os.strerror(errno.EIO)}")
    with patch.object(consistency_check, "write_checkpoint", side_effect=failure):
        result = look(path, 5.0)
    assert not result.fault and "cannot update the index" in result.refused


def test_index_is_blamed_for_failed_reads_only_if_they_recur_and_segments_are_readable(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with failing(os, "pread", errno.EIO):
        unreadable = look(path, 5.0)
    crashed = CheckResult("its reader crashed with SIGBUS")
    results = [unreadable, crashed, CheckResult(), crashed, unreadable]
    monkeypatch.setattr(consistency_check, "_walk_once", lambda *_, **__: results.pop(0))
    with failing(os, "preadv", errno.EIO), pytest.raises(consistency_check.CheckFailed, match="cannot read"):
        walk(path, 5.0)
    assert not walk(path, 5.0).fault
    assert walk(path, 5.0).fault == "its header cannot be read: Input/output error"


# Checking while the server runs


@pytest.mark.parametrize("ending", ["kill", "crash", "error"])
def test_full_check_delays_the_start_unless_the_server_was_killed(lives: Lives, ending: str) -> None:
    life = lives.begin()
    if ending == "error":
        life.record_failure()
    lives.die(life, fault_at=1000.0 if ending == "crash" else None)
    life = StoreLifecycle(lives.path, lives.look, lambda path: CheckResult(is_partial=True))
    life.end()
    assert (lives.looks, life.needs_full_check) == ((0, True) if ending == "kill" else (1, False))


def test_requested_check_is_repeated_until_it_finishes(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consistency_check, "walk", Mock(side_effect=[CheckFailed("killed"), CheckResult()]))
    check, clock = consistency_check.BackgroundCheck(path, Config(scrub_bytes_s=0), 0), count(step=3600)
    check.schedule.request()
    until(lambda: check.poll(next(clock)), "the second check has finished")


def test_check_of_an_open_store_writes_nothing(store: LmdbPageStore) -> None:
    put(store, "/file", 1, INLINE_MAX_BYTES + 1)
    put(store, "/not-yet-in-the-index", 2, 10)
    files = [store.path / "store.mdb", *store.path.glob("segments/*")]
    before = [each.read_bytes() for each in files]
    result = walk(store.path, 60.0, is_in_use=True)
    assert result == CheckResult(text=result.text)
    assert [each.read_bytes() for each in files] == before
