"""Compares the entries of the balancers' catalogs, by the sums that the balancers publish in etcd.

This finds wrong entries with valid checksums, such as those that were damaged before a migration. Being the
leader proves nothing: a catalog counts as damaged only if most of the running balancers agree on another sum.
A balancer therefore stops for a repair only while at least two others keep running.
"""

from collections import Counter, deque
from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from dws.balancer.ha.followers import AWAY_S
from dws.balancer.ha.log import EntriesSum, decode_follower_status
from dws.catalog.tables import DamagedCatalog
from dws.protocol.effects import Effects, Log
from dws.stores.shared_log import Item

#: A balancer that lags by more decisions than this is compared once it has caught up.
_SUMS_MAX: Final = 20_000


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
