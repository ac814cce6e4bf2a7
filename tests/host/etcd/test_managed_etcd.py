"""Real members of the etcd that dws manages, started and changed as the agents and the coordinator do."""

import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dws.auth.keys import ClusterKeys
from dws.errors import DwsError, Full, Refused, Unreachable
from dws.host.agent.nodes import SeatMonitor
from dws.host.directory import HostDirectory, Identity
from dws.host.etcd import relay, seats
from dws.host.etcd.admin import EtcdAdmin
from dws.host.etcd.member import peer_url
from dws.host.etcd.upkeep import Upkeep
from dws.host.roster import Host, Roster, Seat
from dws.runtime.processes import Backoff, NodeProcess
from dws.stores.etcd.connection import Done, tls_context
from dws.stores.etcd.store import Etcd
from dws.stores.etcd.survey import MemberWatch, Status
from dws.stores.shared_log import Put, Transaction
from tests.support.ports import free_ports
from tests.support.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not seats.can_vote(), reason="there is no etcd (Debian: etcd-server)"),
]

WRITE = Transaction((), (Put("a", b"1"),))
PATIENT_S = 30.0


def retry(action: Callable[[], object]) -> None:
    give_up = time.monotonic() + 2 * PATIENT_S

    def attempt() -> bool:
        try:
            action()
        except DwsError:
            if time.monotonic() > give_up:
                raise
            return False
        return True

    until(attempt, "etcd to accept the request")


