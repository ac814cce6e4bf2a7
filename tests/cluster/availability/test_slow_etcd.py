"""An etcd whose answers are late, as with busy disks or far away, and a balancer with a slow line to it: real
processes, with proxies between each balancer and each member."""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import dws
from dws.protocol.config import Config
from dws.protocol.limits import BATCH_MAX_PAGES, NAME_MAX_BYTES
from loadgen.drill.cluster import DrillCluster
from loadgen.drill.relay import BACK, Relay
from tests.cluster.availability.test_several_balancers import needs_etcd
from tests.support.launcher.cluster import accepts_uploads
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, needs_etcd]

#: For calls that take some seconds, on a machine that is slow.
PATIENT_S = 120.0
LINE_BYTES_S = 1e6
LARGE_ENTRIES = 6
MEMORY = "/dev/shm"
MEMBERS_BYTES = 1 << 30


class ClusterFarFromEtcd(DrillCluster):
    """relays: balancer → its line to the members of etcd."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, 2, Config(), balancers=3)
        self.relays: dict[str, Relay] = {}

    def _peers_of(self, name: str, number: int) -> str:
        members = (*self.members[number - 1 :], *self.members[: number - 1])
        relay = self.relays[name] = self._resources.enter_context(Relay())
        addresses = [relay.listen(("127.0.0.1", 0), (member.host, member.port)) for member in members]
        return f"etcd://{','.join(f'{host}:{port}' for host, port in addresses)}"

    def answers_late(self, delay_s: float, is_far: bool) -> None:
        for relay in self.relays.values():
            relay.delays_handshakes = is_far
            relay.delay(delay_s, BACK)

    def lives(self) -> int:
        """How often some balancer began to lead."""
        return sum(self.nodes[name].log.read_text().count("now the leader") for name in self.balancers)


@contextmanager
def started(directory: Path) -> Iterator[tuple[ClusterFarFromEtcd, dws.Client]]:
    with (
        ClusterFarFromEtcd(directory) as cluster,
        dws.connect(cluster.endpoint, timeout_s=PATIENT_S) as client,
    ):
        until(lambda: sum(map(accepts_uploads, client.status().servers)) == 2, "both servers to join")
        yield cluster, client


def behind(client: dws.Client) -> dict[str, int]:
    """Balancer that follows → how many entries it has yet to take in."""
    return {each.name: each.behind for each in client.status().balancers if each.state == "following"}


@pytest.fixture
def in_memory(tmp_path: Path) -> Iterator[Path]:
    """On a disk that other tests keep busy, etcd's syncs would add to the delay without a bound."""
    has_room = shutil.disk_usage(MEMORY).free > MEMBERS_BYTES
    with TemporaryDirectory(dir=MEMORY if has_room else tmp_path) as directory:
        yield Path(directory)


@pytest.mark.timeout(400)
def test_leadership_is_stable_despite_slow_etcd_replies(in_memory: Path, is_release_run: bool) -> None:
    # Even the shorter time spans several leases.
    steady_s = 60.0 if is_release_run else 8.0
    with started(in_memory) as (cluster, client):
        # A busy disk delays only replies. Distance also delays each handshake, and a handshake and a request
        # together must fit into the 1.4 s timeout of a lease renewal: a timeout closes its connection.
        for delay_s, is_far in ((0.25, True), (1.0, False)):
            cluster.answers_late(delay_s, is_far)
            client.put({f"/{delay_s}/first": b"1"})
            lives = cluster.lives()
            over = time.monotonic() + steady_s
            while (now := time.monotonic()) < over:
                client.put({f"/{delay_s}/{now}": b"1"})
            assert cluster.lives() == lives, f"the leader changed with a delay of {delay_s} s"


def test_a_balancer_catches_up_with_large_entries_over_a_slow_line(tmp_path: Path) -> None:
    with started(tmp_path) as (cluster, client):
        away = next(iter(until(lambda: behind(client), "two to follow")))
        cluster.kill(away)
        for number in range(LARGE_ENTRIES):
            # One entry of the log each.
            names = [f"/{number}-{page}-".ljust(NAME_MAX_BYTES, "x") for page in range(BATCH_MAX_PAGES)]
            client.put(dict.fromkeys(names, b""))
        cluster.relays[away].slow(LINE_BYTES_S)
        cluster.start(away)
        began = time.monotonic()
        until(lambda: behind(client).get(away) == 0, f"{away} to have it all")
        print(f"caught up in {time.monotonic() - began:.1f} s")
        assert "copying" not in cluster.nodes[away].log.read_text()
