"""Puts of spans of stored pages, through a whole simulated cluster (dws/sim)."""

from random import Random
from typing import Any

import pytest

from dws.client.operation import Directory
from dws.client.outbox import PutItem
from dws.client.spans import SpanSource
from dws.client.upload import PutBatch
from dws.errors import BadRequest, Conflict, Full, IntegrityError, SourceChanged, Unavailable
from dws.protocol.limits import ASSEMBLE_MAX_PARTS, BATCH_MAX_PAGES, KIB, MIB
from dws.protocol.messages import ABSENT, Span
from dws.sim.processes.server_node import ServerNode
from dws.webserver.assembling import ASSEMBLIES_MAX
from tests.client.test_upload_in_cluster import Cluster
from tests.client.upload_by_hand import item

PAGES = {"/large": Random(1).randbytes(2 * MIB + 5), "/small": b"0123456789", "/empty": b""}
WHOLE = "/large", 0, 2 * MIB + 5
MOST = "/large", 1, 2 * MIB + 5

Cut = tuple[str, int, int]


class Stocked(Cluster):
    """Has PAGES."""

    def __init__(self, servers: int = 3) -> None:
        super().__init__(servers)
        self.finish(self.begin(*(item(name, data) for name, data in PAGES.items())))
        self.version = self.truth["/large"]
        self.holding = [each for each in self.servers if each.disk.held]
        self.other = next(each for each in self.servers if not each.disk.held)

    def spans(self, *cuts: Cut, name: str = "/new", **fields: Any) -> PutItem:
        source = SpanSource([Span(page, self.version, start, end) for page, start, end in cuts])
        return PutItem(name, source, source.size, **fields)

    def begin(self, *items: PutItem, primary: ServerNode | None = None, copies: int = 2) -> PutBatch:
        client = self.clients[0]
        for number, server in self.balancer.machine.members.by_number.items():
            if primary is not None and server.name != primary.name:
                client.directory.penalize(number, self.now)
        return self.submit(*items, copies=copies)

    def finish(self, put: PutBatch) -> Any:
        """Its error."""
        assert self.run(35, until=lambda: put.finished)
        return put.error

    def has(self, *cuts: Cut, name: str = "/new") -> bool:
        return self.holders(name, b"".join(PAGES[page][start:end] for page, start, end in cuts)) >= 2

    def served(self) -> int:
        return sum(each.machine.book.served for each in self.servers)


@pytest.fixture
def cluster() -> Stocked:
    return Stocked()


@pytest.mark.parametrize("is_held", [True, False])
def test_batch_can_mix_spans_of_any_size_with_an_uploaded_page(is_held: bool) -> None:
    made: dict[str, list[Cut]] = {
        "/whole": [WHOLE],
        "/start": [("/large", 0, 300 * KIB)],
        "/across": [("/small", 1, 4), ("/empty", 0, 0), WHOLE, ("/large", MIB - 1, MIB + 1)],
        "/many": [("/small", n % 10, 10) for n in range(ASSEMBLE_MAX_PARTS + 1)],
        "/nothing": [("/empty", 0, 0)],
        "/small": [("/small", 0, 10), ("/small", 0, 10)],
    }
    cluster = Stocked()
    items = [item("/sent", b"sent"), *(cluster.spans(*cuts, name=name) for name, cuts in made.items())]
    primary = cluster.holding[0] if is_held else cluster.other
    assert cluster.finish(cluster.begin(*items, primary=primary)) is None
    assert [name for name, cuts in made.items() if not cluster.has(*cuts, name=name)] == []
    assert cluster.holders("/sent", b"sent") == 2


def test_a_whole_page_is_linked_by_its_holders_and_nothing_is_sent() -> None:
    cluster = Stocked(servers=6)
    served = cluster.served()
    assert cluster.finish(cluster.begin(cluster.spans(WHOLE))) is None
    assert cluster.has(WHOLE) and cluster.served() == served


def test_a_whole_page_gets_more_copies_than_its_source_has() -> None:
    cluster = Stocked(servers=5)
    assert cluster.finish(cluster.begin(cluster.spans(WHOLE), copies=4)) is None
    assert cluster.holders("/new", PAGES["/large"]) == 4


