"""Counts the lost versions, and decides whether one may be discarded. See `dws.access.losses`."""

from collections.abc import Iterable
from typing import Final

from dws.access.losses import is_bookkeeping, reason_to_stay
from dws.balancer.members.membership import Members
from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.entries import is_kept
from dws.errors import Refused
from dws.protocol.messages import LOST_NAMES_MAX, Action, LossStatus, Step

#: The pause between two counts, for each lost version. Counting then takes about 1 % of the time at most.
_PAUSE_S: Final = 1e-4
#: Up to this many versions are counted without a pause.
_FEW: Final = 10_000


class Losses:
    def __init__(self, catalog: Catalog, members: Members) -> None:
        self._catalog = catalog
        self._members = members
        self._counted = LossStatus()
        self._counted_changes = -1
        self._count_at = 0.0

    def status(self, now: float) -> LossStatus | None:
        """Return what is lost, or None while a server may have pages that the balancer has not heard of.

        This visits only the lost versions, and only after they have changed.
        """
        if not all(server.compared for server in self._members.by_id.values()):
            return None
        groups = self._catalog.groups
        if self._counted_changes != groups.unheld_changes:
            keys = [key for key in groups if not key.holders]
            total = sum(groups[key].pages for key in keys)
            if total <= _FEW or now >= self._count_at:
                self._counted = self._count(name for key in keys for name in groups.names(key))
                self._counted_changes, self._count_at = groups.unheld_changes, now + total * _PAUSE_S
        return self._counted

    def _count(self, keys: Iterable[str]) -> LossStatus:
        lost = LossStatus()
        for key in keys:
            if is_kept(key):
                lost.versions += 1
            elif "/_" in key and is_bookkeeping(key, self._catalog.size_of(key)):
                lost.records += 1
            else:
                lost.pages += 1
                if lost.pages <= LOST_NAMES_MAX:
                    lost.names.append(key)
        return lost

    def check_discards(self, steps: Iterable[Step]) -> None:
        """Raise Refused if a step would discard a version that may have a copy, or that must stay."""
        if not (discards := [step for step in steps if step.action is Action.DISCARD]):
            return
        servers = self._members.by_id.values()
        # A server may have stored a copy after its last report.
        if absent := next((server for server in servers if not server.preferred), None):
            raise Refused(
                f"{absent.name} is {absent.state}, and may have copies: bring it back, or first give it up"
                " with `dws host remove` or `dws node forget`"
            )
        for step in discards:
            if (key := self._catalog.key_of(step.name, step.version)) is None:
                continue
            if any(self._catalog.holds(server.number, step.name, step.version) for server in servers):
                raise Refused(f"{step.name:.300} is not lost: a web server has a copy; see `dws lost ls`")
            if not is_kept(key) and (reason := reason_to_stay(step.name)):
                raise Refused(reason)
