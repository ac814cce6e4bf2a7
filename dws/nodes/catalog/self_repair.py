"""Checks a starting balancer's catalog, and replaces a damaged one once an intact copy is ready."""

import logging
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import lmdb

from dws.catalog.disk import freshness
from dws.catalog.disk.archive import REBUILD_COST
from dws.catalog.disk.catalog_file import UNREADABLE
from dws.catalog.disk.checks import check_at_start
from dws.catalog.disk.findings import clear_findings, damage_at, finding, record_finding
from dws.catalog.disk.repair import repair_from_archive, repair_from_rows
from dws.errors import DwsError, Refused
from dws.runtime.files.store_directory import DirectoryLock
from dws.runtime.isolation import IsolatedProcess
from dws.stores.repairs import report_repair

_log = logging.getLogger("dws.balancer")


def repair_if_damaged(directory: Path, copy_from_leader: Callable[[], bool] | None = None) -> None:
    """Repair a damaged catalog, or raise Refused.

    `copy_from_leader` downloads the leader's catalog, and returns False if no other balancer leads.
    """
    with closing(DirectoryLock(directory)):
        if (reason := finding(directory)) in ("", UNREADABLE):
            reason = _check(directory, was_unreadable=bool(reason))
        if not reason:
            clear_findings(directory)
            return
        if reason != UNREADABLE:
            freshness.revoke(directory)
    _log.warning("repairing the catalog in %s: %s", directory, reason)
    if repair_from_archive(directory):
        source = "its snapshot and the decisions since"
    elif copy_from_leader is not None and copy_from_leader():
        source = "the leading balancer"
    elif repair_from_rows(directory):
        source = "its own records"
    else:
        remedy = (
            "Start the other balancers. If they are lost, run this one alone, once with --rebuild"
            if copy_from_leader
            else "If the cluster has a second host, run `dws host recover` there. Otherwise start once with"
            " --rebuild"
        )
        text = f"the catalog in {directory} is damaged, and no intact copy is available"
        if reason == UNREADABLE:
            text = f"cannot read the catalog in {directory}, and no intact copy is available"
            remedy = f"The balancer starts again when the disk's errors end. If they do not end: {remedy}"
        raise Refused(f"{text}. {remedy}. {REBUILD_COST}")
    report_repair(directory, f"the catalog was restored from {source} ({reason})")


def _check(directory: Path, *, was_unreadable: bool) -> str:
    try:
        if was_unreadable:
            with closing(IsolatedProcess()) as child:
                child.call(check_at_start, directory, is_full=True)
        else:
            check_at_start(directory)
    except (DwsError, lmdb.Error) as error:
        if not (reason := damage_at(directory, error)):
            raise
        record_finding(directory, reason)
        return reason
    return ""
