"""Bodies of any speed arrive whole, and slow ones hold no buffer."""

import asyncio
from contextlib import closing
from random import Random

import pytest

from dws.errors import TryAgain
from dws.protocol.limits import KIB, MIB
from dws.web.base.transfers.resources import Transfers
from dws.web.base.transfers.upload_buffer import UploadBuffer
from dws.web.server.budget import SharedBudget

DATA = Random(1).randbytes(4 * MIB)


class Client:
    """A BodyReader with a simulated clock. `pause_s` gives the pause before each piece."""

    has_arrived = awaits_continue = False

    def __init__(self, body, pause_s, *, stalls_at=None):
        self.length, self.received, self.waited_s = len(body), 0, 0.0
        self.has_stalled = asyncio.Event()
        self._body, self._pause_s, self._stalls_at = body, pause_s, stalls_at
        self._random = Random(len(body))

    @property
    def is_complete(self):
        return self.received == self.length

    async def wait(self, max_bytes, timeout_s):
        pause_s = 60 if self.received == self._stalls_at else self._pause_s()
        self.waited_s += min(pause_s, timeout_s + 0.001)
        return pause_s < timeout_s

    async def next(self, max_bytes=256 * KIB):
        await asyncio.sleep(0)
        if self.received == self._stalls_at:
            self.has_stalled.set()
            await asyncio.Future()
        self.waited_s += self._pause_s()
        start = self.received
        self.received = min(self._stalls_at or self.length, start + self._random.randint(1, max_bytes))
        return self._body[start : self.received]


@pytest.fixture
def transfers(tmp_path, monkeypatch):
    monkeypatch.setattr("dws.web.base.transfers.upload_buffer._OPEN_WAIT_S", 0.05)
    with closing(Transfers(directory=tmp_path)) as made:
        made.buffers = SharedBudget(4 * MIB, "busy")
        yield made
    assert made.requests.used == made.buffers.used == made.open_uploads.used == made.scratch.budget.used == 0


async def upload(transfers, client):
    with closing(UploadBuffer(transfers, client, "bucket")) as buffer:
        source = await buffer.source()
        return [source] if isinstance(source, bytes) else [chunk async for chunk in source]


def chunks_of(body):
    return [body[start : start + MIB] for start in range(0, len(body) or 1, MIB)]


@pytest.mark.parametrize("pause_share", [0.0, 0.03, 1.0], ids=["fast", "changing", "slow"])
@pytest.mark.parametrize("lacking", ["nothing", "disk", "open uploads"])
def test_crowd_of_bodies_arrives_in_whole_chunks(transfers, pause_share, lacking):
    if lacking == "disk":
        transfers.scratch.budget = SharedBudget(300 * KIB, "full")
    if lacking == "open uploads":
        transfers.open_uploads = SharedBudget(1, "busy")
    random = Random(1)
    bodies = [DATA[:size] for size in (0, 1, 40 * KIB, MIB - 1, MIB, MIB + 1, 2 * MIB, 3 * MIB + 7, 4 * MIB)]

    async def crowd():
        clients = [Client(body, lambda: float(random.random() < pause_share)) for body in bodies]
        return await asyncio.gather(*[upload(transfers, client) for client in clients])

    assert asyncio.run(crowd()) == list(map(chunks_of, bodies))


def test_stalled_uploads_hold_no_buffer_and_delay_no_other(transfers):
    async def check():
        clients = [Client(DATA, lambda: 0.0, stalls_at=1 + number * 100 * KIB) for number in range(20)]
        stalled = [asyncio.create_task(upload(transfers, client)) for client in clients]
        async with asyncio.timeout(120):
            await asyncio.gather(*[client.has_stalled.wait() for client in clients])
        assert transfers.buffers.used == 0 < transfers.scratch.budget.used <= len(clients) * MIB
        assert await upload(transfers, Client(DATA, lambda: 0.0)) == chunks_of(DATA)
        assert not any(task.done() for task in stalled)

    asyncio.run(check())


@pytest.mark.parametrize(("max_bytes", "fits"), [(3 * MIB, True), (3 * MIB - 1, False)])
def test_bodies_that_each_need_most_of_the_budget_take_turns(transfers, max_bytes, fits):
    async def whole():
        with closing(UploadBuffer(transfers, Client(DATA[: 3 * MIB], lambda: 0.0), "bucket")) as buffer:
            return await buffer.whole(max_bytes)

    async def check():
        return await asyncio.gather(whole(), whole(), whole())

    assert asyncio.run(check()) == [DATA[: 3 * MIB] if fits else None] * 3


def test_upload_is_refused_if_neither_disk_nor_cluster_nor_memory_can_take_it(transfers):
    transfers.scratch.budget, transfers.open_uploads = SharedBudget(0, "full"), SharedBudget(0, "busy")
    with pytest.raises(TryAgain):
        asyncio.run(upload(transfers, Client(2 * DATA, lambda: 0.0)))


@pytest.mark.parametrize("sent_bytes", [0, 1])
def test_upload_counts_its_reads_only_from_the_first_byte(transfers, sent_bytes):
    async def check():
        task = asyncio.create_task(upload(transfers, client := Client(DATA, float, stalls_at=sent_bytes)))
        await client.has_stalled.wait()
        assert bool(transfers.requests.used) == bool(sent_bytes) and not task.done()

    asyncio.run(check())


def test_clients_that_await_continue_queue_without_puts_or_temporary_files(transfers, monkeypatch):
    monkeypatch.delattr(UploadBuffer, "_spill")

    async def send():
        client = Client(DATA, float)
        client.awaits_continue = True
        with closing(UploadBuffer(transfers, client, "bucket")) as buffer:
            source = await buffer.source(len(DATA))
            assert not client.received and transfers.open_uploads.used <= 2
            return [chunk async for chunk in source]

    async def crowd():
        return await asyncio.gather(*[send() for _ in range(6)])

    assert asyncio.run(crowd()) == [chunks_of(DATA)] * 6
