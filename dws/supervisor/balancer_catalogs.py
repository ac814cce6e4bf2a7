"""Chooses which page catalog to keep when a local cluster switches between one balancer and several.

This runs before any balancer starts. The newest catalog contains every acknowledged write, so a single
balancer continues with that catalog. Several balancers continue from their log in etcd, unless the first
balancer has run alone in the meantime. In that case its catalog is the newest, and the others copy it.
"""

from contextlib import closing
from pathlib import Path
from typing import Final

import lmdb

from dws.catalog.disk.archive import Archive
from dws.catalog.disk.catalog_file import UNREADABLE
from dws.catalog.disk.findings import damage_at, record_finding
from dws.catalog.disk.shared_catalog_store import (
    COPY_NAME,
    REPLACED_NAME,
    SharedLmdbCatalogStore,
    install_copy,
)
from dws.errors import DwsError
from dws.protocol.limits import MIB
from dws.runtime.files.checked_files import exists
from dws.runtime.files.store_directory import CATALOG_NAME
from dws.runtime.isolation import IsolatedProcess
from dws.supervisor.options import balancer_name

FIRST: Final = balancer_name(1)


def adopt_newest(data: Path) -> str:
    """Give the first balancer a copy of the newest page catalog of any balancer under `data`. Return the
    source balancer's name, or "" if no copy was needed."""
    if _has_archive(data):
        return ""
    with closing(IsolatedProcess()) as child:
        return child.call(_adopt_newest, data)


def _adopt_newest(data: Path) -> str:
    here = _catalogs(data)
    newest = max(here, key=_progress, default=data / FIRST)
    if newest.name == FIRST or (data / FIRST in here and _progress(newest) == _progress(data / FIRST)):
        return ""
    copy = newest / COPY_NAME
    try:
        with closing(SharedLmdbCatalogStore(newest)) as store:
            copy.unlink(missing_ok=True)
            store.copy_to(copy)
        with copy.open("rb") as file:
            install_copy(data / FIRST, iter(lambda: file.read(MIB), b""))
    finally:
        copy.unlink(missing_ok=True)
    return newest.name


def last_ran_alone(data: Path) -> bool:
    """Return True if the cluster last ran with one balancer. If so, etcd and the other balancers' catalogs
    are outdated."""
    if not SharedLmdbCatalogStore.exists(data / FIRST):
        return False
    if _has_archive(data):
        return True
    try:
        with closing(IsolatedProcess()) as child:
            return not child.call(_follows_log, data / FIRST)
    except (DwsError, lmdb.Error) as error:
        # A guess could let the older catalogs of the other balancers replace an intact one.
        if (reason := damage_at(data / FIRST, error)) in ("", UNREADABLE):
            raise
        record_finding(data / FIRST, reason)
        # The other balancers' catalogs, if there are any, can repair this one.
        return len(_catalogs(data)) == 1


def _has_archive(data: Path) -> bool:
    """Return True if the first balancer has an archive, which it keeps only while it runs alone."""
    return exists(Archive(data / FIRST).snapshot)


def _follows_log(directory: Path) -> bool:
    with closing(SharedLmdbCatalogStore(directory)) as store:
        return bool(store.position.log)


def retire_other_catalogs(data: Path) -> None:
    for directory in _catalogs(data):
        if directory.name != FIRST:
            (directory / CATALOG_NAME).replace(directory / REPLACED_NAME)
            (directory / f"{CATALOG_NAME}-lock").unlink(missing_ok=True)


def _catalogs(data: Path) -> list[Path]:
    found = [data / FIRST, *sorted(data.glob(f"{FIRST}-[0-9]*"))]
    return [directory for directory in found if SharedLmdbCatalogStore.exists(directory)]


def _progress(directory: Path) -> tuple[int, int]:
    """Return a sort key for finding the newest catalog: its counts of balancer starts and of updates."""
    with closing(SharedLmdbCatalogStore(directory)) as store:
        return store.head.epoch, store.head.decision
