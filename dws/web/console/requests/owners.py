"""Decides whose share of the console's limits a request uses."""

from dws.access.principal import Action, Principal
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT


def owner_of(principal: Principal, name: str = ROOT) -> str:
    """Return the first bucket that was granted to a caller, so that more keys or grants add no share.

    A caller with a grant for the whole cluster acts for the bucket of the page `name`.
    """
    first = next(iter(principal.folders(Action.READ, Action.DEPLOY)), ROOT)
    return folder_of(name if first == ROOT else first)