class Hosts:
    """Host directories that share a roster. Each host has the key file after another rotation."""

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self._path = path
        self._stack = stack
        self._keys = ClusterKeys.new(datetime.now(UTC))
        self.roster = Roster(id="test", hosts=(), etcd_id="first")
        self.nodes: dict[str, NodeProcess] = {}

    def directory(self, name: str) -> HostDirectory:
        return HostDirectory(self._path / f"host #{name}")

    def etcd(self, name: str) -> Etcd:
        return self._stack.enter_context(closing(Etcd.parse(self._peers(name))))

    def admin(self, name: str) -> EtcdAdmin:
        return self._stack.enter_context(closing(EtcdAdmin(self._peers(name))))

    def add(self, name: str, address: str) -> Host:
        """Add a voter. The first one must be called "a"."""
        directory = self.directory(name)
        directory.path.mkdir()
        directory.save_identity(Identity(name))
        self._keys = self._keys.rotated(datetime.now(UTC), timedelta(0))
        self._keys.save(directory.keys)
        host = Host(id=name, name=name, address=address, port=free_ports(6)[0])
        cluster = ",".join(f"{each.name}={peer_url(each)}" for each in (*self.roster.hosts, host))
        seat = Seat(name, cluster, is_first=name == "a")
        host = self._save(replace(host, seat=seat))
        admin = self.admin("a")
        if seat.is_first:
            self._start(host)
            retry(admin.members)
        else:
            retry(lambda: admin.add_learner(peer_url(host)))
            [learner] = (each for each in admin.members() if each.is_learner)
            with pytest.raises(Refused, match="not running"):
                admin.promote(learner.id)
            self._start(host)
            retry(lambda: admin.promote(learner.id))
        return self._save(replace(host, seat=replace(seat, is_voter=True)))

    def kill(self, name: str) -> None:
        self.nodes[name].signal(signal.SIGKILL)
        self.nodes[name].wait(time.monotonic() + PATIENT_S)

    def _peers(self, name: str) -> str:
        return seats.peers_of(self.directory(name), self.roster)

    def _save(self, host: Host) -> Host:
        self.roster = self.roster.with_host(host)
        self.directory(host.name).save_roster(self.roster)
        return host

    def _start(self, host: Host) -> None:
        directory = self.directory(host.name)
        flags, data = seats.arguments(directory, host), seats.seat_directory(directory, host.seat)
        self.nodes[host.name] = NodeProcess(host.name, "etcd", flags, data, directory.path / "log", Backoff())
        self.nodes[host.name].start()
        self._stack.callback(self.kill, host.name)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def test_client_follows_etcd_to_a_new_member(
    hosts: Hosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dws.stores.etcd.survey._EVERY_S", 0.1)
    monkeypatch.setattr("dws.stores.etcd.survey._CLOSE_S", PATIENT_S)
    hosts.add("a", "127.13.0.2")
    running, restarted = hosts.etcd("a"), hosts.etcd("a")
    with closing(MemberWatch(running, tmp_path)) as watch:
        watch.start()
        hosts.add("b", "127.13.0.3")
        until(lambda: [each.is_learner for each in watch.members] == [False, False], "two voters")
        admin = hosts.admin("b")
        first, second = admin.members()
        retry(lambda: admin.remove(first.id))
        hosts.kill("a")
        retry(lambda: running.transact(WRITE, PATIENT_S))
    with closing(MemberWatch(restarted, tmp_path)) as watch:
        watch.start()
        [only] = until(lambda: watch.members, "the saved member to be found")
        assert (only.name, only.is_leader, only.is_managed, only.quota_bytes) == ("b", True, True, 2 << 30)
        assert restarted.transact(WRITE, PATIENT_S).done
    with pytest.raises(Refused, match="no majority"):
        admin.remove(second.id)


def test_member_refuses_strangers_and_never_starts_empty(hosts: Hosts) -> None:
    host, directory = hosts.add("a", "127.13.0.2"), hosts.directory("a")
    anonymous = Etcd(replace(hosts.etcd("a").address, cert="", key=""))
    with closing(anonymous), pytest.raises(Unreachable, match="certificate"):
        anonymous.transact(WRITE, PATIENT_S)

    hosts.kill("a")
    seats.remove_former_seats(directory, host.seat)
    assert not seats.has_lost_data(directory, host.seat)
    shutil.rmtree(seats.seat_directory(directory, host.seat) / "member" / "member" / "wal")
    hosts.nodes["a"].start()
    until(lambda: "an empty member could undo" in (directory.path / "log").read_text(), "the refusal")
    seats.remove_former_seats(directory, None)
    assert not seats.seat_directory(directory, host.seat).exists()


def test_only_the_member_with_a_flipped_value_asks_for_its_replacement(hosts: Hosts) -> None:
    *_, host = (hosts.add(name, f"127.13.0.{number}") for number, name in enumerate("abc", 2))
    puts = (*(Put(f"key-{number}", b"") for number in range(20)), Put("last", b"value-0"))
    retry(lambda: hosts.etcd("c").transact(Transaction((), puts), PATIENT_S))
    hosts.nodes["c"].terminate()
    hosts.nodes["c"].wait(time.monotonic() + PATIENT_S)
    [database] = seats.seat_directory(hosts.directory("c"), host.seat).rglob("db")
    database.write_bytes(database.read_bytes().replace(b"value-0", b"value-1"))
    hosts.nodes["c"].start()
    with closing(Upkeep(hosts.directory("b"))) as healthy, closing(Upkeep(hosts.directory("c"))) as damaged:
        until(lambda: damaged.step() and healthy.step() and damaged.damaged_seat, "the comparison")
    state = SeatMonitor(hosts.directory("c")).check(hosts.roster, host, None, damaged.damaged_seat)
    assert state.lost_seat == "c" and state.problem and not healthy.damaged_seat


def test_upkeep_frees_a_full_etcd_without_a_balancer(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.host.etcd.upkeep.QUOTA_BYTES", 4 << 20)
    host, directory = hosts.add("a", "localhost"), hosts.directory("a")
    etcd = hosts.etcd("a")
    for _ in range(6):
        etcd.transact(Transaction((), (Put("a", bytes(1 << 20)),)), PATIENT_S)
    alarm = {"action": "ACTIVATE", "memberID": "7", "alarm": "NOSPACE"}
    etcd.members.call("maintenance/alarm", alarm, Done, PATIENT_S, may_repeat=True)
    with pytest.raises(Full):
        etcd.transact(WRITE, PATIENT_S)
    [database] = seats.seat_directory(directory, host.seat).rglob("db")
    until(lambda: database.stat().st_size > 6 << 20, "etcd to write its database")
    with closing(Upkeep(directory)) as upkeep:
        until(lambda: upkeep.step() and database.stat().st_size < 4 << 20, "the database to shrink")
    assert etcd.transact(WRITE, PATIENT_S).done


@pytest.mark.release
def test_relay_delivers_messages_after_a_proposal_to_a_member_without_a_leader(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, other = hosts.add("a", "127.13.0.2"), hosts.add("b", "127.13.0.3")
    etcd = hosts.etcd("a")
    hosts.kill("b")

    def status() -> Status:
        return etcd.members.call("maintenance/status", {}, Status, PATIENT_S, may_repeat=True)

    until(lambda: not status().leader, "the member to lose its leader")
    header = status().header
    # In protobuf, fields 1 to 4 are a message's type, recipient, sender and term.
    recipient = bytes(header.member_id >> 7 * it & 0x7F | 0x80 * (it < 9) for it in range(10))
    proposal, heartbeat = b"\x08\x02\x10" + recipient, b"\x08\x08\x10" + recipient + b"\x18\x07\x20\x7f"

    def parts() -> Iterator[bytes]:
        yield from (len(proposal).to_bytes(8), proposal)
        give_up = time.monotonic() + PATIENT_S
        while status().leader != 7:
            assert time.monotonic() < give_up, "no heartbeat has arrived"
            yield from (len(heartbeat).to_bytes(8), heartbeat)

    stream = parts()
    monkeypatch.setattr(relay, "_get", lambda *_: SimpleNamespace(read=lambda _size: next(stream, b"")))
    headers = {"X-Etcd-Cluster-ID": f"{header.cluster_id:x}", "X-Server-Version": "3.4.0"}
    relay._carry(other, own, header.member_id, headers, tls_context(etcd.address))
    assert next(stream, None) is None
