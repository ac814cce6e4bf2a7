"""Cache leases: clients that cache lookups are notified of each catalog change before it becomes visible.

Changes (decisions) become visible in order. Each waits until every client that held a lease when the change
reached the disk has acknowledged it, or that lease has expired. Later leases cause no wait, because the reply
that grants them includes the change. Other components treat a waiting change as still being written. Leases
granted before the balancer restarted are handled in request_router.py.

A lease may cover only the cluster's configuration: its buckets, access keys and domains. No other change
waits for such a lease, so every HTTP and S3 process can hold one without slowing writers down. Its
renewals carry the load estimates, because they come at a steady rate, however many pages change.
"""

from collections import Counter, deque
from math import inf
from typing import Final, TypeGuard

from msgspec import Struct

from dws.errors import BadRequest, Refused
from dws.protocol.changed_folders import ChangedFolders
from dws.protocol.effects import Answer, Effects
from dws.protocol.limits import HELD_MAX_NAMES, HOLDERS_MAX
from dws.protocol.messages import Error, Held, Hold, Mark, ReadLoads
from dws.protocol.names import Kind, kind_of
from dws.stores.interface import CatalogHead

#: A lease renewal with no changes to report gets its reply on the first tick after this delay. That is before
#: the client times out, and early enough for its next request to complete within the lease.
RENEW_S: Final = 0.12
#: How long a client is refused cache leases after it failed to acknowledge a catalog change in time.
BARRED_S: Final = 10.0


class _Poll(Struct):
    """A client's long-poll request to renew its cache lease, which waits for pages to change."""

    token: int
    heard: Mark | None
    lease_s: float
    answer_at: float


class _Holder(Struct, eq=False):
    serial: int = 0
    confirmed: int = 0
    until: float = -inf
    barred_until: float = -inf
    poll: _Poll | None = None
    only_config: bool = False


class _PendingDecision(Struct):
    """A catalog change that is on disk, but hidden from readers until the clients that cache lookups confirm
    that they know of it. `awaited` maps each such client to its lease expiry, when waiting for it ends."""

    number: int
    names: list[str]
    awaited: dict[_Holder, float]


