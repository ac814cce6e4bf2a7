"""A mutex of LMDB is released if damage has locked it, and never because its holder is slow."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from dws.host.agent.scrubber import Scrubber
from dws.host.directory import HostDirectory
from dws.stores.lmdb_mutexes import MUTEX_OFFSETS, MutexWatch
from tests.support.waiting import WITHIN_S, until

pytestmark = pytest.mark.skipif(not MUTEX_OFFSETS, reason="the lock file's layout is unknown on this machine")
WAITERS_BIT = 31
USER = """
import lmdb, sys
environment = lmdb.open(sys.argv[1], subdir=False)
held = environment.begin(write=sys.argv[2] == "holds writer")
print(flush=True)
sys.stdin.read()
environment.begin(write=sys.argv[2] == "writer").abort()
"""


@pytest.fixture
def lock(tmp_path: Path) -> Path:
    return tmp_path / "store.mdb-lock"


@contextmanager
def user_of(lock: Path, role: str) -> Iterator["subprocess.Popen[bytes]"]:
    """Run a process that has the store open, and begins a transaction when its input is closed."""
    command = [sys.executable, "-c", USER, lock.with_suffix(".mdb"), role]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as user:
        try:
            assert user.stdout.readline()
            yield user
        finally:
            user.kill()


def word_at(lock: Path, offset: int) -> int:
    return int.from_bytes(lock.read_bytes()[offset : offset + 4], "little")


def flip(lock: Path, offset: int, bit: int) -> None:
    with lock.open("r+b") as file:
        os.pwrite(file.fileno(), (word_at(lock, offset) ^ 1 << bit).to_bytes(4, "little"), offset)


@pytest.mark.parametrize(("role", "bit"), [("reader", 0), ("writer", 29), ("writer", WAITERS_BIT)])
def test_host_wakes_a_process_that_waits_for_a_damaged_mutex(lock: Path, role: str, bit: int) -> None:
    scrubber = Scrubber(HostDirectory(lock.parent / "host"))
    with user_of(lock, role) as user:
        flip(lock, offset := MUTEX_OFFSETS[role == "writer"], bit)
        user.stdin.close()
        until(lambda: word_at(lock, offset) >> WAITERS_BIT, "the process waits")
        for repairs in (0, 1, 1):
            scrubber.release_damaged_mutexes([lock.parent])
            assert len(scrubber.repairs([lock.parent])) == repairs
            assert repairs or user.poll() is None
        assert user.wait(WITHIN_S) == 0


def test_mutex_of_a_slow_writer_stays_locked(lock: Path) -> None:
    watch = MutexWatch()
    with user_of(lock, "holds writer"):
        flip(lock, MUTEX_OFFSETS[1], WAITERS_BIT)
        assert not any(watch.release_damaged(lock) for _ in range(3))
