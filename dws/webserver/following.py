"""What ties a web server to its balancers: hello, welcome, and the report of changes.

What lives here: which balancer the server follows, when it must refuse, and what the
balancer has been told. What must not: jobs and uploads, which only ask for the
epoch and for the leader.

An epoch begins here only when the store has the new start on disk, so that no
batch or job of it can meet a store that would still fence it off.

Of several balancers one leads. The others leave a hello unanswered until they do, so
each of them always has one: the next leader answers it, and is followed at once.
Only a later epoch takes a server away from the balancer that it follows.
"""

from typing import Any, Final, assert_never

from msgspec import Struct
from msgspec.structs import replace

from dws.effects import Effects, Log, Purpose
from dws.errors import BehindCatalog, TryAgain, WrongCluster
from dws.limits import LEVEL
from dws.messages import Applied, Change, Error, Hello, Stored, Welcome
from dws.stores.interface import OpResult, PageStore, Remember
from dws.webserver.effects import Report, Write
from patterns.snapshot import Feed

REPORT_TIMEOUT_S: Final = 2.0
_HELLO_RETRY_S: Final = 0.5
#: A hello is repeated now and then: it costs nothing and mends what a lost message broke.
_HELLO_AGAIN_S: Final = 5.0
#: And sooner after a change: its answer tells the decisions that followed, and a server told of them
#: refuses a copy of the catalog that lacks them.
_HELLO_CHANGED_S: Final = 1.0
_REFUSED_AGAIN_S: Final = 1.0
_REPORT_PAUSE_S: Final = 0.05
_CHANGES_MAX: Final = 64
_SILENT: Final = "silent"
_RECORDS_MAX: Final = 2_000


class Endpoints(Struct, frozen=True):
    """As announced: what others can connect to, and the place that the server was given."""

    pages: str
    jobs: str
    http: str = ""
    place: str = ""


class Greeting(Purpose, frozen=True):
    """A hello is said. epoch: of the balancer followed by then; nonce: of the start that the hello names."""

    epoch: int
    nonce: int


class ChangesReport(Purpose, frozen=True):
    """The balancer of this epoch is told of changes."""

    epoch: int


class _Balancer(Struct):
    """One of those that the server was given."""

    hello_at: float
    refusal: str = ""
    """Why it is not followed, if it is not."""
    is_refusal_told: bool = False
    counts_on_us: bool = False
    """Whether it knows that this server follows it."""


class StartWrite(Purpose, frozen=True):
    """What a welcome told is kept: when it is on disk, its epoch begins."""

    welcome: Welcome


