"""A web server's registration with its balancers, and its reports to them of added and deleted pages.

The server sends a Hello, and the balancer replies with a Welcome that names its epoch (a number that grows
with each restart or failover). The server enters that epoch only after saving it to disk. Otherwise the store
would reject the epoch's first uploads and jobs as stale.

In HA mode, standby balancers leave a Hello pending until they become the leader. The next leader can
therefore reply at once. The server switches to another balancer only for a later epoch.
"""

from math import inf
from typing import Any, Final, assert_never

from msgspec import Struct
from msgspec.structs import replace

from dws import __version__
from dws.errors import BehindCatalog, TryAgain, WrongCluster
from dws.protocol.effects import Effects, Log, Purpose
from dws.protocol.limits import LEVEL
from dws.protocol.messages import Applied, Change, Error, Hello, Stored, Welcome
from dws.stores.interface import OpResult, PageStore, Remember
from dws.webserver.events import Report, Write
from patterns.snapshot import Feed

REPORT_TIMEOUT_S: Final = 2.0
_HELLO_RETRY_S: Final = 0.5
#: Hello is repeated periodically. It is cheap, and repairs the effects of lost messages.
_HELLO_REPEAT_S: Final = 5.0
#: Hello is repeated sooner after a change. The reply carries the latest decision number, which lets the
#: server reject an outdated copy of the catalog.
_HELLO_CHANGED_S: Final = 1.0
_REFUSED_RETRY_S: Final = 1.0
_REPORT_PAUSE_S: Final = 0.05
_CHANGES_MAX: Final = 64
_SILENT: Final = "silent"
_RECORDS_MAX: Final = 2_000


class Endpoints(Struct, frozen=True):
    """The addresses and the failure domain (`place`) that a web server advertises."""

    pages: str
    jobs: str
    http: str = ""
    place: str = ""


class Greeting(Purpose, frozen=True):
    """The I/O label for a web server's registration request. `epoch` and `nonce` name the last balancer
    startup that the server had seen when it sent the request, for comparison with the reply."""

    epoch: int
    nonce: int


class ChangesReport(Purpose, frozen=True):
    """The I/O label for reporting added and deleted pages to the balancer of leadership term `epoch`."""

    epoch: int


class _Balancer(Struct):
    """The server's registration state with one balancer."""

    hello_at: float
    refusal: str = ""
    """The reason why registration with this balancer failed, or an empty string."""
    is_refusal_logged: bool = False
    is_confirmed: bool = False
    """True if the balancer knows that this server has accepted it as the current leader."""

    @property
    def is_removed(self) -> bool:
        return self.hello_at == inf


class StartWrite(Purpose, frozen=True):
    """The I/O label for saving a balancer's registration reply to disk. The web server starts working for
    that balancer only when the write is durable."""

    welcome: Welcome


