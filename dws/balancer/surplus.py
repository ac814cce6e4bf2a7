"""Pages with more copies than wanted: one too many is dropped, after the others were verified.

What lives here: which copy goes, the proof that those which stay are good, and
the drops on the way (rule 6). What must not: copies too few (repair.py), records
that the catalog does not name (garbage.py).

First the servers whose copies stay read them again from their disks. Only when
all of them have said that theirs are good, and nothing has changed meanwhile, the
copy too many is disowned and its drop ordered; from that moment it does not
count, until the drop is reported. A new life of its server ends the order, which
named the life before; whether it was carried out only that life's manifest says:
what is still there counts again once it was compared.

There is no hurry: it begins when nothing was missing and no server's state
changed for garbage_s, with one check at a time for each server.
"""

from typing import Final

from msgspec import Struct

from dws.balancer.catalog import Catalog
from dws.balancer.decisions import Decisions
from dws.balancer.effects import Ask
from dws.balancer.fullness import share_of_fullest, stored, weight
from dws.balancer.groups import GroupKey
from dws.balancer.hot import Hot
from dws.balancer.jobs import Orders
from dws.balancer.membership import Members
from dws.balancer.pairs import Pairs
from dws.balancer.repair import VERIFY_BYTES_S, VERIFY_TIMEOUT_S
from dws.balancer.shortage import Shortage
from dws.config import Config
from dws.effects import Effects, Purpose
from dws.limits import BATCH_MAX_PAGES, VERIFY_MAX_BYTES
from dws.messages import Dropped, Verified, Verify
from patterns.errors import LocalError

_REVIEW_S: Final = 1.0

VERIFYING: Final = "verifying"
DROPPING: Final = "dropping"

#: (state, event) → state; None: it is over.
TRANSITIONS: Final[dict[tuple[str, str], str | None]] = {
    (VERIFYING, "all are good"): DROPPING,
    (VERIFYING, "no proof"): None,
    (DROPPING, "reported"): None,
    (DROPPING, "new life"): None,
}


class Proof(Purpose, frozen=True):
    """What a Verify is for: that the copies which stay are good, for the check of this number."""

    server: int
    check: int


class _Check(Struct):
    """One server's copies, which are too many. asked: those whose copies stay → their incarnation;
    `good`: of each that has answered, the pages whose bytes it found right."""

    serial: int
    server: int
    key: GroupKey
    records: dict[str, int]  # name → version
    asked: dict[int, int]
    good: dict[int, set[str]] = {}
    state: str = VERIFYING


