"""The registry of web application (app) processes: their URL prefixes, and which of them are drained.

Requests to apps never pass through the balancer. Nothing is stored on disk: each process sends a hello to
every balancer once a second, including its drain state. A starting balancer therefore knows all processes
within `SETTLED_S`, and a standby already knows them when it becomes the leader. Only the list of an app's
groups is stored, as a configuration record.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from heapq import nsmallest
from typing import Final

from dws.errors import BadRequest, NotFound, TryAgain
from dws.protocol import messages
from dws.protocol.addresses import endpoint_error
from dws.protocol.limits import APPS_MAX, TEXT_MAX
from dws.protocol.messages import ALIVE, DRAINING, AppRef, AppsAre, Maintained
from dws.protocol.names import reserved_app_prefix, setting_error
from dws.tenancy.app_groups import disagreement, exclusion, is_closed
from dws.tenancy.records import AppGroups, app_groups_page
from patterns.heartbeat import Watcher

#: The heartbeat timeouts after which an app process is suspect or dead. HTTP front ends notice failures of
#: their own requests sooner.
SUSPECT_S: Final = 2.0
DEAD_S: Final = 5.0
#: How long a dead process stays in the status output.
DEAD_LISTED_S: Final = 60.0
#: After this long, a newly started balancer has heard from all processes.
SETTLED_S: Final = 3.0
#: After this long, all HTTP processes know that an app process is draining. They poll once a second.
NOTIFIED_S: Final = 2.0

_IDLE: Final = messages.AppBeat(0, 0, 0, 0, 0.0, [], 0.0)


class _Process:
    """The balancer's record of one web application process."""

    __slots__ = ("beat", "beat_at", "hello", "left_at", "text")

    def __init__(self, hello: messages.AppHello, now: float) -> None:
        self.hello = hello
        self.beat = _IDLE
        self.beat_at = now
        # Why the process gets no requests, other than a drain.
        self.text = ""
        # When the process began to drain or stop.
        self.left_at: float | None = None

    @property
    def is_idle(self) -> bool:
        """True if the process is draining, has finished its requests and will receive no more."""
        return self.left_at is not None and not self.beat.busy and self.beat_at >= self.left_at + NOTIFIED_S


