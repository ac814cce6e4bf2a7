"""Deletes excess replicas of over-replicated pages, after verifying the replicas that remain.

The servers that keep their replicas first re-read them from disk. Only if all are intact and nothing has
changed meanwhile is the delete job sent. From then on the excess replica does not count. A restart of its
server cancels the job, and the replica counts again only if the restarted server still reports it.

The work is not urgent. It starts when no replica was missing and no server changed state for `garbage_s`
seconds, and runs one deletion per server at a time.
"""

from math import inf
from typing import Final

from msgspec import Struct

from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.core.events import Ask
from dws.balancer.core.jobs import JobDispatcher
from dws.balancer.members.membership import Members
from dws.balancer.members.partitions import Partitions
from dws.balancer.replication.hot_pages import HotPageTracker
from dws.balancer.replication.repair import VERIFY_BYTES_S, VERIFY_TIMEOUT_S
from dws.balancer.replication.under_replicated import ReplicaCounts
from dws.balancer.replication.utilization import share_of_fullest, stored, weight
from dws.catalog.catalog import Catalog
from dws.catalog.entries import name_in
from dws.catalog.layout import position_of
from dws.catalog.placement_groups import EVERYWHERE, GroupKey
from dws.protocol.config import Config
from dws.protocol.effects import Effects, Purpose
from dws.protocol.limits import BATCH_MAX_PAGES, VERIFY_MAX_BYTES
from dws.protocol.messages import Dropped, Verified, Verify
from patterns.errors import LocalError

_REVIEW_S: Final = 1.0

VERIFYING: Final = "verifying"
DROPPING: Final = "dropping"

#: (state, event) → next state, or None if the check is finished.
TRANSITIONS: Final[dict[tuple[str, str], str | None]] = {
    (VERIFYING, "all are good"): DROPPING,
    (VERIFYING, "no proof"): None,
    (DROPPING, "reported"): None,
    (DROPPING, "new life"): None,
}


class Proof(Purpose, frozen=True):
    """Identifies a request that a web server verify its replicas before excess ones elsewhere are deleted."""

    server: int
    check: int


class _Check(Struct):
    """A pending deletion of excess replicas from one server.

    `verifiers` maps each server that keeps its replicas to its process start id, to detect restarts. `good`
    holds the indexes of the records found intact, for each of those servers that has replied.
    """

    serial: int
    server: int
    key: GroupKey
    records: list[tuple[str, int]]  # (name, version)
    verifiers: dict[int, int]
    good: dict[int, set[int]] = {}
    state: str = VERIFYING


