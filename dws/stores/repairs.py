"""Tells the operator about damage that a node has found in its own files.

A repair goes to the log and to repairs.json, from which the host's agent reports it to `dws doctor`.
"""

import logging
import time
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.checked_files import JSON, content_of, locked
from dws.runtime.files.store_directory import SyncFailed

_log = logging.getLogger("dws.stores")

REPAIRS_NAME: Final = "repairs.json"
#: This many complete repairs are kept, and as many with a loss.
_KEPT_MAX: Final = 5
_TEXT_MAX_CHARS: Final = 500


class Repair(Struct, frozen=True):
    """A repair at the Unix time `at`."""

    at: float
    repaired: str
    lost: str = ""


class _Repairs(Struct, frozen=True):
    repairs: list[Repair]


def report_repair(directory: Path, repaired: str, lost: str = "") -> None:
    """Report one finished repair in the data directory of a node or a host.

    Args:
        repaired: What was damaged, and where it was restored from.
        lost: What is gone for good, if anything.
    """
    _log.warning("%s: %s. %s", directory, repaired, f"Lost: {lost}" if lost else "Nothing was lost")
    file = directory / REPAIRS_NAME
    new = Repair(time.time(), repaired[:_TEXT_MAX_CHARS], lost[:_TEXT_MAX_CHARS])
    try:
        with locked(directory):
            repairs = [*recorded_repairs(directory), new]
            if len(alike := [it for it in repairs if bool(it.lost) == bool(lost)]) > _KEPT_MAX:
                repairs.remove(alike[0])
            write_atomic(file, JSON.with_checksum(file, msgspec.json.encode(_Repairs(repairs))))
    except (OSError, SyncFailed, UnicodeEncodeError) as error:
        _log.warning("cannot record this repair for `dws doctor`: %s", error)


def recorded_repairs(directory: Path) -> list[Repair]:
    """Return the latest repairs, oldest first. A damaged record counts as empty. Raises OSError."""
    file = directory / REPAIRS_NAME
    body = JSON.verified(file, content_of(file) or b"")
    return msgspec.json.decode(body, type=_Repairs).repairs if body else []
