"""The requirements of docs/design/classic-design.md, at that design's load.

Four simulated web servers with the default settings get 3,000 requests a minute, in periods of 30 s.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from blake3 import blake3

from dws.client.batching.spreading import parts_wanted, split
from dws.client.operation import Operation, SimpleRequest
from dws.client.outbox import PutItem
from dws.client.page_stream import StreamPage
from dws.client.upload import PutBatch
from dws.protocol.config import Config
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import ALIVE, ClusterStatus, Ping, Read, Status, decode_page_request
from dws.sdk.inputs.file_scan import scan_tree
from dws.sdk.inputs.sources import BytesSource
from dws.sim.cluster import Cluster
from dws.sim.environment.observer import SimObserver
from dws.sim.environment.options import Options
from patterns.address import Address

PERIOD_S = 30.0
REQUESTS_PER_S = 50
SITE = {it.name: it.path.read_bytes() for it in scan_tree(Path(__file__).parents[2] / "examples/site")}


class PageRequests(SimObserver):
    """Records the time, receiver and message of each request to a web server, and counts the replies."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._servers = {server.name for server in cluster.servers}
        self.received: list[tuple[float, str, object]] = []
        self.replies = 0

    def request(
        self, node: str, endpoint: str, request_id: int, body: bytes = b"", asker: object = None
    ) -> None:
        if (receiver := Address.parse(endpoint).host) in self._servers:
            self.received.append((self._cluster.now, receiver, decode_page_request(body)))

    def reply(self, node: str, endpoint: str, peer: int, request_id: int) -> None:
        self.replies += node in self._servers


class Classic(Cluster):
    """A running cluster that stores the example site."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, Options(servers=4, clients=2))
        self.config = Config()
        assert (self.config.period_s, self.config.copies) == (PERIOD_S, 2)
        self.observer = self.requests = PageRequests(self)
        self.client = self.clients[1]
        self._rng = Random(seed)
        self.start()
        self.run(1.0)
        self.upload(SITE)

    def complete(self, *operations: Operation) -> None:
        for operation in operations:
            self.client.run(operation, lambda _: None)
        assert self.run(PERIOD_S, lambda: all(it.finished for it in operations))
        assert [it.error for it in operations if it.error] == []

    def status(self) -> ClusterStatus:
        self.complete(request := SimpleRequest(self.client.directory, self.now + 5.0, Status()))
        assert isinstance(request.result, ClusterStatus)
        return request.result

    def upload(self, pages: dict[str, bytes]) -> None:
        items = [PutItem(name, BytesSource(it), len(it), blake3(it).digest()) for name, it in pages.items()]
        parts = split(items, parts_wanted(self.status(), 0))
        common = self.client.directory, self.now + PERIOD_S, lambda: self._rng.randbytes(16)
        self.complete(*(PutBatch(*common, part, 0, spread=True) for part in parts))

    def visit(self, names: list[str], seconds: float) -> Counter[str]:
        """Schedule downloads of random pages. The result counts them by web server as they succeed."""
        served = Counter[str]()

        def count(read: StreamPage) -> None:
            assert read.error is None
            served.update(map(self.client.directory.name, read.sources))

        def download() -> None:
            self.client.run(StreamPage(self.client.directory, self.now, 5.0, self._rng.choice(names)), count)

        for _ in range(round(seconds * REQUESTS_PER_S)):
            self.at(self._rng.uniform(0, seconds), download)
        return served

    def copies(self, names: Iterable[str]) -> Counter[str]:
        """Count the copies of these pages on each web server's disk."""
        keys = [(name, self.truth[name]) for name in names]
        return Counter(it.server_name for it in self.servers for key in keys if key in it.disk.held)


@pytest.fixture
def cluster(seed: int) -> Classic:
    return Classic(seed)


def new_pages(folder: str, count: int) -> dict[str, bytes]:
    return {f"/{folder}/{number}": bytes(3000) for number in range(count)}