class SurplusReplicas:
    def __init__(
        self,
        catalog: Catalog,
        members: Members,
        dispatcher: JobDispatcher,
        partitions: Partitions,
        replicas: ReplicaCounts,
        hot: HotPageTracker,
        decisions: CommitQueue,
        config: Config,
        now: float,
    ) -> None:
        self._catalog = catalog
        self._members = members
        self._dispatcher = dispatcher
        self._partitions = partitions
        self._replicas = replicas
        self._hot = hot
        self._decisions = decisions
        self._config = config
        self._checks: dict[int, _Check] = {}
        self._serial = 0
        self._quiet_since = now
        self._review_at = now
        self._backoff_until: dict[GroupKey, float] = {}  # group whose check failed → earliest retry time
        self.quiet_s = config.garbage_s
        self.dropped = 0

    def groups(self) -> dict[GroupKey, int]:
        """Return the groups of pages that have too many replicas, each with the excess per page."""
        wanted, found = self._replicas.wanted, self._replicas.found
        keys = (key for key in self._catalog.groups if key.copies not in EVERYWHERE)
        more = ((key, found(key.holders) - wanted(key.copies)) for key in keys)
        groups, hot = self._catalog.groups, self._hot.kept()
        return {key: count for key, count in more if count > 0 and groups[key].pages > hot[key]}

    def count(self) -> int:
        """Return the number of over-replicated pages."""
        hot = self._hot.kept()
        return sum(self._catalog.groups[key].pages - hot[key] for key in self.groups())

    def is_quiet(self, now: float) -> bool:
        """Return True if the cluster has been stable for long enough to delete excess replicas."""
        return now >= self._quiet_since + self.quiet_s

    def disturbed(self, now: float) -> None:
        """Postpone deleting excess replicas, because a server changed state or a replica is missing."""
        self._quiet_since = now
        for check in list(self._checks.values()):
            if check.state == VERIFYING:
                self._step(check, "no proof")

    def tick(self, now: float) -> Effects:
        if not self.is_quiet(now) or now < self._review_at:
            return []
        self._review_at = now + _REVIEW_S
        self._backoff_until = {key: until for key, until in self._backoff_until.items() if until > now}
        effects: Effects = []
        groups = self.groups()
        full = stored(self._catalog.groups, self._replicas.counting) if groups else {}
        busy = {check.server for check in self._checks.values()}
        verifying = {check.key for check in self._checks.values() if check.state == VERIFYING}
        for key in groups:
            if key in self._backoff_until or key in verifying:
                continue
            # Delete from the fullest eligible server, preferring one whose removal leaves no partition.
            counting = [number for number in key.holders if number in full]
            may_drop = self._members.domains.may_drop(counting)
            connected = [number for number in may_drop if self._stays_connected(counting, number)]
            server = max(connected or may_drop, key=lambda number: (full[number], number))
            if server in busy or not self._members.by_number[server].accepts_writes:
                continue
            if not self._dispatcher.has_room(server):
                continue
            busy.add(server)
            group = self._catalog.groups[key]
            share = share_of_fullest((full[each] for each in may_drop), weight(group.pages, group.size_bytes))
            effects += self._begin(key, server, share)
        return effects

    def _stays_connected(self, holders: list[int], number: int) -> bool:
        """Return True if the page's servers other than `number` can all reach, and so repair, each other."""
        return not self._partitions.any_blocked([holder for holder in holders if holder != number])

    def _begin(self, key: GroupKey, server: int, share: float) -> Effects:
        """Pick about `share` bytes of excess replicas on `server`, and first ask the other servers of those
        pages to verify their own replicas."""
        records: list[tuple[str, int]] = []
        size_bytes = 0
        for member in self._catalog.groups.members(key):
            if self._hot.keeps(member.key, key):
                continue
            if (records and size_bytes + member.size > VERIFY_MAX_BYTES) or len(records) == BATCH_MAX_PAGES:
                break
            if records and weight(len(records) + 1, size_bytes + member.size) > share:
                break
            records.append((name_in(member.key), member.version))
            size_bytes += member.size
        stay = [number for number in key.holders if number in self._replicas.counting and number != server]
        verifiers = {number: self._members.by_number[number].incarnation for number in stay}
        self._serial += 1
        self._checks[self._serial] = _Check(self._serial, server, key, records, verifiers)
        timeout_s = VERIFY_TIMEOUT_S + size_bytes / VERIFY_BYTES_S
        return [
            Ask(
                number,
                Verify(incarnation, records),
                Proof(number, self._serial),
                timeout_s,
            )
            for number, incarnation in verifiers.items()
        ]

    def verified(self, number: int, serial: int, answer: object, now: float) -> None:
        """Handle a server's report on whether its replicas are intact. An error cancels the deletion."""
        check = self._checks.get(serial)
        if check is None or check.state != VERIFYING or number not in check.verifiers:
            return
        if not isinstance(answer, Verified):
            self._give_up(check, now)
            return
        check.good[number] = set(answer.good)
        if len(check.good) == len(check.verifiers):
            self._drop(check, now)

    def _drop(self, check: _Check, now: float) -> None:
        """Delete the excess replicas of the pages that passed verification and have not changed since."""
        proven = [
            record
            for index, record in enumerate(check.records)
            if all(index in ok for ok in check.good.values()) and self._group_of(*record) == check.key
        ]
        if not proven or not self._servers_unchanged(check):
            self._give_up(check, now)
            return
        if len(proven) < len(check.records):
            self._backoff_until[check.key] = now + self._config.garbage_s
        check.records = proven
        self._step(check, "all are good")
        drops = []
        for name, version in check.records:
            self._catalog.inventories[check.server].disown(name, version, now)
            drops.append(Dropped(name, version))
        self._dispatcher.drop(check.server, ("surplus", check.serial), drops, self._decisions.durable)

    def _group_of(self, name: str, version: int) -> GroupKey | None:
        found = self._catalog.groups.find(version, position_of(name, version))
        return found[0].key if found else None

    def _servers_unchanged(self, check: _Check) -> bool:
        """Return True if excess replicas can still be deleted safely: the servers that verified their own
        replicas are still usable, have not restarted, and meet the replication factor on their own."""
        same = all(
            number in self._replicas.counting and self._members.by_number[number].incarnation == incarnation
            for number, incarnation in check.verifiers.items()
        )
        server = self._members.by_number[check.server]
        return same and server.live and len(check.verifiers) >= self._replicas.wanted(check.key.copies)

    def _give_up(self, check: _Check, now: float) -> None:
        self._backoff_until[check.key] = now + self._config.garbage_s
        self._step(check, "no proof")

    def reported(self, number: int) -> None:
        """Mark delete jobs as done once the web server has reported all their replicas deleted."""
        for check in list(self._checks.values()):
            if check.server != number or check.state != DROPPING:
                continue
            if not any(self._catalog.inventories[number].holds(*copy) for copy in check.records):
                self.dropped += len(check.records)
                self._step(check, "reported")
                if len(check.records) == BATCH_MAX_PAGES:
                    self._review_at = -inf  # more are waiting, so do not pause until the next review

    def restarted(self, number: int) -> None:
        """Cancel the delete jobs of a restarted server. They may have run without being reported, so the
        replicas count as absent until the server lists them again."""
        for check in list(self._checks.values()):
            if check.server == number and check.state == DROPPING:
                self._step(check, "new life")
                self._catalog.inventories[number].release_all(check.records)

    def _step(self, check: _Check, event: str) -> None:
        if (check.state, event) not in TRANSITIONS:
            name = self._members.by_number[check.server].name
            text = f"replica check {check.serial} on {name}: unexpected {event!r} while {check.state}"
            raise LocalError(text)
        after = TRANSITIONS[check.state, event]
        if after is not None:
            check.state = after
            return
        del self._checks[check.serial]
        if event in ("reported", "new life"):
            self._dispatcher.done(check.server, ("surplus", check.serial))
            self._catalog.inventories[check.server].disowned.difference_update(check.records)

    def check(self) -> None:
        """Assert that each server has at most one pending deletion, and deleted replicas are not counted."""
        servers = [check.server for check in self._checks.values()]
        assert len(servers) == len(set(servers))
        for check in self._checks.values():
            for name, version in check.records:
                if check.state == DROPPING and (group := self._group_of(name, version)) is not None:
                    assert check.server not in group.holders
