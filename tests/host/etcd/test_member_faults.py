"""The rules for etcd's versions and crashes."""

import builtins
import errno
from functools import partial
from types import SimpleNamespace

import pytest

from dws.host.agent.nodes import SeatMonitor
from dws.host.directory import HostDirectory
from dws.host.etcd import seats
from dws.host.etcd.member import ROOM_BYTES, Replacements, crash_in, version_problem
from dws.host.roster import Host, Roster, Seat
from tests.stores.interruptions import failing


@pytest.mark.parametrize(
    ("cluster", "own", "is_voter", "words"),
    [
        ("3.4.23", "3.5.16", False, ""),
        ("3.5.30", "3.5.9", False, ""),
        ("3.5.16", "", False, ""),
        ("", "3.6.5", True, ""),
        ("", "3.3.25", False, "needs 3.4"),
        ("3.5.16", "3.4.23", True, "needs 3.5"),
        ("3.4.23", "3.6.5", True, "Install etcd 3.5"),
        ("3.5.19", "3.6.5", True, "First run etcd 3.5.26"),
        ("3.5.20", "3.6.5", True, ""),
        ("3.5.25", "3.6.5", False, "First run etcd 3.5.26"),
        ("3.5.26", "3.6.5", False, ""),
        ("3.9.1", "3.10.0", False, ""),
    ],
)
def test_member_may_be_one_minor_version_ahead_of_its_cluster(cluster, own, is_voter, words):
    host = Host(id="a", name="a", address="a", etcd_version=own, seat=Seat("a", is_voter=is_voter))
    problem = version_problem(Roster(id="r", hosts=(host,), etcd_id="e", etcd_version=cluster), host)
    assert words in problem and bool(words) == bool(problem)


def fatal(message, error=""):
    return f'{{"level":"fatal","msg":"{message}","error":"{error}","stacktrace":"main.main\\n\\tlock.go:28"}}'


@pytest.mark.parametrize(
    ("line", "is_damage", "words"),
    [
        ("panic: tocommit(81) is out of range [lastIndex(52)].", True, "rollback"),
        (fatal("failed to read WAL, cannot be repaired", "walpb: crc mismatch"), True, "damaged"),
        (fatal("failed to open database", "invalid database"), True, "damaged"),
        (fatal("failed to open WAL", "no space left on device"), False, "disk is full"),
        (fatal("failed to open WAL", "open 0.wal: permission denied"), False, "permission denied"),
        (fatal("failed to open WAL", "fileutil: file already locked"), False, "already locked"),
        (fatal("discovery failed", "listen tcp: bind: address already in use"), False, "already in use"),
        (fatal("discovery failed", "incompatible with current running cluster"), False, "version"),
        (fatal("invalid downgrade; server version is lower"), False, "version"),
        (fatal("failed to unmarshal mvccpb.KeyValue", "unexpected EOF"), True, "damaged"),
        (fatal("range failed to find revision pair"), True, "damaged"),
        ("panic: runtime error: slice bounds out of range [:8] with capacity 5", True, "damaged"),
        (fatal("something new"), False, "something new"),
    ],
)
def test_only_unusable_data_is_a_reason_for_a_new_member(line, is_damage, words):
    crash = crash_in(line)
    assert crash.is_damage == is_damage and words in crash.text and ".go" not in crash.text


def test_replacement_needs_a_second_crash_and_free_space_and_is_not_repeated_soon():
    replacements = Replacements()
    assert replacements.obstacle("first", 1, ROOM_BYTES, 0.0)
    assert replacements.obstacle("first", 2, ROOM_BYTES - 1, 0.0)
    assert not replacements.obstacle("first", 2, ROOM_BYTES, 0.0)
    assert not replacements.obstacle("first", 3, ROOM_BYTES, 10.0)
    assert replacements.obstacle("second", 2, ROOM_BYTES, 60.0)
    assert not replacements.obstacle("second", 2, ROOM_BYTES, 4000.0)


def test_member_is_not_replaced_while_its_database_cannot_be_read(tmp_path, monkeypatch):
    directory, host = HostDirectory(tmp_path), Host(id="a", name="a", address="a", seat=Seat("a"))
    data = seats.seat_directory(directory, host.seat)
    (database := data / "member/member/snap/db").parent.mkdir(parents=True)
    database.touch()
    monkeypatch.setattr("dws.host.agent.nodes.free_disk_bytes", lambda path: ROOM_BYTES)
    crash = crash_in("fatal error: fault")
    node = SimpleNamespace(data=data, crash=crash, crashes=9, is_running=lambda: True)
    check = partial(SeatMonitor(directory).check, Roster(id="r", hosts=(host,)), host, node)
    with failing(builtins, "open", errno.EIO):
        assert not check().lost_seat
    assert not check().lost_seat, "the crashes during the errors do not count"
    node.crashes = 2
    assert check().lost_seat == "a"
