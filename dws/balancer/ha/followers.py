"""What the balancers know about each other from the status records that they write to etcd.

A request to forget a balancer succeeds only once its record is confirmed deleted, so no later leader reports
it as missing. A forgotten balancer that writes its status again is tracked again.

Comparing the sums of the catalogs finds wrong entries with valid checksums, such as those that were damaged
before a migration. Being the leader proves nothing: a catalog counts as damaged only if most of the running
balancers agree on another sum. A balancer therefore stops for a repair only while at least two others keep
running.
"""

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from math import inf
from typing import Final

from msgspec import Struct

from dws.balancer.ha.log import EntriesSum, FollowerStatus, decode_follower_status
from dws.catalog.tables import DamagedCatalog
from dws.errors import Refused, TryAgain
from dws.protocol.effects import Effects, Log
from dws.protocol.messages import AWAY, FOLLOWING, BalancerStatus, Error, Maintained
from dws.stores.shared_log import Item

#: A follower balancer that publishes no status for this long is offline. Log trimming stops waiting for it.
AWAY_S: Final = 10.0
FORGET_S: Final = 86_400.0
#: The retry delay for a request to forget a balancer. By then the leader has reread the statuses in etcd.
_ASK_AGAIN_S: Final = 0.3
#: A follower polls the leader twice a second. After this long without a poll, quiet mode ends.
_POLLED_S: Final = 1.5

#: A balancer that lags by more decisions than this is compared once it has caught up.
_SUMS_MAX: Final = 20_000


class _Follower(Struct):
    """The leader's record of a standby balancer. If an operator removes that balancer, the record is kept and
    marked `is_forgotten`, so that delayed etcd responses and repeated removals are handled correctly."""

    status: FollowerStatus
    revision: int
    heard_at: float
    is_given_up: bool = False
    is_forgotten: bool = False
    polled_at: float = -inf


class Followers:
    def __init__(self, leader: FollowerStatus) -> None:
        self._leader = leader
        self._by_key: dict[str, _Follower] = {}

    def read(self, records: Sequence[Item], now: float) -> None:
        """Update the list of standby balancers from their status records in etcd."""
        for item in records:
            known = self._by_key.get(item.key)
            if known is None or known.revision != item.revision:
                status = decode_follower_status(item.value)
                polled_at = known.polled_at if known and known.status.id == status.id else -inf
                self._by_key[item.key] = _Follower(status, item.revision, now, polled_at=polled_at)
        for key in self._by_key.keys() - {item.key for item in records}:
            self._by_key[key].is_forgotten = self._by_key[key].is_given_up

    def polled(self, name: str, is_quiet: bool, now: float) -> bool:
        """Note a follower's poll of the leader. Return False unless one running follower has this name."""
        meant = [each for each in self._running(now) if each.status.name == name]
        if len(meant) != 1:
            return False
        meant[0].polled_at = now
        if is_quiet:
            meant[0].heard_at = now
        return True

    def allow_quiet(self, now: float) -> bool:
        """Return True if every running follower polls the leader."""
        return all(now - each.polled_at < _POLLED_S for each in self._running(now))

    def known(self) -> list[FollowerStatus]:
        """Return the followers that have not been forgotten, including those that are offline."""
        return [each.status for each in self._by_key.values() if not each.is_forgotten]

    def _running(self, now: float) -> list[_Follower]:
        return [each for each in self._by_key.values() if now - each.heard_at < AWAY_S]

    def heard_within(self, age_s: float, now: float) -> list[FollowerStatus]:
        return [each.status for each in self._by_key.values() if now - each.heard_at < age_s]

    def status(self, last_entry: int, now: float) -> list[BalancerStatus]:
        statuses = [
            BalancerStatus(
                each.status.name, each.status.endpoint,
                FOLLOWING if now - each.heard_at < AWAY_S and not each.status.is_preparing else AWAY,
                max(0, last_entry - each.status.number), max(0.0, now - each.heard_at),
                each.status.dws_version, now - each.heard_at < AWAY_S and each.status.is_preparing,
            )
            for each in self._by_key.values()
            if not each.is_forgotten
        ]  # fmt: skip
        return sorted(statuses, key=lambda each: each.name)

    def forget(self, name: str, now: float) -> Maintained | Error | None:
        """Forget the offline balancers with this name or endpoint. Return None if no balancer matches."""
        meant = [each for each in self._by_key.values() if _is_called(each.status, name)]
        if not meant and not _is_called(self._leader, name):
            return None
        away = [each for each in meant if now - each.heard_at >= AWAY_S]
        if not away:
            text = f"balancer {name} is not offline: stop it first, and wait {AWAY_S:.0f} s"
            return Error(Refused.code, text)
        for each in away:
            each.is_given_up = True
        if not all(each.is_forgotten for each in away):
            return Error(TryAgain.code, f"balancer {name} is still being removed from etcd", _ASK_AGAIN_S)
        return Maintained(0, away[0].status.name, "forgotten", False, 0, 0)

    def trim(self, now: float) -> list[str]:
        """Drop standby balancers that have been offline for a day, and return the etcd keys to delete."""
        old = [key for key, each in self._by_key.items() if now - each.heard_at >= FORGET_S]
        for key in old:
            del self._by_key[key]
        return old + [key for key, each in self._by_key.items() if each.is_given_up and not each.is_forgotten]


