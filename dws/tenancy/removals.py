"""The records of revoked keys, removed domains and removed certificates, which keep older copies out.

The cluster forgets the oldest of them once there are too many. Whatever has the oldest remaining one, such as
a backup, is newer than all the forgotten removals.
"""

from collections.abc import Iterable
from typing import Final

from dws.protocol.messages import Record
from dws.tenancy.records import protects_pages, setting_of
from dws.tenancy.records.registry import removal_time

REMOVALS_KEPT: Final = 10_000


def may_predate_forgotten(saved: Iterable[Record], current: Iterable[Record]) -> bool:
    """Return True if a `saved` record that the cluster lacks may have been removed and then forgotten."""
    removals = _removals(current)
    # The number can fall below the limit again, when names are reused.
    return len(removals) >= REMOVALS_KEPT // 2 and min(removals) not in _removals(saved)


def _removals(records: Iterable[Record]) -> set[tuple[float, str]]:
    settings = ((setting_of(record), record.name) for record in records)
    return {(at, name) for it, name in settings if (at := removal_time(it)) and not protects_pages(name)}
