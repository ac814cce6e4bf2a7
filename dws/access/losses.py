"""How the loss of a page counts, and which lost pages must stay in the catalog.

A version is *lost* if no web server of the cluster has a copy, whether that server is running or not.
"""

import shlex

from dws.access.exposure import controls_access
from dws.protocol.names import ROSTER_PAGE, site_of
from dws.protocol.namespace import Kind, kind_of


def is_bookkeeping(name: str, size_bytes: int) -> bool:
    """Return True for an internal record that the cluster can do without, or that has only metadata."""
    kind = kind_of(name, size_bytes)
    return not size_bytes if kind is Kind.CONFIG else not kind.has_history


def reason_to_stay(name: str) -> str:
    """Return why accepting losses must not remove this current page, with the remedy, or ""."""
    if kind_of(name) is Kind.RELEASE:
        site = shlex.quote(f"{site_of(name)}/")
        return (
            f"the releases of {site} have lost files: restore them, deploy the site again with"
            f" `--keep 1 --grace 0`, or remove it with `dws rm -r --releases {site}`"
        )
    if kind_of(name) is Kind.CONFIG and (name == ROSTER_PAGE or controls_access(name)):
        return f"{name} is needed by the cluster: restore it from a backup"
    if controls_access(name):
        return (
            f"{name} may have had a password or a blocking rule: upload it again, or give up that protection"
            f" with `dws rm {shlex.quote(name)}`"
        )
    return ""