def test_full_batch_of_spans_succeeds_with_one_dead_server() -> None:
    cluster = Stocked(servers=5)
    pages = [(f"/{n}", b"%d" % n) for n in range(BATCH_MAX_PAGES)]
    for first, server in enumerate(cluster.servers):
        cluster.clients[0].directory = Directory()
        cluster.finish(cluster.begin(*(item(*page) for page in pages[first::5]), primary=server))
    assert all(server.disk.held for server in cluster.servers)
    versions = cluster.truth
    spans = [Span(name, versions[name], 0, len(data)) for name, data in pages]
    cluster.servers[0].crash()
    put = cluster.begin(*(PutItem(f"/new{span.name}", SpanSource([span]), span.size) for span in spans))
    assert cluster.finish(put) is None
    assert all(cluster.holders(f"/new{name}", data) >= 2 for name, data in pages)


@pytest.mark.parametrize("cut", [WHOLE, MOST])
@pytest.mark.parametrize("primary", [0, 1])
def test_span_put_stores_correct_data_despite_one_corrupt_source_copy(
    cluster: Stocked, cut: Cut, primary: int
) -> None:
    cluster.holding[0].disk.rot("/large", cluster.version)
    assert cluster.finish(cluster.begin(cluster.spans(cut), primary=cluster.holding[primary])) is None
    assert cluster.has(cut)


def test_span_put_fails_and_quarantines_copies_if_all_are_corrupt(cluster: Stocked) -> None:
    for holder in cluster.holding:
        holder.disk.rot("/small", cluster.version)
    put = cluster.begin(cluster.spans(("/small", 0, 10)), primary=cluster.holding[0])
    assert isinstance(cluster.finish(put), IntegrityError)
    assert cluster.run(5, until=lambda: all(holder.disk.aside for holder in cluster.holding))


def test_invalid_span_put_raises_its_error_and_leaves_no_data(cluster: Stocked) -> None:
    cluster.put("/small", b"replaced")
    before = cluster.truth
    for wrong, kind in [
        (cluster.spans(WHOLE, ("/small", 0, 1)), SourceChanged),
        (cluster.spans(MOST, *[("/empty", 0, 0)] * ASSEMBLE_MAX_PARTS, ("/none", 0, 0)), SourceChanged),
        (cluster.spans(("/empty", 0, 1)), BadRequest),
        (cluster.spans(WHOLE, ("/large", 2, 1)), BadRequest),
        (cluster.spans(WHOLE, name="/small", condition=ABSENT), Conflict),
    ]:
        assert type(cluster.finish(cluster.begin(wrong))) is kind
    cluster.run(0.5)
    assert cluster.truth == before and not any(each.disk.staged for each in cluster.servers)


def test_a_source_without_a_live_holder_is_unavailable(cluster: Stocked) -> None:
    for holder in cluster.holding:
        holder.crash()
    put = cluster.begin(cluster.spans(MOST), primary=cluster.other, copies=1)
    assert isinstance(cluster.finish(put), Unavailable)


@pytest.mark.parametrize("role", ["balancer", "primary", "holder"])
def test_span_put_survives_a_node_crash_during_staging(cluster: Stocked, role: str) -> None:
    put = cluster.begin(cluster.spans(MOST, WHOLE), primary=cluster.other)
    assert cluster.run(1, until=lambda: bool(cluster.other.disk.staged))
    node = {"balancer": cluster.balancer, "primary": cluster.other, "holder": cluster.holding[0]}[role]
    cluster.kill(node, 0.5 if role == "balancer" else 60)
    assert cluster.finish(put) is None and cluster.has(MOST, WHOLE)


def test_span_put_succeeds_if_its_first_primary_reaches_no_holder(cluster: Stocked) -> None:
    for holder in cluster.holding:
        cluster.network.cut(cluster.other.name, holder.name)
    assert cluster.finish(cluster.begin(cluster.spans(MOST), primary=cluster.other)) is None
    assert cluster.has(MOST)


def test_span_puts_beyond_the_concurrent_assembly_limit_all_succeed(cluster: Stocked) -> None:
    items = [cluster.spans(("/small", 0, 5), name=f"/{n}") for n in range(2 * ASSEMBLIES_MAX)]
    puts = [cluster.begin(each, primary=cluster.other) for each in items]
    assert {cluster.finish(put) for put in puts} == {None}


def test_a_put_fails_if_the_disks_of_its_backups_fill_up(cluster: Stocked) -> None:
    put = cluster.begin(cluster.spans(MOST), primary=cluster.other)
    for server in cluster.holding:
        server.disk.quota_bytes = 0
    error = cluster.finish(put)
    assert isinstance(error, Full) and "no disk space left on" in str(error)