class Registration:
    """A web server's registration with each of its balancers, which are identified by list index."""

    def __init__(
        self, name: str, store: PageStore, endpoints: Endpoints, now: float, balancers: int = 1
    ) -> None:
        self.number = -1
        """The number that the current balancer assigned to this server, or -1 before registration."""
        self.epoch = 0
        """The current balancer's epoch (restart and failover count), or 0 before registration."""
        self.leader = 0
        """The index of the balancer that last accepted this server, even if that is not saved to disk yet."""
        self._balancers = [_Balancer(now) for _ in range(balancers)]
        self._name = name
        self._store = store
        self._endpoints = endpoints
        self._feed = Feed(_REPORT_PAUSE_S)
        self._saving_epoch = 0  # epoch whose start is being written

    def wake_at(self) -> float:
        hello_at = min(each.hello_at for each in self._balancers)
        feed_at = self._feed.wake_at()
        return hello_at if feed_at is None else min(hello_at, feed_at)

    def add(self, now: float) -> Effects:
        """Add a newly discovered balancer and send it a registration request."""
        self._balancers.append(_Balancer(now))
        return [self.hello(len(self._balancers) - 1, now)]

    def remove(self, index: int, now: float) -> Effects:
        """Stop registering with a balancer. If it was the leader, ask the others: one may be the same
        balancer at another address."""
        self._balancers[index] = _Balancer(inf, _SILENT)
        return [self.hello(other, now) for other in self._in_use()] if index == self.leader else []

    def _in_use(self) -> list[int]:
        return [index for index, each in enumerate(self._balancers) if not each.is_removed]

    def poll(self, now: float) -> Effects:
        """Return the registration requests (Hello) that are due to be sent or repeated."""
        due = [index for index, each in enumerate(self._balancers) if now >= each.hello_at]
        return [self.hello(index, now) for index in due]

    def hello(self, index: int, now: float) -> Report:
        """Announce this server to one of the balancers."""
        balancer = self._balancers[index]
        if self._follows_another(index):
            # A standby should always have a Hello pending, so send the next when this one times out.
            balancer.hello_at = now + REPORT_TIMEOUT_S
        else:
            balancer.hello_at = now + (_HELLO_REPEAT_S if balancer.is_confirmed else _HELLO_RETRY_S)
        identity = self._store.identity
        pages, bytes_stored, bytes_free = self._store.usage()
        hello = Hello(
            identity.server, self._name, identity.incarnation, self._endpoints.pages, self._endpoints.jobs,
            self._endpoints.http, identity.cluster, identity.start_epoch, identity.start_nonce,
            identity.decision, self._store.number, pages, bytes_stored, bytes_free, LEVEL,
            self._endpoints.place, __version__, identity.buckets_stamp,
        )  # fmt: skip
        return Report(hello, Greeting(self.epoch, identity.start_nonce), REPORT_TIMEOUT_S, index)

    def http_up(self, endpoint: str, now: float) -> Effects:
        """Announce the HTTP endpoint's new address to all balancers. An empty address means it is down."""
        self._endpoints = replace(self._endpoints, http=endpoint)
        return [self.hello(index, now) for index in self._in_use()]

    def answered(self, tag: Greeting | ChangesReport, index: int, message: Any, now: float) -> Effects:
        """Handle a balancer's reply, which is None after a timeout."""
        if tag.epoch != self.epoch:
            return []  # a late reply to a request from an earlier epoch
        match tag:
            case Greeting():
                if message is None:
                    return self._hello_timed_out(index, now)
                if self._balancers[index].is_removed:
                    return []
                return self._welcomed(index, message, tag.nonce, now)
            case ChangesReport():
                self._reported(message, now)
                return []
        assert_never(tag)

    def _follows_another(self, index: int) -> bool:
        """Return True if this server is registered, but not with the balancer at list position `index`."""
        return self.epoch != 0 and index != self.leader

    def _hello_timed_out(self, index: int, now: float) -> Effects:
        balancer = self._balancers[index]
        if self.epoch:
            if len(self._balancers) == 1 or not balancer.is_confirmed:
                return []
            # The leader is down, or restarted as a standby and needs a pending Hello like the others.
            balancer.is_confirmed = False
            return [self.hello(index, now)]
        known, balancer.refusal = balancer.refusal, _SILENT
        if known == _SILENT or any(each.refusal != _SILENT for each in self._balancers):
            return []
        return [Log("warning", "the balancer does not respond; retrying")]

    def _reported(self, message: Any, now: float) -> None:
        leader = self._balancers[self.leader]
        if message is None or leader.is_removed:
            self._feed.unanswered(now)
        elif isinstance(message, Applied):
            self._feed.answered(message.number, now)
            leader.hello_at = min(leader.hello_at, now + _HELLO_CHANGED_S)
        else:
            # The balancer does not know this server, probably after a restart. Register again soon.
            self._feed.unanswered(now)
            leader.hello_at = min(leader.hello_at, now + _REPORT_PAUSE_S)

    def _welcomed(self, index: int, message: Any, sent_nonce: int, now: float) -> Effects:
        """Handle a balancer's reply to a registration request."""
        refusal = _refusal_in(message) if isinstance(message, Error) else self._refuse(message)
        if refusal:
            return self._refused(index, message, refusal, now)
        if message.epoch < self._saving_epoch:
            return []  # a newer leader has already replied
        balancer = self._balancers[index]
        balancer.refusal = ""
        # The balancer knows that this server has entered its epoch once a Hello has carried its nonce.
        balancer.is_confirmed = sent_nonce == message.nonce
        self.leader = index
        self.number = message.number
        already_saved = message.epoch == self.epoch and message.decision <= self._store.identity.decision
        already_saved &= message.buckets_stamp == self._store.identity.buckets_stamp
        if already_saved or message.epoch == self._saving_epoch:
            return []
        self._saving_epoch = message.epoch
        op = Remember(message.cluster, message.epoch, message.nonce, message.decision, message.buckets_stamp)
        return [Write("upload", op, StartWrite(message), 0)]

    def _refused(self, index: int, message: Any, refusal: str, now: float) -> Effects:
        balancer = self._balancers[index]
        balancer.hello_at = now + _REFUSED_RETRY_S
        known, balancer.refusal = balancer.refusal, refusal
        code = message.code if isinstance(message, Error) else ""
        if self._follows_another(index):
            if code == TryAgain.code:
                return []  # a standby, which already has a newer Hello pending
            # Log only the code, because the message's advice assumes that there is no other balancer. Usually
            # this is the previous leader, which is about to learn that it was replaced.
            text = f"ignoring balancer {index + 1} of {len(self._balancers)}: {code or refusal}"
            return [] if known else [Log("info" if code == BehindCatalog.code else "warning", text)]
        if refusal != known:
            balancer.is_refusal_logged = False
            if len(self._balancers) > 1:
                return []  # another balancer may accept this server soon; if not, log it next time
        if balancer.is_refusal_logged:
            return []
        balancer.is_refusal_logged = True
        level, what = ("info", "waiting") if code == TryAgain.code else ("error", "not joining")
        return [Log(level, f"{what}: {refusal}")]

    def _refuse(self, welcome: Any) -> str:
        """Return why this server must not register with the balancer that replied, or "" if it may."""
        if not isinstance(welcome, Welcome):
            return f"unexpected reply to a registration request: {type(welcome).__name__}"
        identity = self._store.identity
        if identity.cluster and welcome.cluster != identity.cluster:
            return f"the balancer is in cluster {welcome.cluster.hex()}, not {identity.cluster.hex()}"
        if (welcome.epoch, welcome.nonce) == (identity.start_epoch, identity.start_nonce):
            # Skip the decision check, because a job that overtook this Welcome may have raised the number.
            return ""
        if welcome.epoch <= identity.start_epoch or welcome.decision < identity.decision:
            return (
                f"the balancer's catalog is behind (out of date): it is at epoch {welcome.epoch}, "
                f"update {welcome.decision}, but this server has already seen epoch {identity.start_epoch}, "
                f"update {identity.decision}"
            )
        return ""

    def remembered(self, welcome: Welcome, result: OpResult) -> bool:
        """Handle the result of writing a balancer's registration reply to disk. Return True if the write
        succeeded and the balancer is new or has restarted."""
        self._saving_epoch = 0
        return not result.code and welcome.epoch != self.epoch

    def begin(self, welcome: Welcome, now: float) -> Effects:
        """Start working for a new or restarted balancer, and reject uploads and jobs from earlier balancers.
        Return new registration requests: the balancer uses this server only after it has received one."""
        self.epoch = welcome.epoch
        for index in self._in_use():
            if index != self.leader:
                self._balancers[index] = _Balancer(now)
        # The balancer compares manifests after a Hello. Later changes are pushed to it.
        self._feed.number = self._store.number
        self._feed.follow(self._store.number)
        log = Log("info", f"{self._name} registered as server {welcome.number} in epoch {welcome.epoch}")
        # Notify the other balancers too, so that the previous leader learns that it was replaced.
        unaware = [index for index in self._in_use() if not self._balancers[index].is_confirmed]
        return [log, *(self.hello(index, now) for index in unaware)]

    def changed(self) -> None:
        """Call this after a store write, so that any added or deleted pages get reported to the balancer."""
        self._feed.number = self._store.number

    def push_changes(self, now: float) -> Effects:
        """Return a message that reports added and deleted pages to the balancer, unless one is in flight."""
        since = self._feed.poll(now)
        if since is None:
            return []
        # If the log was trimmed, the report is empty. Heartbeats then make the balancer compare manifests,
        # and its replies to empty reports show when it has caught up.
        stored = Stored(self._store.identity.incarnation, changes_after(self._store, since))
        return [Report(stored, ChangesReport(self.epoch), REPORT_TIMEOUT_S, self.leader)]


def changes_after(store: PageStore, since: int) -> list[Change]:
    """Return as many entries of the store's log of added and deleted pages as fit in a message, starting
    after entry `since`. Return an empty list if those entries are no longer kept."""
    changes = store.changes(since, _CHANGES_MAX) or []
    records = 0
    for count, change in enumerate(changes):
        records += len(change.added) + len(change.dropped)
        if records > _RECORDS_MAX and count:
            return changes[:count]
    return changes


def _refusal_in(error: Error) -> str:
    if error.code != WrongCluster.code:
        return error.text
    return f"{error.text}; no files were deleted. Start the balancer with the right catalog, or use --rebuild"
