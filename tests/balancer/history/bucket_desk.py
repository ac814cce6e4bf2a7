"""A balancer without I/O that has one bucket, `/b/`, and the calls that its clients would make."""

from itertools import count
from typing import Any

from msgspec.structs import replace

from dws.catalog.tables import Rows
from dws.protocol.messages import (
    ABSENT,
    Error,
    ObjectLock,
    PageVersion,
    Reserved,
    Revise,
    Step,
    Versions,
    View,
)
from dws.tenancy.records import Bucket
from tests.balancer.desk import Desk, batch_id, page, record
from tests.tenancy.test_config import stored

HOUR_S = 3_600
YEAR_S = 365 * 86_400


class BucketDesk:
    """Every page gets two copies, on the first two of `servers` web servers."""

    def __init__(self, servers: int = 2, **settings: Any) -> None:
        self.desk = Desk(*(f"web-{number}" for number in range(1, servers + 1)))
        for figure in self.desk.figures.values():
            self.desk.hello(figure)
        self.desk.wait(0.1)
        self.numbers = count(1)
        assert isinstance(self.configure(**settings), Reserved)

    @property
    def wall(self) -> float:
        return self.desk.now + self.desk.wall_offset_s

    def configure(self, **settings: Any) -> Any:
        made = stored(Bucket("b", created_at=self.wall, **settings))
        put = replace(page(made.name, b""), packed_extra=made.packed_extra)
        number = next(self.numbers)
        entry = replace(page(f"/_dws/audit/{number}", b""), condition=ABSENT)
        entries = [entry] if self.desk.version(made.name) else []  # only a change needs one
        reserved = self.desk.reserve(number, put, *entries)
        if isinstance(reserved, Reserved):
            if not reserved.skip:
                self._store(replace(made, version=reserved.version))
            if entries:
                self._store(record(entry.name, reserved.version, b""))
            self.desk.fsync()
        return reserved

    def _store(self, made: Any) -> None:
        for figure in list(self.desk.figures.values())[:2]:
            self.desk.store_on(figure, made)

    def upload(self, name: str, lock: ObjectLock | None = None, keep_s: float = 0.0) -> int:
        """Store a new version on the web servers, and return it. It is not durable in the catalog yet."""
        number = next(self.numbers)
        data = b"%5d" % number
        reserved = self.desk.reserve(number, replace(page(name, data), lock=lock), keep_s=keep_s)
        self._store(record(name, reserved.version, data))
        return int(reserved.version)

    def put(self, name: str, lock: ObjectLock | None = None, keep_s: float = 0.0) -> int:
        version = self.upload(name, lock, keep_s)
        self.desk.fsync()
        assert self.desk.version(name) == version
        return version

    def remove(self, name: str) -> int:
        token = self.desk.remove(next(self.numbers), name)
        self.desk.fsync()
        return int(self.desk.answers[token].version)

    def revise(self, *steps: Step, bypass: bool = False) -> Any:
        """Return the outcome or the error."""
        decision = self.desk.balancer.decisions.handed
        request = Revise(batch_id(next(self.numbers)), self.desk.epoch, list(steps), 30.0, decision, bypass)
        token = self.desk.ask(request)
        self.desk.fsync()
        return self.desk.answers[token]

    def code_of(self, *steps: Step, bypass: bool = False) -> str:
        """Return the error code, or the state of the outcome."""
        answer = self.revise(*steps, bypass=bypass)
        return str(answer.code if isinstance(answer, Error) else answer.state)

    def entries(
        self, view: View = View.ALL, prefix: str = "/b/", limit: int = 1_000, **fields: Any
    ) -> list[Any]:
        """Return all versions and folders, fetched `limit` at a time."""
        request, found = Versions(prefix, view, limit, **fields), []
        while True:
            token = self.desk.ask(request)
            while token not in self.desk.answers:
                self.desk.wait(0.1)
            reply = self.desk.answers[token]
            assert len(reply.versions) + len(reply.folders) <= limit
            found += sorted([*reply.versions, *reply.folders], key=_name_of)
            if not reply.more:
                return found
            request = replace(request, after=reply.after, after_version=reply.after_version)

    def versions(self, view: View = View.ALL) -> list[int]:
        return [each.version for each in self.entries(view)]

    def run(self, seconds: float) -> None:
        """Let time pass while the balancer's disk and the web servers work."""
        for _ in range(round(seconds * 10)):
            self.desk.work(0.1)
            self.desk.fsync()

    def skip(self, seconds: float) -> None:
        """Let a long time pass in few ticks."""
        self.desk.now += seconds
        self.run(1.5)

    def restart(self, clock_error_s: float = 0.0, rows: Rows | None = None, is_slow: bool = False) -> None:
        old = self.desk
        self.desk = desk = Desk(store=old.store, rows=rows)
        # The new process has the same wall clock, but its monotonic clock starts again.
        desk.wall_offset_s = old.now + old.wall_offset_s - desk.now + clock_error_s
        desk.balancer.catalog.is_slow = lambda: is_slow
        desk.figures = old.figures
        for figure in desk.figures.values():
            desk.hello(figure)
        desk.answer_asks()
        desk.wait(0.1)

    def copies_of(self, name: str, version: int) -> list[str]:
        figures = self.desk.figures.values()
        return [it.name for it in figures if (name, version) in it.held and it.name not in self.desk.silent]


def _name_of(entry: PageVersion | str) -> str:
    return entry if isinstance(entry, str) else entry.name
