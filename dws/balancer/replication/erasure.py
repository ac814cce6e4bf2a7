"""Erasures, which remove the bytes of deleted versions from the disks of all web servers.

Each server first deletes the target's garbage, without the usual delay. It then searches its quarantine and
its segment files, one `Wipe` request at a time. The garbage collector decides which versions may go.

Nothing is saved. After a restart or failover, the client's next poll starts the erasure again.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from msgspec import Struct

from dws.balancer.core.catalog_checks import CatalogChecks
from dws.balancer.core.events import Ask
from dws.balancer.members.membership import Members
from dws.balancer.members.server import Server
from dws.balancer.replication.garbage import GarbageCollector
from dws.catalog.catalog import Catalog
from dws.catalog.inventory import StoredVersion
from dws.errors import TryAgain
from dws.protocol.effects import Answer, Effects, Purpose
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import DEAD, Dropped, Erase, ErasedServer, Erasing, Error, Wipe, Wiped
from dws.protocol.names import erasure_covers

_ERASURES_MAX: Final = 8
#: An erasure gives up on a server that makes no progress for this long, and ends if its client is as silent.
_PATIENCE_S: Final = 30.0
_STEP_TIMEOUT_S: Final = 10.0
#: The limit on copies outside the catalog that one tick examines per server. It keeps each tick short.
_EXAMINED_MAX: Final = 5_000
#: The most remains that are reported for one server.
_REMAINS_MAX: Final = 10
_SPARED: Final = (
    "it keeps versions that a rebuilt or restored catalog lacks, which may be the only copies; erase again in"
    " a few minutes, and if they are still there, drain the server and delete its data directory"
)
_UNCONFIRMED: Final = "no other balancer confirms the catalog; it may differ, or they may need an upgrade"


class WipeStep(Purpose, frozen=True):
    """Identifies a request for one step of an erasure."""

    server: int
    serial: int


class _Work(Struct):
    """The progress of one erasure on one web server. It starts again if that server restarts."""

    target: str
    server: Server
    incarnation: int
    progress_at: float
    position: bytes | None = b""  # of the next stray to examine; None once all have been examined
    dropping: list[StoredVersion] = []
    after: bytes = b""
    unwanted: list[Dropped] = []
    check: int = 0  # the catalog check that `dropping` and `unwanted` wait for
    asked: WipeStep | None = None
    error: str = ""
    remains: list[str] = []
    is_done: bool = False

    def note(self, *remains: str) -> None:
        self.remains = list(dict.fromkeys([*self.remains, *remains]))[:_REMAINS_MAX]


class _Erasure(Struct):
    works: list[_Work]
    polled_at: float
    tokens: list[int] = []  # the polls that the next tick answers


class Erasures:
    """The running erasures. `copying_to` lists the versions that repair is copying to a server."""

    def __init__(
        self, catalog: Catalog, members: Members, garbage: GarbageCollector,
        copying_to: Callable[[int], Iterable[StoredVersion]], checks: CatalogChecks,
    ) -> None:  # fmt: skip
        self._catalog = catalog
        self._members = members
        self._garbage = garbage
        self._copying_to = copying_to
        self._checks = checks
        self._running: dict[bytes, _Erasure] = {}
        self._serial = 0

    def asked(self, token: int, request: Erase, now: float) -> Effects:
        servers = self._members.by_id.values()
        if doubt := self._members.doubt():
            return [Answer(token, doubt)]
        if request.dry_run:
            return [Answer(token, Erasing([ErasedServer(it.name, False, _obstacles(it)) for it in servers]))]
        if request.erasure not in self._running:
            if len(self._running) == _ERASURES_MAX:
                text = f"too many erasures are running (limit: {_ERASURES_MAX}); wait for one to finish"
                return [Answer(token, Error(TryAgain.code, text, 1.0))]
            works = [_Work(request.target, it, it.incarnation, now) for it in servers]
            self._running[request.erasure] = _Erasure(works, now)
        erasure = self._running[request.erasure]
        erasure.polled_at = now
        erasure.tokens.append(token)
        return []

    def tick(self, decision: int, now: float) -> Effects:
        """Continue the erasures and answer their polls. `decision` is the latest durable catalog change."""
        effects: Effects = []
        for key, erasure in list(self._running.items()):
            works = erasure.works = [_after_restart(work) for work in erasure.works]
            for work in works:
                if not work.is_done:
                    effects += self._advance(work, decision, now)
            progress = Erasing([ErasedServer(it.server.name, not it.is_done, it.remains) for it in works])
            effects += [Answer(token, progress) for token in erasure.tokens]
            if (erasure.tokens and all(it.is_done for it in works)) or now > erasure.polled_at + _PATIENCE_S:
                del self._running[key]
            erasure.tokens = []
        return effects

    def answered(self, step: WipeStep, answer: object, now: float) -> Effects:
        """Ask for the next step. After an error or a timeout, the next tick repeats the last step."""
        work = next((it for each in self._running.values() for it in each.works if it.asked == step), None)
        if work is None or work.is_done:
            return []
        work.asked, work.error = None, answer.text if isinstance(answer, Error) else ""
        if not isinstance(answer, Wiped):
            return []
        work.note(*answer.remains)
        work.unwanted = [it for it in answer.quarantined if self._may_go(work, it.name, it.version)]
        work.after, work.progress_at, work.is_done = answer.after, now, not answer.after
        if work.unwanted:
            # The catalog does not track quarantined versions, so it only knows that these are absent.
            work.check = self._checks.request()
        return [] if work.is_done or work.unwanted else self._ask(work)

    def _advance(self, work: _Work, decision: int, now: float) -> Effects:
        obstacles = _obstacles(work.server)
        if not obstacles and now > work.progress_at + _PATIENCE_S:
            why = work.error or f"it is {work.server.state}"
            obstacles = [f"no progress for {_PATIENCE_S:.0f} s ({why}); run `dws doctor`, then erase again"]
        if obstacles:
            work.remains, work.is_done = obstacles + work.remains, True
        elif not self._checks.has_passed(work.check):
            if self._checks.is_confirmed():
                work.progress_at = now  # the check of a large catalog takes minutes
            work.error = "" if self._checks.is_confirmed() else _UNCONFIRMED
            return self._checks.hurry()
        elif work.server.live and work.asked is None and self._drop_garbage(work, decision, now):
            return self._ask(work)
        return []

    def _drop_garbage(self, work: _Work, decision: int, now: float) -> bool:
        """Have the server delete more of the target's garbage. Return True once it has deleted all."""
        number = work.server.number
        stored = self._catalog.inventories[number].strays
        if work.position == b"" and any(self._may_go(work, *copy) for copy in self._copying_to(number)):
            return False
        work.dropping = [copy for copy in work.dropping if copy in stored and self._may_go(work, *copy)]
        if work.position is not None and len(work.dropping) < BATCH_MAX_PAGES:
            remaining = stored.scan(work.position)
            for stray in islice(self._catalog.paced(remaining), _EXAMINED_MAX):
                work.progress_at = now
                if self._may_go(work, *stray.copy):
                    work.dropping.append(stray.copy)
                    work.check = max(work.check, self._garbage.check_for(number, stray))
                if len(work.dropping) == BATCH_MAX_PAGES:
                    break
            work.position = next((stray.position for stray in remaining), None)
        if self._checks.has_passed(work.check):
            self._garbage.drop(number, work.dropping, decision)
        return work.position is None and not work.dropping

    def _may_go(self, work: _Work, name: str, version: int) -> bool:
        """Return True for a deleted version of the target. If it has to be spared, report it instead."""
        if not erasure_covers(work.target, name) or self._garbage.is_wanted(name, version):
            return False
        if is_spared := self._garbage.is_spared(work.server, name, version):
            work.note(_SPARED)
        return not is_spared

    def _ask(self, work: _Work) -> Effects:
        self._serial += 1
        work.asked = WipeStep(work.server.number, self._serial)
        request = Wipe(work.incarnation, work.target, work.after, work.unwanted)
        return [Ask(work.server.number, request, work.asked, _STEP_TIMEOUT_S)]


def _after_restart(work: _Work) -> _Work:
    """Return the work, or new work if its server has restarted before finishing it."""
    if work.is_done or work.incarnation == work.server.incarnation:
        return work
    return _Work(work.target, work.server, work.server.incarnation, work.progress_at)


def _obstacles(server: Server) -> list[str]:
    """Return why a server cannot take part in an erasure, if there is a reason."""
    if server.liveness == DEAD:
        return ["it is down; start it and erase again, or destroy its disk and run `dws node forget`"]
    return []