class Following:
    """balancers: how many there are at first; each is known by its index among them."""

    def __init__(
        self, name: str, store: PageStore, endpoints: Endpoints, now: float, balancers: int = 1
    ) -> None:
        self.number = -1
        """Of this server, as the balancer that it follows knows it; -1: not yet known."""
        self.epoch = 0
        """Of the balancer that this server follows; 0: none yet."""
        self.leader = 0
        """The balancer whose welcome was taken last: it is followed, or will be in a moment."""
        self._balancers = [_Balancer(now) for _ in range(balancers)]
        self._name = name
        self._store = store
        self._endpoints = endpoints
        self._feed = Feed(_REPORT_PAUSE_S)
        self._remembering = 0  # epoch whose start is being written

    def wake_at(self) -> float:
        hello_at = min(each.hello_at for each in self._balancers)
        feed_at = self._feed.wake_at()
        return hello_at if feed_at is None else min(hello_at, feed_at)

    def add(self, now: float) -> Effects:
        """There is one balancer more."""
        self._balancers.append(_Balancer(now))
        return [self.hello(len(self._balancers) - 1, now)]

    def poll(self, now: float) -> Effects:
        """The hellos that are due."""
        due = [index for index, each in enumerate(self._balancers) if now >= each.hello_at]
        return [self.hello(index, now) for index in due]

    def hello(self, index: int, now: float) -> Report:
        """Announce this server to one of the balancers."""
        balancer = self._balancers[index]
        if self._leads_not(index):
            # It stands by: as soon as it no longer owes an answer to this one, it gets the next.
            balancer.hello_at = now + REPORT_TIMEOUT_S
        else:
            balancer.hello_at = now + (_HELLO_AGAIN_S if balancer.counts_on_us else _HELLO_RETRY_S)
        identity = self._store.identity
        pages, bytes_stored, bytes_free = self._store.usage()
        hello = Hello(
            identity.server, self._name, identity.incarnation, self._endpoints.pages, self._endpoints.jobs,
            self._endpoints.http, identity.cluster, identity.start_epoch, identity.start_nonce,
            identity.decision, self._store.number, pages, bytes_stored, bytes_free, LEVEL,
            self._endpoints.place,
        )  # fmt: skip
        return Report(hello, Greeting(self.epoch, identity.start_nonce), REPORT_TIMEOUT_S, index)

    def http_up(self, endpoint: str, now: float) -> Effects:
        """The HTTP endpoint can be reached there; or, if empty, no longer."""
        self._endpoints = replace(self._endpoints, http=endpoint)
        return [self.hello(index, now) for index in range(len(self._balancers))]

    def answered(self, tag: Greeting | ChangesReport, index: int, message: Any, now: float) -> Effects:
        if tag.epoch != self.epoch:
            return []  # late: said when another epoch was followed
        match tag:
            case Greeting():
                return self._welcomed(index, message, tag.nonce, now)
            case ChangesReport():
                self._reported(message, now)
                return []
        assert_never(tag)

    def unanswered(self, tag: Greeting | ChangesReport, index: int, now: float) -> Effects:
        if tag.epoch != self.epoch:
            return []
        match tag:
            case Greeting():
                return self._met_silence(index, now)
            case ChangesReport():
                self._feed.unanswered(now)
                return []
        assert_never(tag)

    def _leads_not(self, index: int) -> bool:
        """Whether another balancer than this one is followed."""
        return self.epoch != 0 and index != self.leader

    def _met_silence(self, index: int, now: float) -> Effects:
        balancer = self._balancers[index]
        if self.epoch:
            if len(self._balancers) == 1 or not balancer.counts_on_us:
                return []
            # The leader is gone; or it started again and stands by, and is to have a hello like the others.
            balancer.counts_on_us = False
            return [self.hello(index, now)]
        known, balancer.refusal = balancer.refusal, _SILENT
        if known == _SILENT or any(each.refusal != _SILENT for each in self._balancers):
            return []
        return [Log("warning", "the balancer does not answer; trying on")]

    def _reported(self, message: Any, now: float) -> None:
        leader = self._balancers[self.leader]
        if isinstance(message, Applied):
            self._feed.answered(message.number, now)
            leader.hello_at = min(leader.hello_at, now + _HELLO_CHANGED_S)
        else:
            # "say hello first": the balancer is another one than we think
            self._feed.unanswered(now)
            leader.hello_at = min(leader.hello_at, now + _REPORT_PAUSE_S)

    def _welcomed(self, index: int, message: Any, named: int, now: float) -> Effects:
        """named: nonce of the start that the hello named."""
        refusal = _refusal_in(message) if isinstance(message, Error) else self._refuse(message)
        if refusal:
            return self._refused(index, message, refusal, now)
        if message.epoch < self._remembering:
            return []  # its successor was quicker
        balancer = self._balancers[index]
        balancer.refusal = ""
        balancer.counts_on_us = named == message.nonce
        self.leader = index
        self.number = message.number
        told_before = message.epoch == self.epoch and message.decision <= self._store.identity.decision
        if told_before or message.epoch == self._remembering:
            return []
        self._remembering = message.epoch
        op = Remember(message.cluster, message.epoch, message.nonce, message.decision)
        return [Write("upload", op, StartWrite(message), 0)]

    def _refused(self, index: int, message: Any, refusal: str, now: float) -> Effects:
        balancer = self._balancers[index]
        balancer.hello_at = now + _REFUSED_AGAIN_S
        known, balancer.refusal = balancer.refusal, refusal
        code = message.code if isinstance(message, Error) else ""
        if self._leads_not(index):
            if code == TryAgain.code:
                return []  # it stands by, and has had a later hello
            # The code alone: what else it says advises an operator who has no better balancer. Most often it
            # led until now, and is about to hear that it no longer does.
            text = f"balancer {index + 1} of {len(self._balancers)} is passed over: {code or refusal}"
            return [] if known else [Log("info" if code == BehindCatalog.code else "warning", text)]
        if refusal != known:
            balancer.is_refusal_told = False
            if len(self._balancers) > 1:
                return []  # another one may welcome this server in a moment; else it is told next time
        if balancer.is_refusal_told:
            return []
        balancer.is_refusal_told = True
        level, what = ("info", "waiting") if code == TryAgain.code else ("error", "not joining")
        return [Log(level, f"{what}: {refusal}")]

    def _refuse(self, welcome: Any) -> str:
        """Why this balancer must not be followed; empty if it may."""
        if not isinstance(welcome, Welcome):
            return f"unexpected answer {type(welcome).__name__}"
        identity = self._store.identity
        if identity.cluster and welcome.cluster != identity.cluster:
            return f"the balancer is of cluster {welcome.cluster.hex()}, we are of {identity.cluster.hex()}"
        if (welcome.epoch, welcome.nonce) == (identity.start_epoch, identity.start_nonce):
            # A job that overtook this welcome may have told a higher decision.
            return ""
        if welcome.epoch <= identity.start_epoch or welcome.decision < identity.decision:
            return (
                f"the balancer's catalog is behind, at epoch {welcome.epoch}, decision {welcome.decision}; "
                f"this server was told epoch {identity.start_epoch}, decision {identity.decision}"
            )
        return ""

    def remembered(self, welcome: Welcome, result: OpResult) -> bool:
        """What a welcome told is on disk, if it could be written: whether a new epoch begins with it."""
        self._remembering = 0
        return not result.code and welcome.epoch != self.epoch

    def begin(self, welcome: Welcome, now: float) -> Effects:
        """The new start is on disk: from now on only its batches and jobs are taken. The balancer counts on
        this server when it has heard so, from a hello that names that start."""
        self.epoch = welcome.epoch
        for index in range(len(self._balancers)):
            if index != self.leader:
                self._balancers[index] = _Balancer(now)
        # The balancer compares manifests after a hello; changes from here on are pushed.
        self._feed.number = self._store.number
        self._feed.follow(self._store.number)
        log = Log("info", f"{self._name} follows epoch {welcome.epoch} as server {welcome.number}")
        # The others hear of it too: one that led until now learns by it that it no longer does.
        unaware = [index for index, each in enumerate(self._balancers) if not each.counts_on_us]
        return [log, *(self.hello(index, now) for index in unaware)]

    def changed(self) -> None:
        """The store may have a new change."""
        self._feed.number = self._store.number

    def push_changes(self, now: float) -> Effects:
        """Tell the balancer what it has not been told, one report at a time."""
        since = self._feed.poll(now)
        if since is None:
            return []
        # Where the log no longer reaches back, beats show the balancer that it must compare manifests;
        # its answers to empty reports tell when it has.
        stored = Stored(self._store.identity.incarnation, changes_after(self._store, since))
        return [Report(stored, ChangesReport(self.epoch), REPORT_TIMEOUT_S, self.leader)]


def changes_after(store: PageStore, since: int) -> list[Change]:
    """As many as one message takes; none where the store's log no longer reaches back."""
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
    return f"{error.text}; nothing is dropped. Start the balancer on its right catalog, or with --rebuild"
