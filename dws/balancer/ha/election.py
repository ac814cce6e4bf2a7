"""Leader election among HA balancers through etcd, and replication of the catalog to the followers.

Guarantees:
  - At most one balancer serves clients at a time. The leader serves only until ANSWERS_S after it *sent* its
    last successful lease renewal. A follower takes over only after it has *seen* no renewal for LEASE_S.
  - This also holds in *quiet mode*, in which the leader renews by a linearizable read. No takeover succeeds
    in that mode. A follower must first end it by a *challenge*, which fails all later reads, and which every
    follower counts as a renewal.
  - A new leader has the whole log: the takeover transaction also appends a log entry, and succeeds only if
    the candidate has applied the last entry.
  - Safety does not rest on the lease alone: each log entry is written only if its writer is still the leader.
  - Once the *last balancer*, which is about to leave etcd, has taken over, no other balancer ever leads. The
    takeover reserves the log, so that no delayed renewal of an earlier term can undo the reservation.
  - The leader keeps its lease if etcd responds within ANSWERS_S - ALIVE_EVERY_S, because renewals overlap.

Clocks must drift by less than LEASE_S - ANSWERS_S per LEASE_S, and must keep running while a host sleeps.

    effects = election.poll(now)      call whenever wake_at() is reached
    election.refusal(now)             the error to send to a client, or None if it may be served
"""

from collections.abc import Sequence
from math import inf
from random import Random
from typing import Final

from msgspec import Struct

from dws import __version__
from dws.balancer.core.events import ApplyEntries, Compact, EndRun, Lead, Transact
from dws.balancer.ha.followers import AWAY_S, Followers, SumComparison
from dws.balancer.ha.log import (
    ALIVE,
    BALANCERS,
    CHALLENGED,
    CLUSTER,
    END,
    GONE,
    LEADER,
    LOG,
    LOST_LOG_REMEDY,
    Appended,
    EntrySizes,
    FollowerStatus,
    Leader,
    LogIdentity,
    LogRead,
    LogReader,
    LogWriter,
    ReservedIdentity,
    decode_follower_status,
    decode_leader,
    decode_log_identity,
    end_at,
    in_mode,
    key_of,
    number_of,
    sealed,
    status_key,
)
from dws.errors import TryAgain
from dws.primitives.versions import old_peer_refusal
from dws.protocol.effects import Effects, Log, Purpose
from dws.protocol.limits import BALANCERS_MAX, EPOCH_BITS, MIB
from dws.protocol.messages import BalancerStatus, Error, Maintained, encode
from dws.stores.interface import Decision, LogEntry, LogStep, Position
from dws.stores.shared_log import Delete, Has, Item, Put, ReadRange, Transacted, Transaction, Unchanged

#: A follower takes over after LEASE_S without a renewal. The leader serves for ANSWERS_S after sending one.
LEASE_S: Final = 1.5
ANSWERS_S: Final = 1.4
#: The interval between the leader's lease renewals, and between a follower's polls of etcd.
ALIVE_EVERY_S: Final = 0.25
POLL_EVERY_S: Final = 0.2
#: The interval between renewals in quiet mode. That mode ends when the last successful renewal, or the last
#: reply of the leader to a follower, is QUIET_LATE_S old.
QUIET_EVERY_S: Final = 0.5
QUIET_LATE_S: Final = 0.75
#: A follower polls again after this long without a response, because the etcd member may be down.
POLL_RETRY_S: Final = 0.5
#: After this long without a renewal the leader may be down, so clients are no longer redirected to it.
SILENT_S: Final = 0.9
#: The interval between a follower's quorum reads from etcd, which also verify its position in the log.
CHECK_EVERY_S: Final = 5.0
#: Between two checks of its log position, a follower waits at least this multiple of the last check's time.
_CHECKED_SHARE: Final = 10
STATUS_EVERY_S: Final = 1.0
#: A leader steps down after this long without a response from etcd. Its renewals might still be arriving,
#: which would keep the other balancers from taking over.
LOST_S: Final = 5.0
#: A leader steps down after this long without web server heartbeats, if another balancer receives some. A
#: follower that receives none, or is still preparing, waits this much longer before it takes over.
DEAF_S: Final = 1.5
#: A leader steps down if a write to its local catalog is stalled for this long.
STUCK_S: Final = 10.0


class LogSettings(Struct, frozen=True):
    """Settings for creating and trimming the log of catalog changes that balancers share in etcd.

    The last `kept_least` entries are kept for balancers that restart, but only `applied_bytes` of those
    that every follower has. Up to `kept_bytes` are kept for a lagging follower; one that lags further must
    copy the catalog. A balancer with an empty catalog waits `found_after_s` before it creates the log, in
    case a balancer with pages is about to create it.

    Quiet mode begins `quiet_after_s` after the last disturbance. That must be well above AWAY_S, so that all
    balancers know by then which of them are running.
    """

    kept_least: int = 1_000
    kept_bytes: int = 256 * MIB
    trim_every_s: float = 10.0
    found_after_s: float = 2.0
    quiet_after_s: float = 15.0
    applied_bytes: int = 4 * MIB