def _is_called(balancer: FollowerStatus, name: str) -> bool:
    return name in (balancer.name, balancer.endpoint, balancer.endpoint.removeprefix("tcp://"))


class _Peer(Struct):
    """One run of another balancer.

    Attributes:
        sample: A sum that it has published, which waits until this balancer reaches the same decision.
        difference: Its sum minus this balancer's, if known. Equal catalogs have equal differences.
    """

    id: bytes
    name: str
    revision: int
    heard_at: float
    sample: EntriesSum | None = None
    difference: int | None = None


class SumComparison:
    """One balancer's recent sums, beginning with `total` at `decision`, and how the others differ."""

    def __init__(self, decision: int, total: int) -> None:
        self._decision = decision
        self._sums = deque([total], _SUMS_MAX)
        self._peers: dict[str, _Peer] = {}
        self._running: list[_Peer] = []
        self._reported: list[str] = []

    @property
    def latest(self) -> EntriesSum:
        return EntriesSum(self._decision, self._sums[-1])

    def applied(self, decision: int, total: int) -> None:
        """Note the sum after a decision. Call this for every decision, in order."""
        self._decision = decision
        self._sums.append(total)

    def is_confirmed(self) -> bool:
        """Return True if another running balancer has the same entries, or if no other one is running."""
        return not self._running or any(it.difference == 0 for it in self._running)

    def compare(self, statuses: Iterable[Item], now: float, is_quiet: bool = False) -> None:
        """Read the other balancers' status records. Raise DamagedCatalog if they outvote this balancer.

        In quiet mode, an unchanged record is no sign of a failure, because any failure ends that mode.
        """
        if is_quiet:
            for peer in self._running:
                peer.heard_at = now
        self._peers = {item.key: self._updated(item, now) for item in statuses}
        self._running = [it for it in self._peers.values() if now - it.heard_at < AWAY_S]
        for difference, votes in Counter(it.difference for it in self._running).items():
            if difference and 2 * votes > len(self._running) + 1:
                names = " and ".join(it.name for it in self._running if it.difference == difference)
                raise DamagedCatalog(f"the catalog is damaged: its entries differ from those of {names}")

    def _updated(self, item: Item, now: float) -> _Peer:
        status, peer = decode_follower_status(item.value), self._peers.get(item.key)
        if peer is None or peer.id != status.id:
            # The record may be left from a balancer that has stopped, so only its next version is compared.
            return _Peer(status.id, status.name, item.revision, now)
        if item.revision > peer.revision:
            peer.revision, peer.heard_at, peer.sample = item.revision, now, peer.sample or status.entries
        if peer.sample is not None and (age := self._decision - peer.sample.decision) >= 0:
            peer.difference = peer.sample.total - self._sums[-1 - age] if age < len(self._sums) else None
            peer.sample = None
        return peer

    def warnings(self) -> Effects:
        """Return a warning, once, if other balancers differ and none agrees with this one."""
        before = self._reported
        self._reported = [] if self.is_confirmed() else [it.name for it in self._running if it.difference]
        if self._reported in ([], before):
            return []
        text = (
            f"this balancer's catalog differs from that of {' and '.join(self._reported)}. Files that this"
            " catalog lacks stay on the disks. Start any balancer that is down, so that a majority can decide"
        )
        return [Log("warning", text)]
