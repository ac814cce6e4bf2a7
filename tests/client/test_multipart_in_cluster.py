"""Multipart uploads through a whole simulated cluster (dws/sim): parts stay together, and are adopted."""

from collections import Counter
from random import Random

import pytest

from dws.client.outbox import PutItem
from dws.client.spans import SpanSource
from dws.client.upload import PutBatch
from dws.protocol.limits import ASSEMBLE_MAX_PARTS, KIB, MIB
from dws.protocol.messages import Span
from dws.protocol.names import MULTIPART_PARTS, MULTIPART_UPLOADS
from dws.sim.environment.disks import PageDisk
from dws.stores.interface import OpResult, WriteStaged
from tests.client.test_upload_in_cluster import Cluster
from tests.client.upload_by_hand import item

SIZES = (MIB + 5, 300 * KIB, 7, 2 * MIB)


class Uploaded(Cluster):
    """A cluster with all parts of one multipart upload."""

    def __init__(self, sizes: tuple[int, ...] = SIZES) -> None:
        super().__init__(5)
        self.parts = {
            f"{MULTIPART_PARTS}b/id/{number:05}": Random(number).randbytes(size)
            for number, size in enumerate(sizes)
        }
        self.finish(self.begin(item(f"{MULTIPART_UPLOADS}b/id", b"")))
        self.finish(*[self.begin(item(*part)) for part in reversed(self.parts.items())])
        self.home = [each for each in self.servers if each.disk.held]

    def begin(self, page: PutItem) -> PutBatch:
        return self.submit(page, deadline_s=200)

    def finish(self, *puts: PutBatch) -> None:
        assert self.run(200, until=lambda: all(put.finished for put in puts))
        assert {put.error for put in puts} == {None}

    def complete(self) -> PutBatch:
        source = SpanSource([Span(name, self.truth[name], 0, len(data)) for name, data in self.parts.items()])
        return self.begin(PutItem("/b/object", source, source.size))

    def copies(self) -> int:
        return self.holders("/b/object", b"".join(self.parts.values()))


def count_writes(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the bytes that all servers stage from now on, as "adopted" or "written"."""
    counted: Counter[str] = Counter()
    stage = PageDisk._stage

    def counting(disk: PageDisk, op: WriteStaged) -> OpResult:
        if op.origin is not None:
            assert disk.read(op.origin.name, op.origin.version, op.origin.start, op.origin.size) == op.data
        counted["written" if op.origin is None else "adopted"] += len(op.data)
        return stage(disk, op)

    monkeypatch.setattr(PageDisk, "_stage", counting)
    return counted


@pytest.mark.parametrize("sizes", [SIZES, (7, *SIZES), (7,) * ASSEMBLE_MAX_PARTS + SIZES])
def test_both_holders_of_the_parts_adopt_them(
    sizes: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Uploaded(sizes)
    assert len(cluster.home) == 2
    counted = count_writes(monkeypatch)
    cluster.finish(cluster.complete())
    small = 7 * sizes.count(7)
    assert cluster.copies() == 2 and counted == {"adopted": 2 * (sum(sizes) - small), "written": 2 * small}


def test_the_faster_holder_keeps_its_data_while_it_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.client.spans.ASSEMBLE_MAX_PARTS", 1)
    cluster = Uploaded((300 * KIB,) * 12)
    counted, began = count_writes(monkeypatch), cluster.now
    cluster.home[0].disk.fsync_factor = 50
    cluster.finish(cluster.complete())
    assert cluster.now - began > cluster.options.config.stage_idle_s
    assert cluster.copies() == 2 and counted == {"adopted": 2 * 12 * 300 * KIB}


@pytest.mark.slow
@pytest.mark.parametrize("which", [0, 1])
@pytest.mark.parametrize("fault", ["dead", "killed", "restarted", "full", "damaged"])
def test_multipart_upload_completes_if_one_holder_fails(fault: str, which: int) -> None:
    cluster = Uploaded()
    server = cluster.home[which]
    if fault == "dead":
        server.crash()
    elif fault == "full":
        server.disk.quota_bytes = 0
    elif fault == "damaged":
        name = list(cluster.parts)[-1]
        server.disk.rot(name, cluster.truth[name])
    put = cluster.complete()
    if fault in ("killed", "restarted"):
        assert cluster.run(1, until=lambda: bool(server.disk.staged))
        cluster.kill(server, 600 if fault == "killed" else 0.5)
    cluster.finish(put)
    assert cluster.copies() >= 2