def test_downloads_go_to_the_least_loaded_servers(cluster: Classic) -> None:
    served = cluster.visit(list(SITE), PERIOD_S)
    cluster.run(PERIOD_S + 1)
    assert served.total() == 1500
    assert max(served.values()) <= 1.3 * 1500 / 4

    slow = cluster.servers[0]
    slow.host.away_s = 0.05
    cluster.kill(slow, away_s=0.1)  # The latency applies only to new connections.
    cluster.run(5.0)
    assert all(it.state == ALIVE for it in cluster.status().servers)
    served = cluster.visit(list(SITE), 10.0)
    cluster.run(11.0)
    assert served.total() == 500
    assert served[slow.server_name] <= 10, "an even share would be 125"


def test_new_pages_avoid_the_servers_visited_in_the_last_period(cluster: Classic) -> None:
    served = cluster.visit(["/index.html"], PERIOD_S)
    cluster.run(PERIOD_S)
    cluster.upload(pages := new_pages("new", 20))
    assert len(served) == 2
    assert cluster.copies(pages).keys().isdisjoint(served)

    cluster.run(2 * PERIOD_S)
    cluster.upload(pages := new_pages("later", 10))
    assert cluster.copies(pages).keys() == served.keys(), "without visits, the emptier servers catch up"


def test_heartbeats_report_only_the_visits_of_clients_for_each_period(cluster: Classic) -> None:
    served = cluster.visit(list(SITE), 25.0)
    cluster.upload({"/film": bytes(2 * CHUNK_BYTES)})
    cluster.run(26.0)
    assert {it.name: it.visits for it in cluster.status().servers} == served
    cluster.run(5.0)
    servers = cluster.status().servers
    assert {it.name: it.visits_last_period for it in servers} == served
    assert not any(it.visits for it in servers)


def test_health_checks_keep_readers_away_from_a_failed_server(cluster: Classic) -> None:
    served = cluster.visit(list(SITE), PERIOD_S + 5)
    cluster.run(PERIOD_S)
    failed = cluster.servers[0]
    pinged_at = [at for at, to, it in cluster.requests.received if to == failed.name and isinstance(it, Ping)]
    assert max(later - earlier for earlier, later in pairwise(pinged_at)) < 2.2
    for third_s in (10, 20):
        assert any(0 <= at % PERIOD_S - third_s < 0.2 for at in pinged_at)

    cluster.kill(failed, away_s=100.0)
    cluster.run(1.0)
    assert [it.name for it in cluster.status().servers if it.state != ALIVE] == [failed.server_name]
    cluster.run(9.0)
    assert served.total() == 1750


def test_backup_jobs_make_two_copies_and_fill_equally_busy_servers_evenly(cluster: Classic) -> None:
    cluster.visit(list(SITE), PERIOD_S)
    jobs_before = cluster.status().backup_jobs_sent
    for second in range(30):
        cluster.upload(pages := new_pages(str(second), 5))
        assert all(len(cluster.copies([name])) == 2 for name in pages)
        cluster.run(0.9)
    status = cluster.status()
    assert status.backup_jobs_sent - jobs_before == 150
    stored = [it.bytes_stored for it in status.servers]
    assert max(stored) <= 1.2 * min(stored)


def test_large_page_travels_in_chunks_with_one_reply_per_request(cluster: Classic, seed: int) -> None:
    content = Random(seed).randbytes(3 * CHUNK_BYTES)
    cluster.visit(list(SITE), 5.0)
    cluster.upload({"/film": content})
    cluster.run(6.0)
    key = "/film", cluster.truth["/film"]
    assert [it.disk.held[key].data for it in cluster.servers if key in it.disk.held] == [content] * 2
    messages = [message for _, _, message in cluster.requests.received]
    lengths = [it.length for it in messages if isinstance(it, Read) and it.name == "/film"]
    assert sum(lengths) == len(content) and max(lengths) <= CHUNK_BYTES
    assert cluster.requests.replies == len(messages)