class Surplus:
    def __init__(
        self,
        catalog: Catalog,
        members: Members,
        orders: Orders,
        pairs: Pairs,
        shortage: Shortage,
        hot: Hot,
        decisions: Decisions,
        config: Config,
        now: float,
    ) -> None:
        self._catalog = catalog
        self._members = members
        self._orders = orders
        self._pairs = pairs
        self._shortage = shortage
        self._hot = hot
        self._decisions = decisions
        self._config = config
        self._checks: dict[int, _Check] = {}
        self._serial = 0
        self._quiet_since = now
        self._review_at = now
        self._resting: dict[GroupKey, float] = {}  # groups that gave no proof, and until when
        self.quiet_s = config.garbage_s
        self.dropped = 0

    def groups(self) -> dict[GroupKey, int]:
        """Groups of pages with more copies than wanted, and how many more."""
        wanted, found = self._shortage.wanted, self._shortage.found
        more = ((key, found(key[1]) - wanted(key[0])) for key in self._catalog.groups)
        groups, hot = self._catalog.groups, self._hot.kept()
        return {key: count for key, count in more if count > 0 and groups[key].pages > hot[key]}

    def count(self) -> int:
        """Pages with more copies than wanted."""
        hot = self._hot.kept()
        return sum(self._catalog.groups[key].pages - hot[key] for key in self.groups())

    def is_quiet(self, now: float) -> bool:
        """Whether all has been as it is for long enough."""
        return now >= self._quiet_since + self.quiet_s

    def disturbed(self, now: float) -> None:
        """Some server's state changed, or something is missing: no copy is one too many for now."""
        self._quiet_since = now
        for check in list(self._checks.values()):
            if check.state == VERIFYING:
                self._step(check, "no proof")

    def tick(self, now: float) -> Effects:
        if not self.is_quiet(now) or now < self._review_at:
            return []
        self._review_at = now + _REVIEW_S
        self._resting = {key: until for key, until in self._resting.items() if until > now}
        effects: Effects = []
        groups = self.groups()
        full = stored(self._catalog.groups, self._shortage.counting) if groups else {}
        busy = {check.server for check in self._checks.values()}
        verifying = {check.key for check in self._checks.values() if check.state == VERIFYING}
        for key in groups:
            if key in self._resting or key in verifying:
                continue
            # Of those that may go the fullest server's copies go, if that leaves servers that can talk.
            counting = [number for number in key[1] if number in full]
            may_go = self._members.spread.may_go(counting)
            whole = [number for number in may_go if self._leaves_whole(counting, number)]
            server = max(whole or may_go, key=lambda number: (full[number], number))
            if server in busy or not self._members.by_number[server].takes:
                continue
            if not self._orders.has_room(server):
                continue
            busy.add(server)
            group = self._catalog.groups[key]
            share = share_of_fullest((full[each] for each in may_go), weight(group.pages, group.size_bytes))
            effects += self._begin(key, server, share)
        return effects

    def _leaves_whole(self, holders: list[int], number: int) -> bool:
        """Whether the others can all talk with each other, so that each can be mended from any other."""
        return not self._pairs.torn([holder for holder in holders if holder != number])

    def _begin(self, key: GroupKey, server: int, share: float) -> Effects:
        """Have the copies that stay verified. share: how much is to go from this server."""
        records: dict[str, int] = {}
        size_bytes = 0
        for name in self._catalog.groups.names(key):
            if self._hot.keeps(name, key):
                continue
            entry = self._catalog.pages[name]
            if (records and size_bytes + entry.size > VERIFY_MAX_BYTES) or len(records) == BATCH_MAX_PAGES:
                break
            if records and weight(len(records) + 1, size_bytes + entry.size) > share:
                break
            records[name] = entry.version
            size_bytes += entry.size
        stay = [number for number in key[1] if number in self._shortage.counting and number != server]
        asked = {number: self._members.by_number[number].incarnation for number in stay}
        self._serial += 1
        self._checks[self._serial] = _Check(self._serial, server, key, records, asked)
        timeout_s = VERIFY_TIMEOUT_S + size_bytes / VERIFY_BYTES_S
        return [
            Ask(
                number,
                Verify(incarnation, list(records.items())),
                Proof(number, self._serial),
                timeout_s,
            )
            for number, incarnation in asked.items()
        ]

    # -- what becomes of it ------------------------------------------------------------------------

    def verified(self, number: int, serial: int, answer: object, now: float) -> None:
        """One of those whose copies stay has looked at them; or did not answer, or not so."""
        check = self._checks.get(serial)
        if check is None or check.state != VERIFYING or number not in check.asked:
            return
        if not isinstance(answer, Verified):
            self._give_up(check, now)
            return
        names = list(check.records)
        check.good[number] = {names[index] for index in answer.good if index < len(names)}
        if len(check.good) == len(check.asked):
            self._drop(check, now)

    def _drop(self, check: _Check, now: float) -> None:
        """All have answered: what is proven, and as it was, is dropped."""
        proven = [
            name
            for name, version in check.records.items()
            if all(name in good for good in check.good.values()) and self._is_as_it_was(check, name, version)
        ]
        if not proven or not self._are_as_they_were(check):
            self._give_up(check, now)
            return
        if len(proven) < len(check.records):
            self._resting[check.key] = now + self._config.garbage_s
        check.records = {name: check.records[name] for name in proven}
        self._step(check, "all are good")
        drops = []
        for name, version in check.records.items():
            self._catalog.disown(check.server, name, version, now)
            drops.append(Dropped(name, version))
        self._orders.drop(check.server, ("surplus", check.serial), drops, self._decisions.durable)

    def _is_as_it_was(self, check: _Check, name: str, version: int) -> bool:
        entry = self._catalog.pages.get(name)
        return entry is not None and entry.version == version and (entry.copies, entry.holders) == check.key

    def _are_as_they_were(self, check: _Check) -> bool:
        """Whether the servers that gave their proof live on, and their copies count and are enough."""
        same = all(
            number in self._shortage.counting and self._members.by_number[number].incarnation == incarnation
            for number, incarnation in check.asked.items()
        )
        server = self._members.by_number[check.server]
        return same and server.live and len(check.asked) >= self._shortage.wanted(check.key[0])

    def _give_up(self, check: _Check, now: float) -> None:
        self._resting[check.key] = now + self._config.garbage_s
        self._step(check, "no proof")

    def reported(self, number: int) -> None:
        """A server's picture changed: drops that it shows as done are done."""
        for check in list(self._checks.values()):
            if check.server != number or check.state != DROPPING:
                continue
            if not any(self._catalog.holds(number, name, version) for name, version in check.records.items()):
                self.dropped += len(check.records)
                self._step(check, "reported")

    def restarted(self, number: int) -> None:
        """A new life of a server: drops that the life before was told reach it no more. They may have been
        carried out unreported: the picture has none of these copies until the manifest shows them."""
        for check in list(self._checks.values()):
            if check.server == number and check.state == DROPPING:
                self._step(check, "new life")
                for name, version in check.records.items():
                    self._catalog.release(number, name, version)

    def _step(self, check: _Check, event: str) -> None:
        if (check.state, event) not in TRANSITIONS:
            name = self._members.by_number[check.server].name
            raise LocalError(f"check {check.serial} of copies on {name}: {event!r} while {check.state}")
        after = TRANSITIONS[check.state, event]
        if after is not None:
            check.state = after
            return
        del self._checks[check.serial]
        if event in ("reported", "new life"):
            self._orders.done(check.server, ("surplus", check.serial))
            for name, version in check.records.items():
                self._catalog.drop_over(check.server, name, version)

    def check(self) -> None:
        """One check for each server; a copy under drop counts for nothing."""
        servers = [check.server for check in self._checks.values()]
        assert len(servers) == len(set(servers))
        for check in self._checks.values():
            for name, version in check.records.items():
                entry = self._catalog.pages.get(name)
                if check.state == DROPPING and entry is not None and entry.version == version:
                    assert check.server not in entry.holders
