"""Rebuilds a lost catalog from the web servers' lists of their stored pages (manifests).

This state machine runs in place of the balancer. The highest version of each page becomes visible. A server's
records are used only once its whole manifest was read, because a partial manifest may contain a partial
batch. A server that stops responding is skipped after a timeout, and merged when it returns (recovery/).
At least one server must be read.

Those versions may include removed pages and failed writes, so all folders start closed (recovery/closure.py).
"""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import count
from math import inf
from typing import Any, Final, Protocol

from msgspec import Struct
from msgspec.structs import replace

from dws.balancer.core.clock import Clock
from dws.balancer.core.events import (
    Answered,
    Ask,
    Beaten,
    ClientAsked,
    Connect,
    Event,
    Rebuilt,
    ServerAsked,
    Tick,
    Unanswered,
)
from dws.balancer.history.rebuilding import disables_rules, rebuilt_pages
from dws.balancer.recovery.closure import CLOSED, stamp_of, unconfirmed_text
from dws.catalog.layout import number_key
from dws.catalog.rebuild_state import DECISION_STEP
from dws.catalog.tables import Row
from dws.catalog.tenants import Settings
from dws.errors import TryAgain, WrongCluster
from dws.protocol.config import Config
from dws.protocol.effects import Answer, Effects, Log, Purpose
from dws.protocol.limits import MANIFEST_BUCKETS, MANIFEST_MAX_RECORDS, REBUILD_EPOCH_STEP, TIME_MAX
from dws.protocol.messages import Error, Hello, Locate, Manifest, ManifestPage, Record, decode_record, encode
from dws.protocol.names import MASK_64, make_version
from dws.protocol.places import full_place
from dws.stores.interface import CatalogEntry, KnownServer, RebuildState
from dws.tenancy.records import ROOT, protects_pages

_TICK_S: Final = 0.1
_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 0.5
#: How many hash buckets of one server's page list are read at once. One at a time would take 256 round trips
#: even for an empty server, which is minutes over a slow link.
BUCKETS_AT_ONCE: Final = 4
#: The interval between progress messages.
PROGRESS_S: Final = 5.0
_NOT_RECOVERED: Final = (
    "a rebuild cannot recover expiry times: files that were put with --keep are now permanent. Files stored"
    " by earlier releases of dws may also have lost their --copies. `dws restore DIR --overwrite` sets both"
    " from a backup"
)
_RULES_DISABLED: Final = (
    "lifecycle rules that filter by tag or keep the newest versions are now disabled, because a rebuild can"
    " bring back removed tags and deleted versions: check the objects, then enable the rules with an S3"
    " client. `dws bucket show` lists them"
)
_COPIES_MAX: Final = 255


class RowSorter(Protocol):
    """Collects rows in any order, and iterates over them in the order of their keys."""

    def extend(self, rows: Iterable[Row], /) -> None: ...

    def __iter__(self) -> Iterator[Row]: ...


class MemorySorter(list[Row]):
    def __iter__(self) -> Iterator[Row]:
        self.sort()
        return super().__iter__()


class FoundVersions:
    """Records from numbered readings of page lists. Only at the end is it known which ones are complete."""

    def __init__(self, sorter: RowSorter) -> None:
        self._sorter = sorter
        self.count = 0

    def add(self, reading: int, records: list[Record]) -> None:
        self.count += len(records)
        self._sorter.extend((_key(record) + number_key(reading), encode(record)) for record in records)

    def versions(self, readings: Container[int]) -> Iterator[tuple[Record, bool]]:
        """Yield each version in these readings once, and whether it is the highest version of its page."""
        last = ("", 0)
        for key, raw in self._sorter:
            if int.from_bytes(key[-8:]) in readings:
                record = decode_record(raw)
                if (record.name, record.version) != last:
                    yield record, record.name != last[0]
                last = record.name, record.version


def _key(record: Record) -> bytes:
    # A server of an earlier release records no `copies`, so a record that has the value comes first.
    return b"%b\0%b%c" % (
        record.name.encode(),
        number_key(MASK_64 - record.version),
        _COPIES_MAX - record.copies,
    )


