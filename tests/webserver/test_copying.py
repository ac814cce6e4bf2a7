"""Copying: a stored batch fetched from the server that has it, every byte of it checked.

The jobs of one server (`CopyJobs`) run against a source whose answers a test may spoil; what they write
goes to a disk of dws/sim/environment/disks.py.
"""

from collections import deque
from random import Random
from typing import Any

import pytest
from blake3 import blake3

from dws.protocol.config import Config
from dws.protocol.effects import Effects, Log
from dws.protocol.limits import CHUNK_BYTES, INLINE_MAX_BYTES, KIB, MIB, RECORD_FORMAT
from dws.protocol.messages import (
    Copy,
    CopyFailed,
    DigestList,
    Digests,
    Error,
    Fetch,
    Fetched,
    Read,
    ReadData,
    Record,
    ServerRef,
)
from dws.sim.environment.disks import PageDisk
from dws.stores.interface import OpResult
from dws.webserver.copying import ChunkWrite, CopyCommit, CopyJobs
from dws.webserver.events import AskPeer, Report, Write
from patterns.line import NEAR_BYTES, PIECE_MIN_BYTES, START_BYTES, Line
from tests.balancer.desk import batch_id
from tests.stores.pages.samples import digests_of

VERSION = 9
SOURCE = ServerRef(1, "web-1", "tcp://web-1:1", 5)
OTHER = ServerRef(3, "web-3", "tcp://web-3:1", 6)
CREDIT = 2 * CHUNK_BYTES


def record_of(name: str, data: bytes, version: int = VERSION) -> Record:
    joined = digests_of(data)
    listed = blake3(joined).digest() if joined else b""
    digest = blake3(data).digest()
    return Record(name, version, batch_id(version), len(data), digest, listed, "", 0.0, RECORD_FORMAT)