_PACE: Final = LogSettings()

#: Lease requests and log requests use separate worker pools, so the lease never waits for the log.
LEASE_LANE: Final = 0
LOG_LANE: Final = 1
#: Worker pool → maximum requests in flight. Renewals fill the lease pool if etcd does not respond.
LANES: Final = {LEASE_LANE: 6, LOG_LANE: 6}
#: The timeout for etcd requests about the leader lease. After this long, the lease has expired anyway.
_LEASE_TIMEOUT_S: Final = ANSWERS_S
#: The timeout for writes to the log in etcd. etcd itself abandons a write after this long.
_LOG_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 0.05

FOLLOWING, LEADING, LEFT = "following", "leading", "left"

#: (state, event) → next state.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (FOLLOWING, "own start taken in"): LEADING,
    (FOLLOWING, "leaves"): LEFT,
    (LEADING, "leaves"): LEFT,
}


class LeaderPoll(Purpose, frozen=True):
    """Identifies a request that asks etcd for the current leader and the number of the last log entry.
    `checks` is True if the reply must come from a quorum, not from a single member that may lag."""

    checks: bool
    asked_at: float


class Takeover(Purpose, frozen=True):
    """Identifies the etcd transaction with which this balancer tries to become the leader."""


class LeaseRenewal(Purpose, frozen=True):
    """Identifies an etcd request, sent at time `at`, that renews the leader lease. If etcd rejects it, the
    balancer steps down, unless `is_sure` is False: then it was sent before the election result was known,
    or was a read that a challenge may have failed. `is_quiet` is True if it begins or continues quiet mode.
    """

    at: float
    is_sure: bool
    is_quiet: bool = False


class StatusUpdate(Purpose, frozen=True):
    """Identifies the etcd request in which a balancer publishes `status` for the others."""

    status: FollowerStatus | None = None


class Housekeeping(Purpose, frozen=True):
    """Identifies an etcd request whose result nothing waits for: trimming the log, or resigning as leader."""


class _Proposal(Struct, frozen=True):
    """An attempt to become the leader, with the encoded leader record and log entry to write to etcd."""

    position: Position
    epoch: int
    nonce: int
    leader_value: bytes
    start: bytes
    at: float


