"""A server's own doubts: reading back in turns and at a pace, the scrubber's walk, what becomes of a doubt.

The machines alone, on a store in memory; what is read is read when the test says so.
"""

from collections import Counter
from itertools import chain
from math import inf
from random import Random
from typing import Any

import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from dws.protocol.config import Config
from dws.protocol.effects import Answer, Effects, Log
from dws.protocol.limits import CHUNK_BYTES, MIB, VERIFY_MAX_BYTES
from dws.protocol.messages import Dropped, Error, Located, Record, ServerRef, Verified, Verify
from dws.protocol.names import page_key
from dws.sim.environment.disks import DiskPage, PageDisk
from dws.stores.interface import (
    GOOD,
    NOT_THERE,
    UNPROVEN,
    UNREADABLE,
    WRONG,
    KeepCursor,
    OpResult,
    Part,
    SetAside,
)
from dws.webserver.events import AskPeer, Inspect, Report, Write
from dws.webserver.integrity import Integrity, SmallRead, SmallWrite
from dws.webserver.readback import GROUP_BYTES, RECORD_BYTES, Job, Pieces, Readback, Scrubber, parts_of
from dws.webserver.suspect_pages import AGAIN_S, SUSPECTS_MAX, TRANSITIONS, PageSetAside, QuarantinePasses
from tests.stores.pages.samples import digests_of

VERSION = 7


def held(name: str, size: int) -> DiskPage:
    data = blake3(name.encode()).digest(size) if size else b""
    digests = digests_of(data)
    list_digest = blake3(digests).digest() if digests else b""
    digest = blake3(data).digest()
    return DiskPage(
        Record(name, VERSION, b"b" * 16, size, digest, list_digest, "text/html", 1.5, 1), data, digests
    )


def large_record(size: int) -> Record:
    """Of a page that is nowhere."""
    return Record("/large", VERSION, b"b" * 16, size, bytes(32), bytes(32), "text/html", 1.5, 1)


def disk_with(**sizes: int) -> PageDisk:
    disk = PageDisk(Random(1))
    disk.load([held(f"/{name}", size) for name, size in sizes.items()])
    return disk


# Reading back


