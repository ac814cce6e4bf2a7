"""How the loss of a page counts, and which lost pages must stay in the catalog.

A version is *lost* if no web server of the cluster has a copy, whether that server is running or not.
"""

import shlex

from dws.access.guard_files import controls_access, is_access_setting
from dws.protocol.names import Kind, kind_of, site_of
from dws.protocol.releases import is_state
from dws.tenancy.records.registry import record_kind


def is_bookkeeping(name: str, size_bytes: int) -> bool:
    """Return True for an internal record that the cluster can do without, or that has only metadata."""
    kind = kind_of(name, size_bytes)
    if kind is Kind.CONFIG:
        return not size_bytes or record_kind(name).is_disposable
    return not kind.has_history


def reason_to_stay(name: str) -> str:
    """Return why accepting losses must not remove this current page, with the remedy, or ""."""
    if kind_of(name) is Kind.RELEASE:
        site = shlex.quote(f"{site_of(name)}/")
        removal = f"`dws rm -r --releases {site}`"
        if is_state(name):
            restore = "restore the site with `--overwrite`"
            return f"the list of releases of {site} is lost: {restore}, or run {removal} before a new deploy"
        deploy = "deploy the site again with `--keep 1 --grace 0`"
        return f"the releases of {site} have lost files: restore them, {deploy}, or run {removal}"
    if remedy := record_kind(name).loss_remedy:
        return remedy
    if is_access_setting(name):
        return f"{name} decides who can read files: set it again"
    if controls_access(name):
        return (
            f"{name} may have had a password or a blocking rule: upload it again, or give up that protection"
            f" with `dws rm {shlex.quote(name)}`"
        )
    return ""