class LeaderElection:
    """The leader election state machine of one balancer, from its start until it must restart.

    `me` identifies this balancer. `position` (in the etcd log), `cluster` and `epoch` (the number of leader
    starts so far) come from the local catalog, and `is_new` is True if that catalog is empty. `is_last`
    is True for the last balancer.
    """

    def __init__(
        self,
        me: FollowerStatus,
        position: Position,
        cluster: bytes,
        epoch: int,
        is_new: bool,
        rng: Random,
        now: float,
        pace: LogSettings = _PACE,
        is_last: bool = False,
    ) -> None:
        self.state = FOLLOWING
        self.leader: Leader | None = None
        """The last known leader."""
        self.hears = 0
        """The number of web servers whose heartbeats arrive. The caller of `poll` keeps it up to date."""
        self.is_preparing = False
        """True while this follower lacks many locations. The caller of `poll` keeps it up to date too."""
        self.comparison: SumComparison | None = None
        """The sums of the standby or leader. The caller sets it whenever it creates one of those."""
        self._follows_log = False
        """True once etcd has confirmed the catalog's position. Only then are its sums comparable."""
        self._heard_servers_at = now
        self._me = me
        self._status_key = status_key(me.endpoint)
        self._position = position
        self._cluster = cluster
        self._epoch = epoch
        self._is_new = is_new
        self._is_last = is_last
        self._rng = rng
        self._began_at = now
        self._identity: LogIdentity | None = None
        self._founded: bytes = b""
        """The id of the etcd log that this balancer tried to create, or empty if it has not tried."""
        self._oldest = 0
        self._revisions = (-1, -1)
        """The last seen etcd revisions of the keys that name the leader and record its lease renewals."""
        self._heard_at = now
        self._alive = b""
        """The last seen value of the key that records the leader's renewals."""
        self._is_quiet = False
        self._quiet_at = inf
        """The time from which this leader may renew in quiet mode."""
        self._challenge_at = inf
        """The time at which this follower ends quiet mode, unless the leader replies to it before."""
        self._in_flight = 0
        """The number of pending etcd requests that read, take over or renew the leader lease."""
        self._reader = LogReader(LOG_LANE)
        self._is_applying = False
        self._poll_at = now
        self._check_at = now
        self._log_seen_at = -inf
        self._has_all = False
        """True if the last poll of etcd found no log entries that this balancer has yet to apply."""
        self._proposal: _Proposal | None = None
        self._claims_until = -inf
        """After a bid for leadership, renew the lease until this time in case the bid has succeeded."""
        self._serves_until = -inf
        self._granted_until = -inf
        self._renew_at = now
        self._unanswered_since: float | None = None
        self._writer: LogWriter | None = None
        self._acknowledged = 0
        """The number of the last log entry that `acknowledge` has returned."""
        self._followers = Followers(me)
        self._statuses: Sequence[Item] = ()
        """The balancers' status records, as last read from etcd."""
        self._too_old: set[str] = set()
        """The status keys of the balancers whose refusal has been logged."""
        self._publish_at = now
        self._is_publishing = False
        self._published: FollowerStatus | None = None
        self._compacted_revision = 0
        self._pace = pace
        self._sizes = EntrySizes()
        self._trim_at = now + pace.trim_every_s
        self._error = ""

    def _step(self, event: str) -> None:
        self.state = TRANSITIONS[self.state, event]

    def wake_at(self) -> float:
        if self.state == LEFT:
            return inf
        waits = [self._trim_at] if self.state == LEADING else []
        if self._should_publish():
            waits.append(self._publish_at)
        if self._in_flight < LANES[LEASE_LANE]:
            if self.state == FOLLOWING:
                waits.append(self._poll_due_at())
            if self._should_renew():
                waits.append(self._renew_at)
        if self._writer is not None and (again_at := self._writer.wake_at()) is not None:
            waits.append(again_at)
        return min(waits, default=inf)

    def poll(self, now: float) -> Effects:
        """Return the effects that are due: renewals, polls, takeover attempts and log maintenance."""
        if self.state == LEFT:
            return []
        effects: Effects = []
        if self.state == LEADING:
            assert self._writer is not None
            if reason := self._step_down_reason(now):
                return [*self.resign(now), *self._leave(reason)]
            effects += self._writer.poll(now)
            if now >= self._trim_at:
                effects += self._trim(now)
        if self._should_publish() and now >= self._publish_at:
            effects += self._publish(now)
        if self._should_renew() and now >= self._renew_at and self._in_flight < LANES[LEASE_LANE]:
            effects += self._renew(now)
        if self.state == FOLLOWING and now >= self._poll_due_at() and self._in_flight < LANES[LEASE_LANE]:
            effects += self._take_over(now) if self._may_take_over(now) else self._poll_leader(now)
        return effects

    def hurry(self, now: float) -> None:
        """Make a follower poll etcd now, because the leader has reported newer entries."""
        self._has_all = False
        self._poll_at = min(self._poll_at, now)

    def follower_polled(self, name: str, now: float) -> bool:
        """Note that a follower has polled this leader. Return the `is_quiet` for its `leader_replied`."""
        return self._followers.polled(name, self._is_quiet, now) and self._may_be_quiet(now)

    def leader_replied(self, is_quiet: bool, now: float) -> None:
        """Note the result of this follower's poll of the leader. It affects no balancer's lease."""
        if not self.follows_quietly():
            return
        if is_quiet and not self._error:
            self._heard_at, self._challenge_at = now, now + QUIET_LATE_S
        else:
            self._challenge_at = now

    def follows_quietly(self) -> bool:
        """Return True for a follower in quiet mode. Any thread may call this."""
        return self._is_quiet and self.state == FOLLOWING

    def _may_be_quiet(self, now: float) -> bool:
        # Reads only extend an unbroken lease, because some versions of etcd return stale data after a pause.
        renewed_at = self._serves_until - ANSWERS_S
        if now - renewed_at >= QUIET_LATE_S:
            self._disturbed(now)
        return now >= self._quiet_at and not self._is_last

    def _disturbed(self, now: float) -> None:
        """Have quiet mode ended, by this leader's next renewal or by this follower's challenge."""
        self._quiet_at, self._challenge_at = now + self._pace.quiet_after_s, now

    def _poll_due_at(self) -> float:
        """Return when this follower reads etcd next. In quiet mode, the leader tells it of new entries."""
        if self._is_quiet and self._has_all:
            return max(self._poll_at, min(self._challenge_at, self._check_at))
        return self._poll_at

    def _publish(self, now: float) -> Effects:
        self._publish_at = now + STATUS_EVERY_S
        status = self._own_status()
        if self._is_quiet and status == self._published:
            return []
        self._is_publishing = True
        steps = Put(self._status_key, encode(status)), ReadRange(*BALANCERS)
        return [self._transact(Transaction(then=steps), StatusUpdate(status))]

    def _should_publish(self) -> bool:
        return self._identity is not None and not self._is_publishing

    def _should_renew(self) -> bool:
        return self.state == LEADING or self._renew_at < self._claims_until

    def answered(self, tag: Purpose, answer: Transacted, now: float) -> Effects:
        """Handle etcd's response to a transaction that this balancer sent. May raise DamagedCatalog."""
        if self.state == LEFT:
            return []
        if isinstance(tag, LeaderPoll | Takeover | LeaseRenewal):
            self._in_flight -= 1
        match tag:
            case LeaderPoll():
                return self._polled(tag, answer, now) if self.state == FOLLOWING else []
            case Takeover():
                return self._takeover_done(answer, now) if self.state == FOLLOWING else []
            case LeaseRenewal():
                return self._renewed(tag, answer, now)
            case LogRead():
                return self._have_read(tag, answer, now)
            case Appended():
                assert self._writer is not None
                effects = self._writer.answered(tag.number, answer, now)
                return self._deposed() if effects is None else effects
            case StatusUpdate():
                effects = self._refuse_old_balancers(answer.found[0])
                self._read_statuses(answer.found[0], now)
                self._is_publishing, self._published = False, tag.status
                return effects
            case Housekeeping():
                # A compaction is a write, even if there is nothing to discard.
                if self.state != LEADING or not answer.done or answer.revision == self._compacted_revision:
                    return []
                self._compacted_revision = answer.revision
                return [Compact(answer.revision)]
        raise AssertionError(f"no response handler for {type(tag).__name__}")

    def unanswered(self, tag: Purpose, trouble: str, is_refused: bool, now: float) -> Effects:
        """Handle an etcd request that failed. Unless `is_refused` is True, etcd may have executed it."""
        # Writes must follow, because only a successful write shows that etcd has recovered.
        self._disturbed(now)
        self._published = None
        if self.state == LEFT or isinstance(tag, Housekeeping):
            return []
        if isinstance(tag, StatusUpdate):
            self._is_publishing = False
            return []
        effects: Effects = []
        if trouble != self._error:
            effects.append(Log("warning", f"request to the shared log in etcd failed: {trouble}; retrying"))
            self._error = trouble
        if isinstance(tag, Appended):
            assert self._writer is not None
            return effects + self._writer.unanswered(tag.number, is_refused, now)
        if isinstance(tag, LogRead):
            self._reader.unanswered()
            self._check_at = now if tag.checks else self._check_at
        else:
            self._in_flight -= 1
        if isinstance(tag, LeaseRenewal):
            # Count from this request, not from the last response: this balancer itself may have stalled.
            self._unanswered_since = tag.at if self._unanswered_since is None else self._unanswered_since
            self._renew_at = min(self._renew_at, now + _RETRY_S)
        else:
            self._poll_at = min(self._poll_at, now + _RETRY_S)
        if isinstance(tag, Takeover):
            self._check_at = now
        return effects

    def entries_applied(self, steps: Sequence[LogStep], now: float) -> Effects:
        """Advance the log position past entries saved in the local catalog. If the last entry is this
        balancer's own takeover, it has won the election and starts to lead."""
        self._position = steps[-1].position
        self._sizes.add(steps)
        self._epoch = max(self._epoch, steps[-1].entry.epoch)
        self._is_new = False
        if self.state == LEADING:
            assert self._writer is not None
            self._writer.entries_applied(len(steps), now)
            return self._writer.poll(now)
        if self.state == LEFT:
            return []
        self._is_applying = False
        own, last = self._proposal, steps[-1].entry
        if own is None or (last.epoch, last.nonce) != (own.epoch, own.nonce):
            return self._read(False, now)
        self._step("own start taken in")
        # This is safe because the others count from when they saw the takeover, which was later.
        self._serves_until = max(self._serves_until, own.at + ANSWERS_S)
        self._renew_at = now
        self._disturbed(now)
        # Renewals that failed during an earlier takeover attempt do not count against this term.
        self._unanswered_since = None
        self._writer = LogWriter(LOG_LANE, own.leader_value, last, self._position)
        self._acknowledged = self._position.number
        return [Lead(), *self.poll(now)]

    def append(self, decision: Decision, now: float) -> Effects:
        """Append a catalog change to the log in etcd. `entries_applied` is called once it is durable."""
        if self.state == LEFT:
            return []
        assert self._writer is not None
        self._writer.add(decision)
        return self._writer.poll(now)

    def acknowledge(self, steps: Sequence[LogStep]) -> list[LogStep]:
        """Return those of these entries that the leader may now report as durable, each once and in order.

        Call this when the entries are in etcd, and again after `entries_applied`. The last balancer, and any
        leader without followers, waits for its own catalog, because it may be restarted without etcd.
        """
        durable = []
        for step in steps if self.state == LEADING else ():
            number = step.position.number
            is_durable = (self._followers.known() and not self._is_last) or number <= self._position.number
            if is_durable and number == self._acknowledged + 1:
                self._acknowledged = number
                durable.append(step)
        return durable

    def refusal(self, now: float) -> Error | None:
        """Return the error to send to clients, or None if this balancer holds a valid leader lease."""
        if self.state == LEADING:
            if now < self._serves_until:
                return None
            text = self.trouble(now) or "this balancer has just become the leader and is not ready yet"
            return Error(TryAgain.code, text, 0.1, leader="")
        leader = self.leader
        is_silent = self._alive in (GONE, CHALLENGED) or now - self._heard_at >= SILENT_S
        if leader is None or is_silent or leader.id == self._me.id:
            return Error(TryAgain.code, self.trouble(now) or "no leader is elected yet", 0.1, leader="")
        return Error(TryAgain.code, f"the leader is {leader.endpoint}", 0.01, leader=leader.endpoint)

    def trouble(self, now: float) -> str:
        """Return the last etcd error if the leader lease was not renewed in time, otherwise ""."""
        silent = now >= self._serves_until if self.state == LEADING else now - self._heard_at >= 2 * LEASE_S
        return self._error if silent else ""

    def grant(self, lease_s: float, now: float) -> float:
        """Shorten a cache lease so that it expires before another balancer can become the leader."""
        lease_s = min(lease_s, self._serves_until - now)
        self._granted_until = max(self._granted_until, now + lease_s)
        return lease_s

    def resign(self, now: float) -> Effects:
        """Release the leader lease so that followers can take over at once. The caller must stop serving.
        Nothing is released while a cache lease granted by this leader is still valid."""
        if self.state != LEADING or now < self._granted_until:
            return []
        transaction = Transaction((self._leads(),), self._put_alive(GONE))
        return [Transact(LEASE_LANE, transaction, Housekeeping(), _LEASE_TIMEOUT_S)]

    def status(self, now: float) -> list[BalancerStatus]:
        """Return the status of all balancers, as the leader sees them."""
        me = self._me
        own = BalancerStatus(me.name, me.endpoint, self.state, dws_version=__version__, is_last=self._is_last)
        return [own, *self._followers.status(self._position.number, now)][:BALANCERS_MAX]

    def endpoints(self) -> list[str]:
        """Return the client endpoints of the known balancers: the leader, then the most recently active."""
        latest = sorted(self._statuses, key=lambda item: -item.revision)
        leader = [self.leader.endpoint] if self.leader is not None and self.state == FOLLOWING else []
        return leader + [item.key.removeprefix(BALANCERS[0]) for item in latest]

    def forget(self, name: str, now: float) -> Maintained | Error | None:
        """Handle a request to forget an offline balancer. See `Followers.forget` for the result."""
        answer = self._followers.forget(name, now)
        if isinstance(answer, Error) and answer.code == TryAgain.code:
            self._trim_at = now
        return answer

    def _poll_leader(self, now: float) -> Effects:
        checks = now >= self._check_at
        if checks:
            self._check_at = now + CHECK_EVERY_S
        reads = (
            ReadRange(CLUSTER),
            ReadRange(LEADER),
            ReadRange(ALIVE),
            ReadRange(END),
            ReadRange(*LOG, 1, keys_only=True),
            *([ReadRange(*BALANCERS)] if self._is_quiet else []),
        )
        if self._is_quiet and now >= self._challenge_at:
            challenge = Transaction((self._stays_quiet(),), (*self._put_alive(CHALLENGED), *reads), reads)
            # etcd loses the write if its own leader has failed too. A short first timeout lets the client
            # find the working members before the takeover, and the next challenge does not wait for it.
            timeout_s = _LEASE_TIMEOUT_S if self._error else POLL_RETRY_S
            effect = self._ask(challenge, LeaderPoll(checks, now), now, timeout_s)
            self._poll_at = now + POLL_EVERY_S
            return [effect]
        transaction = Transaction(then=reads, may_lag=not checks)
        return [self._ask(transaction, LeaderPoll(checks, now), now)]

    def _polled(self, tag: LeaderPoll, answer: Transacted, now: float) -> Effects:
        self._poll_at = now + POLL_EVERY_S
        cluster, leader, alive, end, oldest, *statuses = answer.found
        if not cluster:
            if not tag.checks or tag.asked_at <= self._log_seen_at:
                # The etcd member may be lagging, or this response may be out of order. Confirm with a quorum.
                self._check_at = self._poll_at = now
                return []
            return self._no_log(now)
        self._log_seen_at = now
        self._error = ""
        identity = decode_log_identity(cluster[0].value)
        reserved = ReservedIdentity(identity.cluster, identity.log)
        if self._is_last and cluster[0].value == encode(reserved):
            identity = reserved  # to the other balancers, this value is a quiet mode that never ends
        self._observe_leader(leader, alive, cluster[0].value != encode(identity), now)
        if now < self._heard_at + LEASE_S:
            self._poll_at = min(self._poll_at, self._heard_at + LEASE_S)
        if self._has_created(identity, oldest, end):
            self._position = Position(identity.log, 1)
        if end_run := self._check_log(identity, leader, oldest):
            return end_run
        if statuses:
            self._read_statuses(statuses[0], now)
        self._oldest = number_of(oldest[0]) if oldest else 0
        self._has_all = bool(end) and int(end[0].value, 16) <= self._position.number
        return self._read(tag.checks, now) if tag.checks or not self._has_all else []

    def _no_log(self, now: float) -> Effects:
        """Create the missing log in etcd, or stop the balancer if an earlier log has been lost."""
        if self._position.digest:
            return self._leave(
                f"etcd has no log any more, but this catalog has applied {self._position.number} entries "
                f"from it: etcd lost its data, or this is a different etcd. {LOST_LOG_REMEDY}",
                error=True,
            )
        if self._is_new and now < self._began_at + self._pace.found_after_s:
            return []
        if self._proposal is None:
            self._founded = self._rng.randbytes(16)
            self._cluster = self._cluster or self._rng.randbytes(16)
            # Followers can replay the log from its start only if the founding catalog was empty.
            self._position = Position(self._founded, 0 if self._is_new else 1)
        self._identity = LogIdentity(self._cluster, self._founded)
        own = self._propose(now)
        first = self._position.number + 1
        then = (
            Put(LEADER, own.leader_value), *self._put_alive(b""), Put(key_of(first), own.start),
            Put(END, end_at(first)),
        )  # fmt: skip
        return self._claim(Transaction((Unchanged(CLUSTER, 0),), then), now)

    def _has_created(self, identity: LogIdentity, oldest: Sequence[Item], end: Sequence[Item]) -> bool:
        """Return True if this balancer created the log from its catalog, but stopped before it saved that."""
        if self._position.log or identity.cluster != self._cluster or not (self.leader and oldest and end):
            return False
        is_own = (self.leader.endpoint, self.leader.epoch) == (self._me.endpoint, self._epoch + 1)
        return is_own and number_of(oldest[0]) == 2 and end[0].value == end_at(2)

    def _check_log(self, identity: LogIdentity, leader: Sequence[Item], oldest: Sequence[Item]) -> Effects:
        """Return [] if the log in etcd matches the local catalog, otherwise an order to stop or restart."""
        self._identity = identity
        if self._founded and identity.log != self._founded:
            # Another balancer created the log first.
            self._founded, self._proposal = b"", None
            self._claims_until = -inf
            self._position = Position()
        if self._position.log == identity.log:
            return []
        if self._is_new and not self._position.log:
            if oldest and number_of(oldest[0]) == 1:
                self._position = Position(identity.log)
                self._cluster = identity.cluster
                return []
            return self._leave("the log in etcd is incomplete: copying the leader's catalog", copy=True)
        if identity.cluster != self._cluster:
            return self._leave(
                f"the log in etcd belongs to cluster {identity.cluster.hex()}, but this catalog belongs to "
                f"{self._cluster.hex()}: give each cluster its own etcd prefix, as in "
                "etcd://HOST:2379/PREFIX",
                error=True,
            )
        if self._position.log and leader and decode_leader(leader[0].value).epoch >= self._epoch:
            return self._leave("the log in etcd was recreated: copying the leader's catalog", copy=True)
        self._step("leaves")
        text = (
            "this catalog has diverged from its cluster's log in etcd. To keep this catalog, stop the other "
            "balancers and delete the log (`etcdctl del --prefix`). Otherwise, move this catalog away"
        )
        return [EndRun(text, error=True, is_diverged=True)]

    def _observe_leader(
        self, leader: Sequence[Item], alive: Sequence[Item], is_quiet: bool, now: float
    ) -> None:
        revisions = leader[0].revision if leader else 0, alive[0].revision if alive else 0
        if revisions > self._revisions:
            self._revisions = revisions
            self._heard_at = now
            self._alive = alive[0].value if alive else b""
            self._is_quiet, self._challenge_at = is_quiet, now + QUIET_LATE_S
            self.leader = decode_leader(leader[0].value) if leader else None

    def _read(self, checks: bool, now: float) -> Effects:
        """Request new log entries from etcd. With `checks`, also compare the last applied entry to etcd's."""
        if self._reader.is_asking or self._is_applying:
            return []
        assert self._identity is not None
        return [self._reader.ask(in_mode(self._identity, self._is_quiet), self._position, checks, now)]

    def _have_read(self, tag: LogRead, answer: Transacted, now: float) -> Effects:
        found = self._reader.answered(tag, answer, now)
        if tag.checks:
            # The verified entry may be large and the link slow, so leave bandwidth for other requests.
            self._check_at = max(self._check_at, now + _CHECKED_SHARE * (now - tag.asked_at))
        if self.state != FOLLOWING:
            return []
        if isinstance(found, EndRun):
            self._step("leaves")
            return [found]
        if not found.is_known:
            self._poll_at = self._check_at = now
        elif tag.checks or found.steps:
            self._follows_log = True
        if not found.steps:
            return []
        self._has_all = False
        self._is_applying = True
        return [ApplyEntries(found.steps)]

    def _may_take_over(self, now: float) -> bool:
        if not self._has_all or self._is_applying or self._is_quiet:
            return False
        silent_s = now - self._heard_at
        if (self.is_preparing or not self.hears) and silent_s < LEASE_S + DEAF_S and self.leader is not None:
            return False  # defer to a balancer that may be able to serve at once
        return self.leader is None or self._alive == GONE or silent_s >= LEASE_S

    def _take_over(self, now: float) -> Effects:
        assert self._identity is not None
        own = self._propose(now)
        leader, alive = self._revisions
        number = self._position.number
        conditions = (
            Has(CLUSTER, encode(self._identity)), Unchanged(LEADER, leader), Unchanged(ALIVE, alive),
            Has(END, end_at(number)),
        )  # fmt: skip
        then = (
            Put(LEADER, own.leader_value), *self._put_alive(b""), Put(key_of(number + 1), own.start),
            Put(END, end_at(number + 1)),
        )  # fmt: skip
        return self._claim(Transaction(conditions, then), now)

    def _claim(self, transaction: Transaction, now: float) -> Effects:
        """Send the etcd transaction that makes this balancer the leader. The log later shows if it won."""
        self._has_all = False
        # Renew the lease meanwhile, or slow responses would let another balancer take over. Stop after
        # LOST_S, because the delay may be caused by this balancer's own disk.
        self._claims_until = now + LOST_S
        self._renew_at = now + ALIVE_EVERY_S
        effect = self._ask(transaction, Takeover(), now)
        self._check_at = now
        return [effect]

    def _propose(self, now: float) -> _Proposal:
        """Return the leader record and log entry that this balancer writes to etcd to become the leader."""
        # Retries at the same log position write the same values, so a late success is still recognized.
        if self._proposal is None or self._proposal.position != self._position:
            epoch = max(self._epoch, self.leader.epoch if self.leader else 0) + 1
            if epoch >= 1 << EPOCH_BITS:
                raise OverflowError(f"too many leader elections: epoch {epoch} exceeds {EPOCH_BITS} bits")
            nonce = self._rng.getrandbits(63)
            leader_value = encode(Leader(self._me.id, epoch, nonce, self._me.name, self._me.endpoint))
            start = sealed(LogEntry(self._position.digest, self._cluster, epoch, nonce, []))
            # Keep the time of the first attempt: a request without a response may have succeeded then.
            self._proposal = _Proposal(self._position, epoch, nonce, leader_value, start, now)
        return self._proposal

    def _takeover_done(self, answer: Transacted, now: float) -> Effects:
        if answer.done:
            return self._read(True, now)
        self._claims_until = -inf
        self._poll_at = self._check_at = now
        return []

    def _leads(self) -> Has:
        """Return an etcd transaction condition that holds only while this balancer is the leader."""
        assert self._proposal is not None
        return Has(LEADER, self._proposal.leader_value)

    def _stays_quiet(self) -> Has:
        assert self._identity is not None
        return Has(CLUSTER, encode(in_mode(self._identity, True)))

    def _put_alive(self, value: bytes, is_quiet: bool = False) -> tuple[Put, Put]:
        """Return the steps that write `alive`, which restarts the followers' wait, and set the mode."""
        assert self._identity is not None
        reserved = ReservedIdentity(self._identity.cluster, self._identity.log)
        identity = reserved if self._is_last else in_mode(self._identity, is_quiet)
        return Put(ALIVE, value), Put(CLUSTER, encode(identity))

    def _step_down_reason(self, now: float) -> str:
        """Return the reason why this leader should step down, or "" if there is none."""
        assert self._writer is not None
        if self._writer.stalled_s(now) >= STUCK_S:
            return "stepping down as leader: writes to the local catalog are stalled"
        if self._unanswered_since is not None and now - self._unanswered_since >= LOST_S:
            return "stepping down as leader: etcd is not responding"
        if self.hears:
            self._heard_servers_at = now
        others = [other.hears for other in self._followers.heard_within(DEAF_S, now)]
        if now - self._heard_servers_at >= DEAF_S and any(others):
            return f"stepping down as leader: no web server is reachable; a standby reaches {max(others)}"
        return ""

    def _renew(self, now: float) -> Effects:
        self._renew_at = now + ALIVE_EVERY_S
        is_quiet = self.state == LEADING and self._may_be_quiet(now)
        if is_read := is_quiet and self._is_quiet:
            transaction = Transaction((self._leads(), self._stays_quiet()), (ReadRange(*BALANCERS),))
        else:
            steps = *self._put_alive(b"", is_quiet), ReadRange(*BALANCERS)
            transaction = Transaction((self._leads(),), steps)
        self._in_flight += 1
        tag = LeaseRenewal(now, self.state == LEADING and not is_read, is_quiet)
        return [Transact(LEASE_LANE, transaction, tag, _LEASE_TIMEOUT_S)]

    def _renewed(self, tag: LeaseRenewal, answer: Transacted, now: float) -> Effects:
        if not answer.done:
            if tag.is_quiet:
                self._disturbed(now)
                self._renew_at = now
            # A candidate's renewal may have reached etcd before its takeover did.
            return self._deposed() if tag.is_sure else []
        self._unanswered_since = None
        self._serves_until = max(self._serves_until, tag.at + ANSWERS_S)
        self._error = ""
        if self.state == LEADING:
            self._is_quiet = tag.is_quiet and now >= self._quiet_at
        if self._is_quiet:
            self._renew_at = max(self._renew_at, tag.at + QUIET_EVERY_S)
        effects = self._refuse_old_balancers(answer.found[0])
        self._read_statuses(answer.found[0], now)
        self._followers.read([item for item in answer.found[0] if item.key != self._status_key], now)
        if not self._followers.allow_quiet(now):
            self._disturbed(now)
        return effects

    def _refuse_old_balancers(self, statuses: Sequence[Item]) -> Effects:
        """Report the balancers that are too old, and stop if one of them leads."""
        known = {item.key: item.revision for item in self._statuses}
        effects: Effects = []
        # Only a record that changes belongs to a running balancer.
        for item in (it for it in statuses if it.revision > known.get(it.key, inf)):
            other = decode_follower_status(item.value)
            if not (refusal := old_peer_refusal(f"the balancer {other.name}", other.dws_version)):
                continue
            if self.state == FOLLOWING and self.leader is not None and self.leader.id == other.id:
                return self._leave(str(refusal), error=True)
            if item.key not in self._too_old:
                self._too_old.add(item.key)
                effects.append(Log("error", str(refusal)))
        return effects

    def _read_statuses(self, statuses: Sequence[Item], now: float) -> None:
        self._statuses = statuses
        if self.comparison is not None and self._follows_log:
            others = [item for item in statuses if item.key != self._status_key]
            self.comparison.compare(others, now, self._is_quiet)

    def _deposed(self) -> Effects:
        return self._leave("another balancer has become the leader")

    def _trim(self, now: float) -> Effects:
        """Delete log entries that all followers have applied or that exceed the retention limit."""
        pace = self._pace
        self._trim_at = now + pace.trim_every_s
        there = [other.number for other in self._followers.heard_within(AWAY_S, now)]
        least, number = min([self._position.number, *there]), self._position.number
        keep = max(self._oldest, min(least, number - pace.kept_least), self._sizes.oldest(pace.kept_bytes))
        if applied := [other.number for other in self._followers.known()]:
            large = self._sizes.newest_beyond(pace.applied_bytes, pace.kept_least)
            keep = max(keep, min(least, *applied, large))
        gone = self._followers.trim(now)
        old = (Delete(key_of(self._oldest), key_of(keep)),) if keep > self._oldest else ()
        self._oldest = keep
        transaction = Transaction((self._leads(),), (*old, *map(Delete, gone), ReadRange(LEADER)))
        return [self._transact(transaction, Housekeeping())]

    def _leave(self, text: str, *, error: bool = False, copy: bool = False) -> Effects:
        self._step("leaves")
        return [EndRun(text, error, copy)]

    def _own_status(self) -> FollowerStatus:
        me = self._me
        entries = self.comparison.latest if self.comparison is not None and self._follows_log else None
        return FollowerStatus(
            me.id, me.name, me.endpoint, self._position.number, self.hears, __version__, self.is_preparing,
            entries,
        )  # fmt: skip

    def _ask(
        self, transaction: Transaction, tag: Purpose, now: float, timeout_s: float = _LEASE_TIMEOUT_S
    ) -> Transact:
        self._in_flight += 1
        self._poll_at = now + POLL_RETRY_S
        return Transact(LEASE_LANE, transaction, tag, timeout_s)

    def _transact(self, transaction: Transaction, tag: Purpose) -> Transact:
        return Transact(LOG_LANE, transaction, tag, _LOG_TIMEOUT_S)

    def check(self) -> None:
        if self._writer is not None:
            self._writer.check()
        assert (self.state == LEADING) <= (self._writer is not None)
        assert 0 <= self._in_flight <= LANES[LEASE_LANE]