@given(st.integers(0, 40 * MIB), st.integers(1, 4))
def test_readback_parts_cover_the_page_exactly(size: int, step: int) -> None:
    parts = list(parts_of(large_record(size), step))
    assert [part.chunk for part, _ in parts] == list(range(0, max(1, -(-size // CHUNK_BYTES)), step))
    assert sum(part.chunks for part, _ in parts) == max(1, -(-size // CHUNK_BYTES))
    assert sum(cost - RECORD_BYTES for _, cost in parts) == size
    assert all(1 <= part.chunks <= step for part, _ in parts)


@given(st.lists(st.integers(0, 5 * MIB), max_size=30))
def test_readback_groups_are_bounded_and_include_every_part(sizes: list[int]) -> None:
    parts = [pair for size in sizes for pair in parts_of(large_record(size))]
    pieces = Pieces(parts)
    given_out: list[Part] = []
    while not pieces.done:
        group, cost = pieces.group()
        assert group
        assert len(group) == 1 or cost <= GROUP_BYTES
        given_out += group
    assert given_out == [part for part, _ in parts]


def test_readback_jobs_run_in_round_robin_order() -> None:
    readback = Readback(inf, 0.0)
    readback.add(Job("large", Pieces(parts_of(large_record(20 * MIB)))))
    readback.add(Job("small", Pieces([(Part("/small", 1, 0, 1), 10)])))
    order, done = [], []
    while len(readback):
        parts = readback.next(0.0)
        order.append(parts[0].name)
        job = readback.found([GOOD] * len(parts))
        done += [job.tag] if job else []
    assert order[:3] == ["/large", "/small", "/large"]
    assert done == ["small", "large"]


def test_readback_rate_limit_allows_no_burst_after_idle_time() -> None:
    readback = Readback(16 * MIB, 0.0)
    now, sent = 100.0, 0  # long idle
    readback.add(Job("large", Pieces(parts_of(large_record(64 * MIB)))))
    while len(readback):
        now = max(now, readback.wake_at() or now)
        parts = readback.next(now)
        sent += sum(part.chunks for part in parts) * CHUNK_BYTES
        assert sent <= GROUP_BYTES + 16 * MIB * (now - 100.0) + 1
        assert readback.next(now) == [], "one group at a time"
        readback.found([GOOD] * len(parts))
    assert 3.7 <= now - 100.0 <= 4.2


# The scrubber


def scrub(
    scrubber: Scrubber, disk: PageDisk, now: float, until: int, waiting: int = 0
) -> tuple[list[Part], float]:
    """Until so many rounds are done: what was read, and when that was."""
    read: list[Part] = []
    for _ in range(100_000):
        if scrubber.rounds >= until:
            break
        now = max(now, scrubber.wake_at() or now)
        parts = scrubber.next(waiting, now)
        if parts:
            read += parts
            scrubber.found(disk.check(parts))
    return read, now


def test_scrub_round_reads_every_page_once_in_key_order() -> None:
    disk = disk_with(**{f"p{number}": number * 700 for number in range(500)}, large=5 * MIB)
    read, _ = scrub(Scrubber(disk, Config(), b"", 0.0), disk, 0.0, until=1)
    assert Counter(part.name for part in read) == Counter(
        {**dict.fromkeys((n for n, _ in disk.held), 1), "/large": 3}
    )
    keys = [page_key(part.name) for part in read]
    assert keys == sorted(keys)


def test_scrubber_is_rate_limited_and_slows_down_for_readers() -> None:
    disk = disk_with(a=4 * MIB, b=4 * MIB, c=4 * MIB)
    config = Config(scrub_bytes_s=4 * MIB)
    _, alone_s = scrub(Scrubber(disk, config, b"", 0.0), disk, 0.0, until=1)
    assert alone_s == pytest.approx(3.0, rel=0.01)
    _, beside_readers_s = scrub(Scrubber(disk, config, b"", 0.0), disk, 0.0, until=1, waiting=10)
    assert beside_readers_s == pytest.approx(8 * alone_s, rel=0.01)


def test_scrubber_runs_daily_unless_disabled() -> None:
    disk = disk_with(a=1000)
    scrubber = Scrubber(disk, Config(), b"", 5.0)
    scrub(scrubber, disk, 5.0, until=1)
    assert scrubber.wake_at() == 5.0 + 86_400
    assert scrubber.next(0, 80_000.0) == []
    assert scrubber.next(0, 86_405.0) != []
    assert Scrubber(disk, Config(scrub_bytes_s=0), b"", 5.0).wake_at() is None


@pytest.mark.parametrize("read_s", [0.0, 2.0])
@pytest.mark.parametrize(("new_visits", "slowdown"), [(0, 1), (1, 8)])
def test_scrubber_works_an_eighth_of_the_time_beside_visitors_on_any_disk(
    read_s: float, new_visits: int, slowdown: int
) -> None:
    disk, now, served = disk_with(a=2 * MIB, b=2 * MIB, c=2 * MIB), 0.0, 0
    scrubber = Scrubber(disk, Config(scrub_bytes_s=4 * MIB), b"", now)
    while not scrubber.rounds:
        now = max(now, scrubber.wake_at() or now)
        if parts := scrubber.next(0, now, served):
            scrubber.found(disk.check(parts))
            now, served = now + read_s, served + new_visits
    assert now == pytest.approx(3 * max(0.5, read_s) * slowdown, rel=0.01)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("size_bytes", "every_s", "days"),
    [(40e9, None, 1), (200e9, None, 4), (2e12, None, 28), (2e12, 86_400, 1)],
)
def test_large_store_is_scrubbed_in_daily_shares_unless_the_interval_is_set(
    size_bytes: float, every_s: float | None, days: int, restarts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The pages are empty, but the estimate for each one is that of a 560th of `size_bytes`.
    monkeypatch.setattr("dws.webserver.readback._ACCESS_S", size_bytes / 560 // Config().scrub_bytes_s)
    monkeypatch.setattr("dws.webserver.readback._RECORDS", 1)
    disk, config = disk_with(**{f"p{number}": 0 for number in range(560)}), Config(scrub_every_s=every_s)
    scrubber, now = Scrubber(disk, config, b"", 0.0), 0.0
    names_by_day: dict[float, list[str]] = {}
    while not scrubber.rounds:
        if (wake_at := scrubber.wake_at() or now) > now + 3600 and restarts:
            scrubber = Scrubber(disk, config, scrubber.cursor, wake_at)
        now = max(now, wake_at)
        if parts := scrubber.next(0, now):
            scrubber.found(disk.check(parts))
            names_by_day.setdefault(now // 86_400, []).extend(part.name for part in parts)
    assert list(names_by_day) == list(range(days))
    assert sorted(chain(*names_by_day.values())) == sorted(name for name, _ in disk.held)
    assert max(map(len, names_by_day.values())) < 1.5 * 560 / days


def test_daily_share_of_a_scrub_counts_bytes_at_the_configured_rate() -> None:
    disk = PageDisk(Random(1))
    pages = [DiskPage(replace(large_record(4 * MIB), name=f"/{it}"), b"", b"") for it in range(100)]
    disk.load(pages)
    scrubber, now = Scrubber(disk, Config(scrub_bytes_s=64 * 1024), b"", 0.0), 0.0
    while not scrubber.rounds:
        now = max(now, scrubber.wake_at() or now)
        scrubber.found([GOOD] * len(scrubber.next(0, now)))
    assert now // 86_400 == 1  # 400 MiB at that rate take almost two hours


def test_scrubber_does_not_busy_loop_on_an_empty_store() -> None:
    disk = disk_with()
    scrubber = Scrubber(disk, Config(scrub_every_s=0), b"", 0.0)
    _, now = scrub(scrubber, disk, 0.0, until=10)
    assert now >= 9.0


@pytest.mark.parametrize("at_once", [2, 64])
def test_scrubber_resumes_from_its_cursor_after_a_restart(
    monkeypatch: pytest.MonkeyPatch, at_once: int
) -> None:
    monkeypatch.setattr("dws.webserver.readback._RECORDS", at_once)
    disk = disk_with(**{f"p{number}": 5_000 for number in range(2000)})
    scrubber = Scrubber(disk, Config(), b"", 0.0)
    now, first = 0.0, []
    while len(first) < 1000:
        now = max(now, scrubber.wake_at() or now)
        parts = scrubber.next(0, now)
        first += parts
        scrubber.found(disk.check(parts))
    again, _ = scrub(Scrubber(disk, Config(), scrubber.cursor, 0.0), disk, 0.0, until=1)
    names = [part.name for part in first], [part.name for part in again]
    assert set(names[0]) | set(names[1]) == {name for name, _ in disk.held}
    assert len(set(names[0]) & set(names[1])) <= at_once, "what was looked up and not read yet is read again"
    assert len(names[1]) < 1100


def test_scrubber_reads_all_remaining_pages_despite_concurrent_drops() -> None:
    disk = disk_with(**{f"p{number}": 100_000 for number in range(300)})
    scrubber = Scrubber(disk, Config(), b"", 0.0)
    now, read = 0.0, set()
    while not scrubber.rounds:
        now = max(now, scrubber.wake_at() or now)
        parts = scrubber.next(0, now)
        read |= {part.name for part in parts}
        if parts and len(disk.held) > 200:
            disk._change([], [Dropped(*next(iter(disk.held)))])
        scrubber.found(disk.check(parts))
    assert {name for name, _ in disk.held} <= read


# Doubts


class Bench:
    """An Integrity whose thread and writer do what the test says. verdicts: page → what is found of it."""

    def __init__(self, disk: PageDisk, **settings: Any) -> None:
        self.disk = disk
        self.now = 10.0
        self.counters: Counter[str] = Counter()
        config = Config(**{"scrub_bytes_s": 0, "disk_check_s": 1000.0} | settings)
        self.integrity = Integrity(disk, config, self.counters, self.now, lambda: 0)
        self.other_copy: Verified | None = None  # the reply of the only other server, if there is one
        self.verdicts: dict[str, int] = {}
        self.reads: list[Part] = []
        self.probe_reads = 0
        self.probe_verdict = GOOD
        self.answers: dict[int, Any] = {}
        self.log: list[str] = []
        self.writes: list[Write] = []
        self.result: OpResult | None = None

    def do(self, effects: Effects) -> None:
        for effect in effects:
            match effect:
                case Inspect(parts, tag):
                    self.reads += parts
                    self.probe_reads += not parts
                    found = self.disk.check(parts)
                    told = [self.verdicts.get(part.name, v) for part, v in zip(parts, found, strict=True)]
                    self.do(self.integrity.inspected(tag, told or [self.probe_verdict], self.now))
                case Write(_, op, tag):
                    self.writes.append(effect)
                    result = self.result or self.disk.commit([op])[0]
                    if isinstance(tag, PageSetAside):
                        self.do(self.integrity.suspects.written(tag, result, self.now))
                    else:
                        self.integrity.written(tag, result)
                case Report(_, tag):
                    servers = [ServerRef(1, "own", "own", self.disk.identity.incarnation)]
                    servers += [ServerRef(2, "other", "other", 5)] if self.other_copy else []
                    located = Located(1, 1, servers, [(VERSION, 1, bytes(32), b"", [1, 2])])
                    self.do(self.integrity.suspects.located(tag, located))
                case AskPeer(endpoint, message, tag):
                    assert (endpoint, message) == ("other", Verify(5, [tag.key]))
                    self.do(self.integrity.suspects.verified(tag, self.other_copy))
                case Answer(token, message):
                    self.answers[token] = message
                case Log(_, text):
                    self.log.append(text)
        self.integrity.check()

    def wait(self, seconds: float) -> None:
        end = self.now + seconds
        while self.now < end:
            self.now = min(end, max(self.now + 0.001, self.integrity.wake_at()))
            self.do(self.integrity.poll(0, self.now))

    def doubt(self, *names: str) -> None:
        self.do(self.integrity.doubt([(name, VERSION) for name in names], "a reader said so"))

    @property
    def set_aside(self) -> int:
        return self.integrity.suspects.set_aside


@pytest.fixture
def bench() -> Bench:
    return Bench(disk_with(good=3000, bad=3000, large=3 * MIB + 5))


def test_page_is_quarantined_after_two_failed_checks(bench: Bench) -> None:
    bench.disk.rot("/bad", VERSION)
    number = bench.disk.number
    bench.doubt("/bad")
    bench.wait(AGAIN_S / 2)
    assert not bench.writes, "one look is none"
    bench.wait(AGAIN_S)
    assert [type(write.op) for write in bench.writes] == [SetAside]
    assert bench.disk.record("/bad", VERSION) is None
    assert bench.disk.number == number + 1
    assert (bench.set_aside, len(bench.integrity.suspects)) == (1, 0)
    assert "was quarantined" in bench.log[-1]
    assert "a reader said so" in bench.log[-1]


def test_only_the_corrupt_chunk_of_a_large_page_is_rechecked(bench: Bench) -> None:
    data = bytearray(bench.disk.held["/large", VERSION].data)
    data[2 * MIB + 9] ^= 4
    bench.disk.held["/large", VERSION].data = bytes(data)
    bench.doubt("/large")
    bench.wait(2.0)
    assert [part.chunk for part in bench.reads] == [0, 1, 2, 3, 2]
    op = bench.writes[0].op
    assert isinstance(op, SetAside)
    assert op.pages[0].chunk == 2
    assert bench.set_aside == 1


def test_intact_suspect_page_is_not_quarantined(bench: Bench) -> None:
    bench.doubt("/good", "/large", "/unknown")
    bench.wait(5.0)
    assert not bench.writes
    assert len(bench.integrity.suspects) == 0
    assert bench.counters["doubts without reason"] == 2


def test_page_that_passes_the_recheck_is_not_quarantined(bench: Bench) -> None:
    bench.verdicts["/good"] = WRONG
    bench.doubt("/good")
    bench.wait(AGAIN_S / 2)
    del bench.verdicts["/good"]
    bench.wait(5.0)
    assert not bench.writes
    assert bench.disk.record("/good", VERSION) is not None


def test_transient_read_error_does_not_trigger_quarantine(bench: Bench) -> None:
    bench.verdicts["/good"] = UNREADABLE
    bench.doubt("/good")
    bench.wait(3.0)
    assert not bench.writes
    assert len(bench.integrity.suspects) == 1
    del bench.verdicts["/good"]
    bench.wait(60.0)
    assert not bench.writes
    assert len(bench.integrity.suspects) == 0


def test_unreadable_page_is_quarantined_once_another_server_has_verified_its_copy(bench: Bench) -> None:
    bench.disk.unreadable.add(("/good", VERSION))
    bench.other_copy = Verified([0], [])
    bench.doubt("/good")
    bench.wait(7.0)
    assert not bench.writes
    bench.wait(30.0)
    assert [type(write.op) for write in bench.writes] == [SetAside]
    assert (len(bench.reads), bench.set_aside) == (5, 1)
    # Doctor reports damage of the last hour as a problem, and a read error is no damage.
    assert bench.integrity.suspects.set_aside_age_s(bench.now) > 3600


@pytest.mark.parametrize("other_copy", [None, Verified([], []), Verified([], [0])])
def test_unreadable_page_stays_while_no_other_copy_is_verified(bench: Bench, other_copy: Any) -> None:
    bench.disk.unreadable.add(("/good", VERSION))
    bench.other_copy = other_copy
    bench.doubt("/good")
    bench.wait(3600.0)
    assert bench.integrity.suspects.unreadable() == [("/good", VERSION)]
    assert len(bench.reads) < 30
    assert sum("cannot be read" in line for line in bench.log) == 1
    bench.disk.unreadable.clear()
    bench.wait(601.0)
    assert (bench.set_aside, len(bench.integrity.suspects)) == (0, 0)


@pytest.mark.parametrize(("probe_verdict", "moved"), [(GOOD, 1), (UNREADABLE, 0)])
def test_large_page_that_stays_unreadable_is_quarantined_if_the_disk_works(probe_verdict, moved) -> None:
    bench = Bench(disk_with(large=3 * MIB), disk_check_s=100.0)
    bench.probe_verdict = probe_verdict
    bench.disk.unreadable.add(("/large", VERSION))
    bench.doubt("/large")
    bench.wait(600.0)
    assert bench.set_aside == 0
    bench.wait(300.0)
    assert (bench.set_aside, len(bench.disk.aside)) == (moved, moved)
    assert (UNPROVEN in bench.log[-1] and "quarantined" in bench.log[-1]) == bool(moved)


def test_server_does_not_vouch_for_a_page_that_it_may_give_up(bench: Bench) -> None:
    bench.disk.unreadable.add(("/good", VERSION))
    bench.doubt("/good")
    bench.wait(8.0)
    bench.disk.unreadable.clear()
    bench.do(bench.integrity.verify(1, Verify(0, [("/good", VERSION)])))
    bench.wait(0.2)
    assert bench.answers[1] == Verified([], [])


def test_pages_that_stay_unreadable_make_room_for_a_corrupt_one(bench: Bench, monkeypatch: Any) -> None:
    monkeypatch.setattr("dws.webserver.suspect_pages.SUSPECTS_MAX", 1)
    bench.disk.unreadable.add(("/good", VERSION))
    bench.disk.rot("/bad", VERSION)
    bench.doubt("/good")
    bench.wait(300.0)
    bench.doubt("/bad")
    bench.wait(2.0)
    assert list(bench.disk.aside) == [("/bad", VERSION)]


def test_mismatches_separated_by_a_read_error_do_not_trigger_quarantine(bench: Bench) -> None:
    found = iter([WRONG, UNREADABLE, WRONG, UNREADABLE, GOOD])
    check = bench.disk.check
    bench.disk.check = lambda parts: [next(found)] if parts else check(parts)  # type: ignore[method-assign]
    bench.doubt("/good")
    bench.wait(30.0)
    assert not bench.writes
    assert len(bench.integrity.suspects) == 0


def test_suspect_page_dropped_before_the_recheck_is_forgotten(bench: Bench) -> None:
    bench.verdicts["/bad"] = WRONG
    bench.doubt("/bad")
    bench.wait(AGAIN_S / 2)
    bench.verdicts["/bad"] = NOT_THERE
    bench.wait(2.0)
    assert not bench.writes
    assert len(bench.integrity.suspects) == 0


def test_quarantine_is_retried_after_a_disk_full_error(bench: Bench) -> None:
    bench.disk.rot("/bad", VERSION)
    bench.result = OpResult(None, "full", "no room")
    bench.doubt("/bad")
    bench.wait(30.0)
    assert len(bench.writes) == 1
    assert bench.set_aside == 0
    bench.result = None
    bench.wait(61.0)
    assert bench.set_aside == 1


def test_recheck_backoff_stays_bounded_after_many_read_errors(bench: Bench) -> None:
    """Waits double with the looks that could not read, and looks go on: the figure is bounded."""
    suspects = bench.integrity.suspects
    suspects.doubt(("/bad", VERSION), "somebody was told so")
    suspect = suspects._all["/bad", VERSION]
    suspect.unread = 2_000
    assert not suspects._needs_recheck(suspect, UNREADABLE, 0.0), "certain, since long"
    assert suspect.again_at < 3600


def test_suspect_page_list_is_bounded_and_has_no_duplicates() -> None:
    bench = Bench(disk_with(**{f"p{number}": 10 for number in range(SUSPECTS_MAX + 20)}))
    names = [name for name, _ in bench.disk.held]
    bench.doubt(*names[:10], *names[:10])
    assert len(bench.integrity.suspects) == 10
    bench.doubt(*names)
    assert len(bench.integrity.suspects) == SUSPECTS_MAX
    assert bench.counters["doubts passed over"] == 20
    bench.wait(5.0)
    assert len(bench.integrity.suspects) == 0


def test_every_suspect_state_has_incoming_and_outgoing_transitions() -> None:
    states = {state for state, _ in TRANSITIONS}
    assert {after for after in TRANSITIONS.values() if after} == states


def test_scrubber_finds_and_quarantines_corrupt_pages() -> None:
    bench = Bench(disk_with(good=3000, bad=3000, large=3 * MIB), scrub_bytes_s=4 * MIB)
    bench.disk.rot("/bad", VERSION)
    bench.disk.rot("/large", VERSION)
    bench.wait(5.0)
    assert bench.set_aside == 2
    assert {name for name, _ in bench.disk.held} == {"/good"}


def test_passes_through_the_quarantine_back_off_until_it_grows() -> None:
    passes, began = QuarantinePasses(lambda: 0), []
    assert not passes.poll(0, 0.0)
    for now in range(100):
        if passes.poll(1 + (now >= 90), now):
            assert not passes.poll(1 + (now >= 90), now + 1e6), "one pass at a time"
            began += [now, *passes.written(OpResult(), now)]
    assert began == [0, 4, 12, 28, 60, 90, 94]


@pytest.mark.parametrize("is_answered", [True, False])
def test_pass_through_the_quarantine_uses_only_the_records_of_the_catalog(is_answered: bool) -> None:
    passes, record = QuarantinePasses(lambda: 0), large_record(5)
    passes.poll(1, 0.0)
    [lookup] = passes.written(OpResult(quarantined=[Dropped("/large", VERSION)]), 0.0)
    reply = Located(1, 1, None, [(VERSION, 5, bytes(32), b"", [])], records=[record])
    [write] = passes.located(lookup.tag, reply if is_answered else None)
    assert write.op.records == [record] * is_answered
    passes.written(OpResult(), 0.0)
    assert bool(passes.poll(1, 2.0)) != is_answered


# Verify


def test_verify_responds_after_all_pages_are_read(bench: Bench) -> None:
    bench.disk.rot("/bad", VERSION)
    pages = [
        ("/large", VERSION),
        ("/bad", VERSION),
        ("/good", VERSION),
        ("/good", VERSION + 1),
        ("/good", VERSION),
    ]
    bench.do(bench.integrity.verify(1, Verify(0, pages)))
    assert not bench.answers
    bench.wait(0.2)
    assert bench.answers[1] == Verified([0, 2, 4], [1])
    bench.wait(2.0)
    assert bench.set_aside == 1, "and what it found is looked at"


def test_verify_reports_an_unreadable_page_as_neither_good_nor_bad(bench: Bench) -> None:
    bench.verdicts["/good"] = UNREADABLE
    bench.do(bench.integrity.verify(1, Verify(0, [("/good", VERSION)])))
    bench.wait(0.2)
    assert bench.answers[1] == Verified([], [])


def test_a_long_verify_request_is_looked_up_in_short_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """With a cold index, 1,000 lookups at once would stop the heartbeats and make the server suspect."""
    bench = Bench(disk_with(**{f"p{number}": 10 for number in range(1000)}))
    record, looked_up_at = bench.disk.record, Counter[float]()

    def counted(name: str, version: int) -> Any:
        looked_up_at[bench.now] += 1
        return record(name, version)

    monkeypatch.setattr(bench.disk, "record", counted)
    bench.do(bench.integrity.verify(1, Verify(0, list(bench.disk.held))))
    bench.wait(0.5)
    assert bench.answers[1] == Verified(list(range(1000)), [])
    assert looked_up_at.total() == 1000 and max(looked_up_at.values()) <= 32


def test_verify_refuses_oversized_or_too_many_requests() -> None:
    count = VERIFY_MAX_BYTES // MIB + 1
    bench = Bench(disk_with(**{f"p{number}": MIB for number in range(count)}))
    everything = [(name, VERSION) for name, _ in bench.disk.held]
    bench.do(bench.integrity.verify(1, Verify(0, everything)))
    bench.wait(0.1)
    assert isinstance(bench.answers[1], Error)
    assert bench.answers[1].code == "over-bound"
    bench.do(bench.integrity.verify(2, Verify(0, [everything[0]] * 1000)))
    for token in range(3, 30):
        bench.do(bench.integrity.verify(token, Verify(0, everything[:2])))
    assert {each.code for token, each in bench.answers.items() if token > 2} == {"try-again"}
    bench.wait(2.0)
    assert bench.answers[2] == Verified(list(range(1000)), [])
    assert bench.answers[3] == Verified([0, 1], [])


# The disk


def test_disk_health_check_writes_and_reads_at_the_configured_interval() -> None:
    bench = Bench(disk_with(a=10), disk_check_s=2.0)
    bench.wait(10.0)
    assert [type(write.op) for write in bench.writes] == [KeepCursor] * 5
    assert bench.probe_reads == 5


def test_disk_health_check_does_not_repeat_a_pending_operation() -> None:
    config = Config(scrub_bytes_s=0, disk_check_s=2.0)
    integrity = Integrity(disk_with(a=10), config, Counter(), 0.0, lambda: 0)
    first = integrity.poll(0, 2.0)
    assert {type(effect) for effect in first} == {Write, Inspect}
    assert integrity.poll(0, 4.0) == []
    integrity.inspected(SmallRead(), [], 4.5)
    assert [type(effect) for effect in integrity.poll(0, 6.0)] == [Inspect]
    integrity.written(SmallWrite(), OpResult())
    integrity.inspected(SmallRead(), [], 6.5)
    assert {type(effect) for effect in integrity.poll(0, 8.0)} == {Write, Inspect}
