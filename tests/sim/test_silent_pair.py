"""Two servers that do not reach each other, in a whole simulated cluster: how long puts take meanwhile.

Times are the simulator's: they do not depend on the machine.
"""

from random import Random
from typing import Any

import pytest

from dws.balancer.balancer import Balancer
from dws.client.upload import PutBatch
from dws.sim.environment.options import Options
from dws.sim.world import World
from tests.client.upload_by_hand import item

PAIR = ("web-1", "web-2")
#: More than a client brings to all servers itself.
DATA = Random(1).randbytes(100_000)


class Cluster(World):
    def __init__(self, servers: int) -> None:
        super().__init__(1, Options(servers=servers, clients=1, fsync_s=0.01))
        self.puts = 0
        self.start()
        self.run(1.0)

    def cut(self) -> None:
        self.network.cut(*PAIR)
        self.network.cut(*reversed(PAIR))

    def heal(self) -> None:
        self.network.heal_all()

    def put(self, deadline_s: float = 60.0) -> tuple[float, Any]:
        """How long it took, and its error."""
        self.puts += 1
        client, began, ended = self.clients[0], self.now, list[Any]()
        pages = [item(f"/{self.puts}", DATA)]
        operation = PutBatch(
            client.directory, began + deadline_s, lambda: self.rng_work.randbytes(16), pages, 2
        )
        client.run(operation, ended.append)
        assert self.run(deadline_s + 5, until=lambda: bool(ended))
        return self.now - began, operation.error

    @property
    def resting(self) -> bool:
        assert isinstance(self.balancer.machine, Balancer)
        return bool(self.balancer.machine.partitions.blocked)


@pytest.mark.parametrize("servers", [3, 4])
def test_partition_between_two_servers_delays_at_most_one_put(servers: int) -> None:
    cluster = Cluster(servers)
    cluster.cut()
    took = []
    while not cluster.resting:
        took.append(cluster.put()[0])
    for _ in range(60):
        took.append(cluster.put()[0])
        cluster.run(0.5)
    assert sum(each > 3.0 for each in took) <= 1, sorted(took)[-3:]
    cluster.heal()
    assert cluster.run(10.0, until=lambda: not cluster.resting), "it is used again soon"


def test_repair_is_not_blocked_by_a_partitioned_server_pair() -> None:
    cluster = Cluster(4)
    for _ in range(30):
        cluster.put()
    cluster.cut()
    assert cluster.run(30.0, until=lambda: cluster.resting)
    cluster.kill(cluster.servers[3], 1_000.0)

    def is_whole() -> bool:
        here = [server.disk.held for server in cluster.servers if server.up]
        return all(sum(page in held for held in here) == 2 for page in cluster.truth.items())

    assert not is_whole()
    assert cluster.run(10.0, until=is_whole)


def test_server_pair_is_unblocked_soon_after_a_short_partition() -> None:
    cluster = Cluster(4)
    for _ in range(6):
        cluster.cut()
        cluster.run(3.0)
        cluster.heal()
        assert cluster.run(10.0, until=lambda: not cluster.resting)


def test_two_server_cluster_accepts_puts_after_a_partition_heals() -> None:
    cluster = Cluster(2)
    cluster.cut()
    _, error = cluster.put()
    assert "cannot reach" in str(error)
    cluster.heal()
    cluster.run(10.0)
    took_s, error = cluster.put()
    assert error is None and took_s < 3.0