class Leases:
    def __init__(self, head: CatalogHead, lease_s: float, counters: Counter[str]) -> None:
        self._start = head.nonce
        self._lease_s = lease_s
        self._counters = counters
        self._holders: dict[bytes, _Holder] = {}
        self._pending: deque[_PendingDecision] = deque()
        self._shown = head.decision
        self._states = 0
        self._config_changed = head.decision
        """The number of the last catalog change that may have changed the configuration."""
        self._folders = ChangedFolders(head.decision)
        self.loads: ReadLoads | None = None
        """The latest load estimates, or None if clients are not to choose replicas by load."""

    def shown(self) -> Mark | None:
        """Return the catalog position by which clients detect stale cached lookups, or None if none caches.
        """
        return Mark(self._start, self._shown, self._states) if self._holders else None

    def asked(self, token: int, hold: Hold, now: float) -> Effects:
        """Handle a client's request to take, renew or release a cache lease. Call `due` afterwards, because
        the request may acknowledge catalog changes that can now become visible."""
        if not self._lease_s:
            return [Answer(token, Error(BadRequest.code, "leases are disabled: the balancer's lease_s is 0"))]
        if hold.holder not in self._holders and len(self._holders) >= HOLDERS_MAX:
            return self._refuse(token, f"lease refused: too many lease holders (limit: {HOLDERS_MAX})")
        holder = self._holders.setdefault(hold.holder, _Holder())
        if hold.serial < holder.serial:
            return self._refuse(token, "lease request superseded by a newer request from the same holder")
        effects = self._reply(holder)
        holder.serial, holder.only_config = hold.serial, hold.only_config
        if not hold.lease_s:
            holder.until, holder.confirmed = -inf, self._position().decision
        elif hold.heard is not None and hold.heard.start == self._start:
            holder.confirmed = max(holder.confirmed, hold.heard.decision)
        if now < holder.barred_until:
            text = "cache lease refused for now: this client did not acknowledge a file change in time"
            return effects + self._refuse(token, text)
        lease_s = min(hold.lease_s, self._lease_s)
        can_wait = not self._has_news(holder, hold.heard) and holder.until - now > self._lease_s / 2
        holder.until = max(holder.until, now + lease_s)
        holder.poll = _Poll(token, hold.heard, lease_s, now + RENEW_S)
        return effects if can_wait else effects + self._reply(holder)

    def persisted(self, number: int, names: list[str], now: float) -> Effects:
        """Notify caching clients that the next catalog change is on disk and may affect these pages."""
        self._folders.note(names, number)
        concerned = list(self._holders.values())
        if any(kind_of(name) is Kind.CONFIG for name in names):
            self._config_changed = number
        else:
            concerned = [holder for holder in concerned if not holder.only_config]
        awaited = {holder: holder.until for holder in concerned if now < holder.until}
        self._pending.append(_PendingDecision(number, names, awaited))
        return [effect for holder in concerned for effect in self._reply(holder)]

    def states_changed(self) -> Effects:
        """Notify caching clients that a web server's state has changed. No acknowledgement is awaited."""
        self._states += 1
        return [effect for holder in self._holders.values() for effect in self._reply(holder)]

    def due(self, now: float) -> int | None:
        """Pop the oldest catalog change that waits to become visible, and return its number. Return None if
        there is none, or if a client that caches lookups has not acknowledged it and still holds its lease.
        """
        if not self._pending:
            return None
        first = self._pending[0]
        silent = [holder for holder in first.awaited if holder.confirmed < first.number]
        if any(now < first.awaited[holder] for holder in silent):
            return None
        for holder in silent:
            self._counters["leases lapsed"] += now >= holder.barred_until
            holder.barred_until = now + BARRED_S
        self._shown = self._pending.popleft().number
        return self._shown

    def tick(self, now: float) -> Effects:
        """Reply to cache lease requests that have waited long enough, and forget clients that are gone."""
        effects: Effects = []
        for key, holder in list(self._holders.items()):
            if holder.poll is not None:
                effects += self._reply(holder) if now >= holder.poll.answer_at else []
            elif now >= max(holder.until + self._lease_s, holder.barred_until):
                del self._holders[key]
        return effects

    def _position(self) -> Mark:
        return Mark(self._start, self._shown + len(self._pending), self._states)

    def _has_news(self, holder: _Holder, heard: Mark | None) -> bool:
        return not self._is_comparable(heard) if holder.only_config else heard != self._position()

    def _reply(self, holder: _Holder) -> Effects:
        poll, holder.poll = holder.poll, None
        if poll is None:
            return []
        names = folders = None
        if self._is_comparable(poll.heard):
            names = [] if holder.only_config else self._changed_since(poll.heard)
            folders = self._folders.since(poll.heard.decision) if names is None else None
        loads = self.loads if holder.only_config else None
        return [Answer(poll.token, Held(self._position(), names, poll.lease_s, loads, folders))]

    def _is_comparable(self, heard: Mark | None) -> TypeGuard[Mark]:
        """Return True if nothing but pages has changed since a client's last notification."""
        if heard is None or (heard.start, heard.states) != (self._start, self._states):
            return False
        # A bucket's settings affect all its pages.
        return heard.decision >= self._config_changed

    def _changed_since(self, heard: Mark) -> list[str] | None:
        """Return the pages changed since a client's last notification, or None if they are not known."""
        news = [each.names for each in self._pending if each.number > heard.decision]
        if heard.decision < self._shown or sum(map(len, news)) > HELD_MAX_NAMES:
            return None
        return [name for names in news for name in names]

    def _refuse(self, token: int, text: str) -> Effects:
        self._counters["leases refused"] += 1
        return [Answer(token, Error(Refused.code, text))]

    def check(self) -> None:
        """Assert that the catalog changes waiting to become visible have consecutive numbers, and that no
        client's long poll is left waiting while there is a change to notify it of."""
        position = self._position()
        assert [each.number for each in self._pending] == list(range(self._shown + 1, position.decision + 1))
        assert not any(it.poll and self._has_news(it, it.poll.heard) for it in self._holders.values())
        assert len(self._holders) <= HOLDERS_MAX