class _Position(Struct):
    """The progress of reading one hash bucket of a web server's page list."""

    cursor: bytes = b""
    asked: int = 0
    """The number of the latest request, to detect late replies."""
    retry_at: float = inf


class _Source(Struct):
    """The progress of reading one web server's list of stored pages during a catalog rebuild."""

    number: int
    serial: int
    """Tells this reading apart from an earlier one of the same server."""
    hello: Hello
    heard_at: float
    """When the web server registered or last sent a part of its page list."""
    next_bucket: int = 0
    reading: dict[int, _Position] = {}
    """The hash buckets that have been requested and are not yet complete."""
    absent: bool = False
    skip_reason: str = ""
    """Why the rebuild ignores this web server until it restarts, or "" if it is not ignored."""

    @property
    def buckets_read(self) -> int:
        return self.next_bucket - len(self.reading)

    @property
    def done(self) -> bool:
        return self.buckets_read == MANIFEST_BUCKETS

    @property
    def awaited(self) -> bool:
        return not (self.done or self.absent or self.skip_reason)


class _Reading(Purpose, frozen=True):
    """Identifies a request for part of a web server's page list. `asked` detects late replies."""

    server: int
    bucket: int
    asked: int


class Rebuild:
    """Rebuilds a lost catalog from the web servers. `epoch` (the number of balancer starts so far) and
    `expected` (the known servers) come from the old catalog. Without one, they are 0 and []."""

    def __init__(
        self, epoch: int, expected: list[KnownServer], config: Config, new_cluster: bytes, now: float,
        sorter: RowSorter | None = None,
    ) -> None:  # fmt: skip
        self.counters: Counter[str] = Counter()
        self._epoch = epoch
        self._expected = {known.server: known for known in expected}
        self._config = config
        self._new_cluster = new_cluster
        self._cluster = b""
        self._sources: dict[bytes, _Source] = {}
        self._found = FoundVersions(MemorySorter() if sorter is None else sorter)
        self._complete: set[int] = set()
        """The serials of the readings that have covered a whole page list."""
        self._requests = count(1)
        self._clock = Clock(None, 0.0, 0.0, now)
        self._news_at = now
        self._next_tick = now
        self._progress_at = now + PROGRESS_S
        self._finished = False
        self._handlers: dict[type[Any], Callable[[Any, float], Effects]] = {
            ClientAsked: self._client_asked,
            ServerAsked: self._server_asked,
            Beaten: self._beaten,
            Answered: self._answered,
            Unanswered: self._unanswered,
            Tick: self._tick,
        }

    def handle(self, event: Event, now: float) -> Effects:
        handler = self._handlers.get(type(event))
        return handler(event, now) if handler else []

    def wake_at(self) -> float:
        return self._next_tick

    def locate(self, request: Locate, now: float) -> Error:
        return _not_yet()

    def _client_asked(self, event: ClientAsked, now: float) -> Effects:
        return [Answer(event.token, _not_yet())]

    def _server_asked(self, event: ServerAsked, now: float) -> Effects:
        hello = event.message
        if not isinstance(hello, Hello):
            return [Answer(event.token, _not_yet())]
        if hello.cluster and self._cluster and hello.cluster != self._cluster:
            text = f"skipped {hello.name}: its cluster is {hello.cluster.hex()}, not {self._cluster.hex()}"
            return [Answer(event.token, Error(WrongCluster.code, text, 1.0)), Log("error", text)]
        self._cluster = self._cluster or hello.cluster
        effects: Effects = [Answer(event.token, _not_yet())]
        source = self._sources.get(hello.server)
        if source is not None and source.hello.incarnation == hello.incarnation:
            return effects
        number = source.number if source else self._number_of(hello)
        source = self._sources[hello.server] = _Source(number, next(self._requests), hello, now)
        self._news_at = now
        effects.append(Log("info", f"reading {hello.pages} records from {hello.name}"))
        effects.append(Connect(number, hello.pages_endpoint, hello.jobs_endpoint))
        return effects + self._start_buckets(source)

    def _beaten(self, event: Beaten, now: float) -> Effects:
        if source := self._sources.get(event.peer):
            self._clock.hear(source.number, event.beat.wall, now)
        return []

    def _number_of(self, hello: Hello) -> int:
        known = self._expected.get(hello.server)
        if known is not None:
            return known.number
        taken = [known.number for known in self._expected.values()]
        taken += [source.number for source in self._sources.values()]
        return max(taken, default=0) + 1

    def _start_buckets(self, source: _Source) -> Effects:
        effects: Effects = []
        while len(source.reading) < BUCKETS_AT_ONCE and source.next_bucket < MANIFEST_BUCKETS:
            source.reading[source.next_bucket] = _Position()
            effects.append(self._ask(source, source.next_bucket))
            source.next_bucket += 1
        return effects

    def _ask(self, source: _Source, bucket: int) -> Ask:
        position = source.reading[bucket]
        position.asked = next(self._requests)
        request = Manifest(source.hello.incarnation, bucket, position.cursor, MANIFEST_MAX_RECORDS)
        return Ask(source.number, request, _Reading(source.number, bucket, position.asked), _TIMEOUT_S)

    def _source_of(self, reading: _Reading) -> _Source | None:
        """Return the server that still waits for the reply to this request, if any."""
        for source in self._sources.values():
            position = source.reading.get(reading.bucket)
            if position and reading == _Reading(source.number, reading.bucket, position.asked):
                return None if source.skip_reason else source
        return None

    def _answered(self, event: Answered, now: float) -> Effects:
        source = self._source_of(event.tag)
        if source is None:
            return []
        answer, bucket = event.message, event.tag.bucket
        position = source.reading[bucket]
        if not isinstance(answer, ManifestPage) or answer.bucket != bucket:
            # If the server has restarted, it will send a new Hello.
            position.retry_at = now + _RETRY_S
            return []
        if answer.after and answer.after <= position.cursor:
            source.skip_reason = f"listing its files makes no progress in hash bucket {bucket}"
            text = f"skipped {source.hello.name}: {source.skip_reason}. Restart or repair that server"
            return [Log("error", text)]
        source.heard_at = self._news_at = now
        source.absent = False
        self._found.add(source.serial, answer.records)
        if answer.after:
            position.cursor = answer.after
            return [self._ask(source, bucket)]
        del source.reading[bucket]
        if source.done:
            self._complete.add(source.serial)
        return self._start_buckets(source)

    def _unanswered(self, event: Unanswered, now: float) -> Effects:
        source = self._source_of(event.tag)
        return [self._ask(source, event.tag.bucket)] if source else []

    def _tick(self, event: Tick, now: float) -> Effects:
        self._next_tick = now + _TICK_S
        if self._finished:
            return []
        effects: Effects = []
        for source in self._sources.values():
            effects += self._check_source(source, now)
        awaited = any(source.awaited for source in self._sources.values())
        quiet = now - self._news_at >= self._config.rebuild_quiet_s
        if awaited or not quiet or not self._read():
            return effects + self._progress(now)
        self._finished = True
        self._clock.tick(event.wall, now)
        # Without a clock, the versions are kept for good.
        return effects + self._finish(self._clock.wall(now) if event.wall else float(TIME_MAX))

    def _finish(self, wall: float) -> Effects:
        pages, protecting = 0, []
        for record, is_highest in self._found.versions(self._complete):
            pages += is_highest
            if is_highest and protects_pages(record.name):
                protecting.append(record)
        hellos = [source.hello for source in self._sources.values()]
        _, remembered = max((hello.start_epoch, hello.buckets_stamp) for hello in hellos)
        is_closed = stamp_of(record.version for record in protecting) < remembered
        # The history depends on the missing settings, so the balancer adds it once it has them.
        settings = Settings(() if is_closed else protecting)
        result = self._result(
            lambda: rebuilt_pages(self._found.versions(self._complete), settings, wall),
            remembered if is_closed else b"", wall,
        )  # fmt: skip
        effects = self._summary(pages)
        if any(map(disables_rules, protecting)):
            effects.append(Log("warning", _RULES_DISABLED))
        return [*effects, Log("error", CLOSED if is_closed else unconfirmed_text([ROOT])), result]

    def _check_source(self, source: _Source, now: float) -> Effects:
        effects: Effects = []
        for bucket, position in source.reading.items():
            if now >= position.retry_at:
                position.retry_at = inf
                effects.append(self._ask(source, bucket))
        silent_s = now - source.heard_at
        if source.awaited and silent_s >= self._config.rebuild_absent_s:
            source.absent = True
            text = f"{source.hello.name} has sent none of its file list for {silent_s:.0f} s: "
            effects.append(Log("warning", f"{text}it is skipped unless it responds before the rebuild ends"))
        return effects

    def _read(self) -> list[_Source]:
        return [source for source in self._sources.values() if source.done]

    def _progress(self, now: float) -> Effects:
        if now < self._progress_at:
            return []
        self._progress_at = now + PROGRESS_S
        awaited = [source for source in self._sources.values() if source.awaited]
        text = f"{len(self._read())} servers read, {self._found.count} records"
        if awaited:
            each = [f"{source.hello.name} ({self._progress_of(source, now)})" for source in awaited]
            timeout_s = self._config.rebuild_absent_s
            text += f"; waiting for {', '.join(each)}. Restart any that is down; a server is skipped after "
            text += f"{timeout_s:.0f} s without a response"
        if not awaited and not self._read():
            missing = ", ".join([*self._skipped(), *self._never_connected()]) or "web servers"
            text = f"no web server has sent its list of files yet; waiting for {missing}: start them"
        elif self._never_connected():
            text += f"; not connected: {', '.join(self._never_connected())}"
        return [Log("info", f"{text}. Ctrl-C cancels the rebuild without changing anything")]

    def _progress_of(self, source: _Source, now: float) -> str:
        silent_s = now - source.heard_at
        silence = f", silent for {silent_s:.0f} s" if silent_s >= 1 else ""
        return f"{source.buckets_read} of {MANIFEST_BUCKETS} buckets read{silence}"

    def _skipped(self) -> list[str]:
        return [source.hello.name for source in self._sources.values() if source.absent or source.skip_reason]

    def _never_connected(self) -> list[str]:
        return [known.name for key, known in self._expected.items() if key not in self._sources]

    def _summary(self, pages: int) -> Effects:
        absent = [*self._skipped(), *self._never_connected()]
        effects: Effects = [
            Log("info", f"rebuilt from {len(self._read())} servers: {pages} files"),
            Log("warning", _NOT_RECOVERED),
        ]
        if absent:
            text = f"servers not read: {', '.join(absent)}; their data is kept, and added when they return"
            effects.append(Log("warning", text))
        return effects

    def _result(
        self, entries: Callable[[], Iterator[CatalogEntry]], awaited_stamp: bytes, wall: float
    ) -> Rebuilt:
        hellos = [source.hello for source in self._sources.values()]
        epoch = max(self._epoch, *(hello.start_epoch for hello in hellos)) + REBUILD_EPOCH_STEP
        servers = {id_: replace(known, is_accounted_for=False) for id_, known in self._expected.items()}
        for source in self._sources.values():
            id_ = source.hello.server
            draining = id_ in servers and servers[id_].draining
            place = full_place(source.hello.place, source.hello.pages_endpoint)
            is_merged = source.done and not awaited_stamp
            servers[id_] = KnownServer(source.number, id_, source.hello.name, draining, place, is_merged)
        return Rebuilt(
            self._cluster or self._new_cluster,
            epoch,
            max(hello.decision for hello in hellos) + DECISION_STEP,
            [(hello.start_epoch, hello.start_nonce) for hello in hellos if hello.cluster],
            list(servers.values()),
            entries,
            RebuildState(wall, make_version(epoch, 0), awaited_stamp, unconfirmed=(ROOT,)),
        )


def _not_yet() -> Error:
    return Error(TryAgain.code, "the catalog is being rebuilt", _RETRY_S)
