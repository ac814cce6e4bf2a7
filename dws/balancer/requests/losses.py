"""Counts the lost versions, and decides whether one may be discarded. See `dws.access.losses`."""

from collections.abc import Iterable
from itertools import islice

from dws.access.losses import reason_to_stay
from dws.balancer.members.membership import Members
from dws.catalog.catalog import Catalog
from dws.catalog.entries import is_kept
from dws.catalog.placement_groups import MemberKind
from dws.errors import Refused
from dws.protocol.messages import LOST_NAMES_MAX, Action, LossStatus, Step


class Losses:
    def __init__(self, catalog: Catalog, members: Members) -> None:
        self._catalog = catalog
        self._members = members

    def status(self) -> LossStatus | None:
        """Return what is lost, or None while a server may have pages that the balancer has not heard of."""
        if not all(server.compared for server in self._members.by_id.values()):
            return None
        groups, lost = self._catalog.groups, LossStatus()
        for subgroup in (it for key, group in groups.items() if not key.holders for it in group.subgroups):
            if subgroup.kind is MemberKind.KEPT:
                lost.versions += subgroup.pages
            elif subgroup.kind is MemberKind.RECORD:
                lost.records += subgroup.pages
            else:
                lost.pages += subgroup.pages
                members = islice(groups.members_of(subgroup), LOST_NAMES_MAX - len(lost.names))
                lost.names += [member.key for member in members]
        lost.names.sort()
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
            if any(
                self._catalog.inventories[server.number].holds(step.name, step.version) for server in servers
            ):
                raise Refused(f"{step.name:.300} is not lost: a web server has a copy; see `dws lost ls`")
            if not is_kept(key) and (reason := reason_to_stay(step.name)):
                raise Refused(reason)
