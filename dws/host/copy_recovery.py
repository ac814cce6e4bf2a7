"""Makes a host's copy of the catalog the catalog of its balancer.

`dws host recover` only leaves a request. The agent carries it out at its next start, and repeats that after a
crash.
"""

import logging
import time
from contextlib import closing
from functools import partial
from typing import Final

import lmdb

from dws.catalog.disk import freshness
from dws.catalog.disk.catalog_file import UNREADABLE
from dws.catalog.disk.copy_store import CopyStore, promote_checked
from dws.catalog.disk.findings import damage_at
from dws.catalog.disk.shared_catalog_store import install_copy
from dws.catalog.tables import DamagedCatalog
from dws.errors import Refused
from dws.host.directory import HostDirectory
from dws.primitives.stored_times import is_misdated
from dws.protocol.limits import MIB
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.checked_files import exists
from dws.runtime.files.store_directory import CATALOG_NAME, sync_directory
from dws.runtime.isolation import ChildCrashed, IsolatedProcess

_log = logging.getLogger("dws.host")

_REQUEST_NAME: Final = "promote"


def prefers_copy(directory: HostDirectory, has_catalog: bool) -> bool:
    """Return True if the copy is the host's newest catalog. `has_catalog` is True if its balancer has one."""
    copy_at, own_at = map(freshness.confirmed_at, (directory.catalog_copy, directory.balancer))
    is_newer = copy_at > own_at and not (own_at and is_misdated(copy_at, time.time()))
    return CopyStore.exists(directory.catalog_copy) and (is_newer or not has_catalog)


def request_promotion(directory: HostDirectory) -> None:
    write_atomic(directory.catalog_copy / _REQUEST_NAME, "")


def cancel_promotion(directory: HostDirectory) -> None:
    (directory.catalog_copy / _REQUEST_NAME).unlink(missing_ok=True)
    sync_directory(directory.catalog_copy)


def give_copy_to_balancer(directory: HostDirectory) -> None:
    """Install the copy, which must be closed, as the balancer's catalog."""
    # The balancer's directory may be on another disk.
    with (directory.catalog_copy / CATALOG_NAME).open("rb") as file:
        install_copy(directory.balancer, iter(partial(file.read, MIB), b""))


def promote_copy(directory: HostDirectory) -> bool:
    """Install the copy as the balancer's catalog if that was requested, and return True if it was."""
    path = directory.catalog_copy
    if not exists(path / _REQUEST_NAME):
        return False
    try:
        with closing(IsolatedProcess()) as child:
            child.call(promote_checked, path)
    except (lmdb.Error, DamagedCatalog, ChildCrashed) as error:
        remedy = "move that directory away, and start this host once with --rebuild"
        if damage_at(path, error) in ("", UNREADABLE):
            remedy = f"start this host again when its disk works. Only if the errors do not end, {remedy}"
        raise Refused(f"cannot recover from the catalog in {path}: {error}; {remedy}") from error
    give_copy_to_balancer(directory)
    cancel_promotion(directory)
    _log.info("rebuilding the catalog from this host's copy, and from the newer writes on the disks")
    return True