class Bench:
    """pages: what the source has. is_near: the lines from all sources are known to be quick."""

    def __init__(self, pages: dict[str, bytes], *, is_near: bool = True, **config: Any) -> None:
        self.pages = pages
        self.store = PageDisk(Random(1))
        self._handle = 0
        self.jobs = CopyJobs(self.store, Config(**config), self._new_handle, lambda: 0)
        self.asked: deque[AskPeer] = deque()
        self.all_asked: list[AskPeer] = []
        self.to_write: deque[Write] = deque()
        self.reports: list[Any] = []
        self.now = 100.0
        if is_near:
            for source in (SOURCE, OTHER):
                self.jobs.lines[source.endpoint] = line = Line()
                line.window_bytes = NEAR_BYTES

    def _new_handle(self) -> int:
        self._handle += 1
        return self._handle

    def perform(self, effects: Effects) -> None:
        for effect in effects:
            match effect:
                case AskPeer():
                    self.asked.append(effect)
                    self.all_asked.append(effect)
                case Write():
                    assert effect.kind == "copy", "in order with the copy's other writes"
                    self.to_write.append(effect)
                case Report(message):
                    self.reports.append(message)
                case Log():
                    pass
        self.jobs.check()

    def order(self, source: ServerRef = SOURCE, version: int = VERSION) -> None:
        records = [record_of(name, data, version) for name, data in self.pages.items()]
        self.perform(self.jobs.add(Copy(1, 2, source, records), self.now))

    def answer(self, spoil: Any = None) -> None:
        """The source answers the first question that is open."""
        ask = self.asked.popleft()
        message, data = self.answer_to(ask.message)
        if spoil is not None:
            message, data = spoil(message, data)
        self.perform(self.jobs.answered(ask.tag, message, memoryview(data), self.now))

    def unanswered(self) -> None:
        """The source is silent for as long as anybody hopes."""
        owed = list(self.asked)
        self.asked.clear()
        for ask in owed:
            self.now = max(self.now + ask.timeout_s, self.jobs.hoped_until(ask.tag))
            self.perform(self.jobs.unanswered(ask.tag, self.now))

    def answer_to(self, question: Any) -> tuple[Any, bytes]:
        match question:
            case Fetch(pages):
                found = [self.pages[name] for name, _ in pages]
                return Fetched([len(each) for each in found]), b"".join(found)
            case Digests(name):
                joined = digests_of(self.pages[name])
                return DigestList(len(joined) // 32), joined
            case Read(name, _, offset, length):
                return ReadData(offset, length), self.pages[name][offset : offset + length]
        raise AssertionError(question)

    def write(self) -> None:
        """The writer does what was handed to it."""
        while self.to_write:
            write = self.to_write.popleft()
            (result,) = self.store.commit([write.op])
            self.written(write, result)

    def written(self, write: Write, result: OpResult) -> None:
        match write.tag:
            case ChunkWrite():
                self.perform(self.jobs.written(write.tag, result, self.now))
            case CopyCommit():
                self.perform(self.jobs.stored(write.tag, result, self.now))

    def run(self) -> None:
        while self.asked or self.to_write:
            while self.asked:
                self.answer()
            self.write()

    def stored(self) -> dict[str, bytes]:
        return {name: held.data for (name, _), held in self.store.held.items()}


def ordered(pages: dict[str, bytes], **options: Any) -> Bench:
    """Return a server that has received a job to copy the pages."""
    bench = Bench(pages, **options)
    bench.order()
    return bench


SIZES = [
    0,
    1,
    INLINE_MAX_BYTES,
    INLINE_MAX_BYTES + 1,
    CHUNK_BYTES,
    CHUNK_BYTES + 1,
    3 * CHUNK_BYTES,
    3 * MIB + 7,
]


@pytest.mark.parametrize("size", SIZES)
def test_a_page_of_any_size_is_copied_byte_by_byte(size: int) -> None:
    bench = ordered({"/a": Random(size).randbytes(size)}, copy_credit_bytes=CREDIT)
    bench.run()
    assert bench.stored() == bench.pages
    assert not bench.store.staged and not bench.reports


def test_a_batch_is_stored_in_one_transaction() -> None:
    bench = ordered({f"/{size}": bytes(size) for size in SIZES}, copy_credit_bytes=CREDIT)
    bench.run()
    assert bench.stored() == bench.pages
    (change,) = bench.store.log
    assert [each.name for each in change.added] == list(bench.pages)
    assert bench.store.identity.decision == 2, "the decision number that the job carried"


def test_small_pages_are_batched_into_requests_of_bounded_size() -> None:
    bench = ordered({f"/{number}": bytes(INLINE_MAX_BYTES) for number in range(40)}, copy_credit_bytes=CREDIT)
    sizes = []
    while bench.asked:
        assert sum(len(each.message.pages) for each in bench.asked) * INLINE_MAX_BYTES <= NEAR_BYTES
        sizes.append(len(bench.asked[0].message.pages) * INLINE_MAX_BYTES)
        bench.answer()
    assert sum(sizes) == 40 * INLINE_MAX_BYTES
    assert all(size <= 512 * KIB for size in sizes) and len(sizes) == 20


def test_a_slow_disk_slows_the_source_down() -> None:
    bench = ordered({"/a": bytes(30 * CHUNK_BYTES)}, copy_credit_bytes=CREDIT)
    while bench.asked:
        assert sum(each.message.length for each in list(bench.asked)[1:]) <= NEAR_BYTES
        bench.answer()
    assert len(bench.to_write) <= (CREDIT + NEAR_BYTES) // CHUNK_BYTES
    bench.run()
    assert bench.stored() == bench.pages


@pytest.mark.parametrize("size", SIZES)
def test_copy_over_an_unmeasured_link_starts_with_small_reads(size: int) -> None:
    bench = ordered({"/a": Random(size).randbytes(size), "/b": b"small"}, is_near=False)
    first = [each.message for each in bench.asked if isinstance(each.message, Read)]
    assert sum(each.length for each in first) <= START_BYTES
    assert all(each.length <= PIECE_MIN_BYTES for each in first)
    while bench.asked or bench.to_write:
        bench.now += 0.25
        while bench.asked:
            bench.answer()
        bench.write()
    assert bench.stored() == bench.pages and not bench.reports
    offsets = [each.message.offset for each in bench.all_asked if isinstance(each.message, Read)]
    assert len(offsets) == len(set(offsets)), "nothing is asked for twice"


# -- a source that does not deliver ----------------------------------------------------


def flip(message: Any, data: bytes) -> tuple[Any, bytes]:
    return message, bytes([data[0] ^ 1]) + data[1:]


SPOILT = {
    "another byte": flip,
    "one byte less": lambda message, data: (message, data[:-1]),
    "an error": lambda message, data: (Error("not-held", "gone"), b""),
    "another kind of answer": lambda message, data: (Error("bad-request", "?"), data),
    "not held": lambda message, data: (Fetched([-1]), b""),
}


@pytest.mark.parametrize("how", SPOILT)
def test_corrupt_or_unexpected_reply_fails_the_copy(how: str) -> None:
    bench = ordered({"/a": b"bytes"})
    bench.answer(SPOILT[how])
    assert not bench.to_write and not bench.stored()
    (report,) = bench.reports
    assert isinstance(report, CopyFailed) and report.version == VERSION and report.text and not report.silent


@pytest.mark.parametrize("at", [0, 1, 2, 3])
@pytest.mark.parametrize("how", ["another byte", "one byte less", "an error"])
def test_a_large_page_fails_at_the_chunk_that_is_wrong_and_leaves_no_file(at: int, how: str) -> None:
    bench = ordered({"/a": Random(1).randbytes(3 * CHUNK_BYTES)}, copy_credit_bytes=CREDIT)
    for _ in range(at):
        bench.answer()
        bench.write()
    bench.answer(SPOILT[how])
    bench.run()
    assert len(bench.reports) == 1 and not bench.stored() and not bench.store.staged


def test_failed_copy_with_pending_writes_leaves_no_staged_file() -> None:
    bench = ordered({"/a": bytes(3 * CHUNK_BYTES)}, copy_credit_bytes=CREDIT)
    bench.answer()
    bench.answer()
    assert len(bench.to_write) == 1
    bench.answer(SPOILT["an error"])
    bench.run()
    assert not bench.store.staged


def test_copy_fails_without_a_retry_if_the_source_never_responds() -> None:
    bench = ordered({"/a": b"bytes"})
    bench.unanswered()
    assert len(bench.reports) == 1 and not bench.asked
    assert bench.reports[0].silent, "the two may not reach each other"


@pytest.mark.parametrize("size", [5 * KIB, 600 * KIB, 4 * CHUNK_BYTES])
def test_copy_retries_once_if_the_source_times_out_after_progress(size: int) -> None:
    """Its connection may have broken, with all that was on the way."""
    pages = {"/a": Random(1).randbytes(size), "/b": Random(2).randbytes(size)}
    bench = ordered(pages, is_near=False)
    bench.answer()
    bench.answer()
    bench.unanswered()
    bench.run()
    assert bench.stored() == bench.pages
    bench.order(version=10)
    bench.answer()
    bench.unanswered()
    assert not bench.reports
    bench.unanswered()
    assert len(bench.reports) == 1 and not bench.asked


def test_reply_from_the_source_extends_the_deadline_of_pending_reads() -> None:
    bench = ordered({"/a": Random(1).randbytes(4 * CHUNK_BYTES)}, is_near=False)
    digests, first, second = bench.asked.popleft(), bench.asked.popleft(), bench.asked[0]
    bench.now += 1.5
    for ask in (digests, first):
        bench.perform(bench.jobs.answered(ask.tag, *bench.answer_to(ask.message), bench.now))
    assert bench.jobs.hoped_until(second.tag) > bench.now + 1.0
    assert bench.jobs.hoped_until(digests.tag) == 0.0, "it has its answer"


def test_a_full_disk_fails_the_copy() -> None:
    bench = Bench({"/a": bytes(3 * CHUNK_BYTES)}, copy_credit_bytes=CREDIT)
    bench.store.quota_bytes = 2 * CHUNK_BYTES
    bench.order()
    bench.run()
    assert len(bench.reports) == 1 and not bench.store.staged


# -- jobs ------------------------------------------------------------------------------


def test_duplicate_copy_job_runs_only_once() -> None:
    bench = ordered({"/a": b"bytes"})
    bench.order()
    assert len(bench.asked) == 1
    bench.run()
    assert len(bench.store.log) == 1


def test_copy_restarts_when_reissued_with_another_source() -> None:
    """The balancer gave up the first source: what it still sends is late."""
    bench = ordered({"/a": Random(1).randbytes(3 * CHUNK_BYTES)}, copy_credit_bytes=CREDIT)
    bench.answer()
    late = list(bench.asked)
    bench.asked.clear()
    bench.order(OTHER)
    assert {each.endpoint for each in bench.asked} == {OTHER.endpoint}
    for ask in late:
        bench.perform(bench.jobs.answered(ask.tag, *bench.answer_to(ask.message), bench.now))
        bench.perform(bench.jobs.unanswered(ask.tag, bench.now))
    bench.run()
    assert bench.stored() == bench.pages and not bench.reports and not bench.store.staged


def test_copies_over_the_concurrency_limit_are_queued() -> None:
    bench = Bench({"/a": b"bytes"}, copies_at_once=2)
    for version in range(1, 6):
        bench.order(version=version)
    assert len(bench.asked) == 2
    bench.run()
    assert {version for _, version in bench.store.held} == {1, 2, 3, 4, 5}


def test_a_failed_copy_makes_room_for_the_next() -> None:
    bench = Bench({"/a": b"bytes"}, copies_at_once=1)
    bench.order(version=1)
    bench.order(version=2)
    bench.answer(SPOILT["an error"])
    bench.run()
    assert {version for _, version in bench.store.held} == {2}


def test_new_epoch_cancels_earlier_copy_jobs() -> None:
    bench = Bench({"/a": bytes(3 * CHUNK_BYTES)}, copy_credit_bytes=CREDIT, copies_at_once=1)
    bench.order(version=1)
    bench.order(version=2)
    bench.answer()
    bench.answer()
    late = list(bench.asked)
    bench.asked.clear()
    bench.perform(bench.jobs.begin_epoch(2))
    for ask in late:
        bench.perform(bench.jobs.answered(ask.tag, *bench.answer_to(ask.message), bench.now))
    bench.run()
    assert not bench.stored() and not bench.store.staged and not bench.reports


def test_a_batch_is_fenced_by_the_epoch_that_ordered_it() -> None:
    """The order came in one epoch, the store has been told another: nothing is stored."""
    bench = Bench({"/a": b"bytes"})
    bench.perform(bench.jobs.begin_epoch(2))
    bench.order()
    bench.run()
    assert not bench.stored()
    assert bench.store.identity.start_epoch == 0


def test_tiny_pages_are_fetched_in_groups_that_a_cold_disk_can_read_in_time() -> None:
    bench = Bench({f"/{number}": b"x" for number in range(250)})
    bench.order()
    assert [len(each.message.pages) for each in bench.asked] == [100, 100, 50]