class AppRegistry:
    """The balancer's registry of web application processes, to which HTTP front ends route requests.

    `table` is the initial version number of this list. It must differ after each balancer restart, or the
    front ends would mistake their cached list for the current one.
    """

    def __init__(self, now: float, table: int) -> None:
        self.leads = False
        """True on the leader, which receives drain commands. Standbys learn of drains from the processes."""
        self.app_groups: Mapping[str, AppGroups] = {}
        """On the leader, the catalog's live index of the apps that have groups, by page name."""
        self._applied_groups: Mapping[str, AppGroups] = {}
        self._settled_at = now + SETTLED_S
        self._processes: dict[bytes, _Process] = {}
        self._watcher = Watcher(SUSPECT_S, DEAD_S, DEAD_S)
        self._drained: set[str] = set()
        self._table = table
        self._has_changed = False

    def hello(self, hello: messages.AppHello, now: float) -> messages.AppWelcome | messages.Error:
        known = self._processes.get(hello.peer)
        if known is None or known.hello != hello:
            if problem := _validate(hello):
                return messages.Error(BadRequest.code, f"{hello.name[:200]}: {problem}")
            self._has_changed = True
            if known is not None:
                known.hello = hello
            elif len(self._processes) < APPS_MAX:
                known = self._processes[hello.peer] = _Process(hello, now)
            else:
                return messages.AppWelcome(False, f"too many app processes (limit: {APPS_MAX:,})")
        self._has_changed |= bool(self._watcher.join(hello.peer, 1, now))
        is_drained = hello.name in self._drained or (hello.draining and now < self._settled_at)
        app = self._groups_at(hello.prefix)
        # A drained process may still have requests from before its app had groups.
        refusal = "" if self._is_leaving(hello) else disagreement(app, hello.hash_by)[:TEXT_MAX]
        return messages.AppWelcome(is_drained, refusal or known.text, app.groups, bool(refusal))

    def _groups_at(self, prefix: str) -> AppGroups:
        return self.app_groups.get(app_groups_page(prefix)) or AppGroups(prefix)

    def beat(self, peer: bytes, incarnation: int, sequence: int, beat: messages.AppBeat, now: float) -> None:
        self._has_changed |= bool(self._watcher.beat(peer, incarnation, sequence, now))
        if peer in self._processes:
            self._processes[peer].beat = beat
            self._processes[peer].beat_at = now

    def poll(self, now: float) -> None:
        """Detect dead processes. Call this a few times per second, after processing queued heartbeats."""
        self._has_changed |= bool(self._watcher.poll(now))
        for peer, process in list(self._processes.items()):
            # A process that shut down cleanly need not stay in the status output.
            if now - self._heard_at(peer) >= (DEAD_S if process.hello.ending else DEAD_LISTED_S):
                self._watcher.forget(peer)
                del self._processes[peer]
                self._has_changed = True
        self._refresh(now)

    def _refresh(self, now: float) -> None:
        """Recompute which web application processes get HTTP requests, if the registry has changed."""
        # Changes only set a flag, because thousands of processes may announce themselves at once.
        if not self._has_changed and self._applied_groups == self.app_groups:
            return
        self._applied_groups = dict(self.app_groups)
        self._has_changed = False
        self._table += 1
        if not self.leads or now < self._settled_at:
            # One draining process marks its name as drained, since others may have started after the drain.
            self._drained = {each.hello.name for each in self._live() if each.hello.draining}
        # A drain survives a crash and restart of the process, but ends with a clean shutdown.
        self._drained &= {each.hello.name for each in self._processes.values() if not each.hello.ending}
        owners: dict[tuple[str, str], messages.AppHello] = {}
        # The oldest process owns a prefix or a group, regardless of the order in which hellos arrived.
        for process in sorted(self._live(), key=lambda each: (each.hello.since, each.hello.peer)):
            hello = process.hello
            process.text = ""
            if self._is_leaving(hello):
                process.left_at = now if process.left_at is None else process.left_at
                continue
            process.left_at = None
            app = self._groups_at(hello.prefix)
            refusal = disagreement(app, hello.hash_by) or exclusion(app, hello.group)
            process.text = (refusal or _claim(owners, hello))[:TEXT_MAX]

    def _live(self) -> Iterator[_Process]:
        for peer, process in self._processes.items():
            if self._watcher.state(peer) != messages.DEAD:
                yield process

    def _is_leaving(self, hello: messages.AppHello) -> bool:
        """Return True if the app process is shutting down or is being drained by an operator."""
        return hello.ending or hello.draining or hello.name in self._drained

    def _heard_at(self, peer: bytes) -> float:
        heard_at = self._watcher.heard_at(peer)
        assert heard_at is not None
        return heard_at

    def routing_table(self, request: messages.Apps, now: float, reservations: Iterable[str] = ()) -> AppsAre:
        """Return the live app processes, and the URL prefixes that are reserved for apps.

        Draining processes are included, as they may have requests to finish. `reservations` holds the names
        of the marker pages that reserve prefixes.
        """
        reserved = [reserved_app_prefix(name) for name in nsmallest(APPS_MAX, reservations)]
        self._refresh(now)
        is_settled = now >= self._settled_at
        if request.table == self._table:
            return AppsAre(self._table, None, is_settled, reserved)
        refs = []
        for process in self._live():
            each = process.hello
            if is_closed(self._groups_at(each.prefix)):
                continue  # a listed process would hide the pages of the prefix's new owner
            gets_none = bool(process.text) or self._is_leaving(each)
            refs.append(
                AppRef(each.prefix, each.app, each.name, each.endpoint, each.room, gets_none, each.group)
            )
        return AppsAre(self._table, refs, is_settled, reserved)

    def maintain(self, request: messages.Drain | messages.Resume, now: float) -> Maintained | messages.Error:
        """Drain or resume the app processes with the requested name."""
        named = [process for process in self._live() if process.hello.name == request.server]
        if not named:
            return messages.Error(NotFound.code, f"there is no app named {request.server}")
        if now < self._settled_at:
            text = "the balancer has just started and may not know all app processes yet"
            return messages.Error(TryAgain.code, text, self._settled_at - now)
        is_draining = isinstance(request, messages.Drain)
        if is_draining:
            self._drained.add(request.server)
        else:
            self._drained.discard(request.server)
        self._has_changed = True
        busy = sum(process.beat.busy for process in named) if is_draining else 0
        return Maintained(0, request.server, DRAINING if is_draining else ALIVE, is_draining, busy, 0)

    def knows(self, name: str) -> bool:
        return any(process.hello.name == name for process in self._live())

    def status(self, now: float) -> list[messages.AppStatus]:
        self._refresh(now)
        return [self._status(peer, process, now) for peer, process in self._processes.items()]

    def group_status(self, now: float) -> list[messages.AppGroupStatus]:
        """Return the stored groups, including those that have no process."""
        self._refresh(now)
        hellos = (it.hello for it in self._live() if not (it.text or self._is_leaving(it.hello)))
        serving = Counter((it.prefix, it.group) for it in hellos)
        groups = ((app.prefix, name, app.hash_by) for app in self.app_groups.values() for name in app.groups)
        return [messages.AppGroupStatus(*it, serving[it[:2]]) for it in nsmallest(APPS_MAX, groups)]

    def _status(self, peer: bytes, process: _Process, now: float) -> messages.AppStatus:
        hello, beat = process.hello, process.beat
        is_leaving = self._is_leaving(hello)
        state = self._watcher.state(peer) or messages.DEAD
        if is_leaving and state == ALIVE:
            state = messages.DRAINED if process.is_idle else DRAINING
        return messages.AppStatus(
            hello.name, hello.app, hello.prefix, hello.endpoint, state, is_leaving, hello.room,
            beat.busy, beat.served, beat.failed, beat.bytes_sent, beat.response_s, beat.response,
            beat.cpu_share, max(0.0, now - self._heard_at(peer)), process.text, hello.dws_version,
            hello.group,
        )  # fmt: skip


def _claim(owners: dict[tuple[str, str], messages.AppHello], hello: messages.AppHello) -> str:
    """Give a process its prefix, or its group there, and return "". If another app has it, return why not."""
    owner = owners.setdefault((hello.prefix, hello.group), hello)
    if owner.app == hello.app:
        return ""
    remedy = "drain that app, or choose another prefix"
    return f"{hello.prefix} is already served by {owner.app} ({owner.name}): {remedy}"


def _validate(hello: messages.AppHello) -> str | None:
    """Return why the announced prefix or endpoint is invalid, or None if both are valid."""
    if hello.prefix != "/":
        if not hello.prefix.endswith("/"):
            return f"its prefix {hello.prefix[:200]!r} must end with '/'"
        if problem := setting_error(hello.prefix[:-1]):
            return f"its prefix {hello.prefix[:200]!r} {problem}"
    return endpoint_error(hello.endpoint)
