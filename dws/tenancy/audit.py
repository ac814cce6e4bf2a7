"""The audit log, which records who changed a bucket, access key, domain or release.

An entry is an empty page that is committed in the same batch as the change. Its name starts with the time, so
that a listing returns entries in order, and its user metadata holds the rest.
"""

import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Final

from msgspec import Struct

from dws.errors import BadName, OverBound
from dws.protocol.extras import pack_extra
from dws.protocol.messages import Record
from dws.protocol.names import AUDIT_PREFIX, CONFIG_PREFIX, KEYS_PREFIX

PURGE_ACTION: Final = "history purge"
BUCKET_REMOVAL_ACTION: Final = "bucket rm"
#: Three fields of this length fit in a page's user metadata, even at four bytes per character.
FIELD_MAX_CHARS: Final = 320
#: How far the time of a change's entry may be from the gateway's. S3 allows as much for a signature.
CLOCK_SKEW_MAX_S: Final = 900
#: The metadata entry that names the configuration pages in an entry's batch, one per line.
_RECORDS: Final = "records"
#: The last line of that entry if the other pages did not fit.
MORE_RECORDS: Final = f"{CONFIG_PREFIX}..."


class AuditEntry(Struct, frozen=True):
    """One change: at the Unix time `at`, `by` did `action`, such as "bucket create", to `target`."""

    at: float
    by: str
    action: str
    target: str
    detail: str = ""

    def page(self, unique: str) -> str:
        """Return a page name for this entry. `unique` distinguishes entries of the same microsecond."""
        return f"{first_page_at(self.at)}-{unique}"

    @property
    def extra(self) -> dict[str, str]:
        fields = {"by": self.by, "action": self.action, "target": self.target, "detail": self.detail}
        return {name: text[:FIELD_MAX_CHARS] for name, text in fields.items()}


def first_page_at(at: float) -> str:
    """Return a name that sorts just before the entries from the Unix time `at` on."""
    return f"{AUDIT_PREFIX}{int(max(at, 0.0) * 1e6):017d}"


def time_of(page: str) -> float:
    """Return the Unix time in the name of an entry's page. Raises BadName."""
    if not (found := re.match(f"{AUDIT_PREFIX}([0-9]{{17}})-", page)):
        raise BadName(f"file name {page[:80]!r}: the name of an audit entry must start with its time")
    return int(found[1]) / 1e6


def attributed(extra: Mapping[str, str], author: str) -> dict[str, str]:
    """Return an entry's metadata with a verified author. A restored entry keeps its own as a remark."""
    claimed = extra.get("by", "")
    by = author if claimed in ("", author) else f"{author} (unverified: {claimed})"
    return {**extra, "by": by[:FIELD_MAX_CHARS]}


def with_records(extra: Mapping[str, str], pages: Iterable[str]) -> dict[str, str]:
    """Return an entry's metadata with the configuration pages among `pages`. Raises OverBound.

    The action and the target of an entry are only its writer's claims, but a gateway can verify this list.
    """
    if not (records := [it for it in pages if it.startswith(CONFIG_PREFIX)]):
        return dict(extra)
    records.sort(key=lambda it: (not it.startswith(KEYS_PREFIX), it))
    count = len(records)
    while True:
        listed = records[:count] + [MORE_RECORDS] * (count < len(records))
        result = {**extra, _RECORDS: "\n".join(it.removeprefix(CONFIG_PREFIX) for it in listed)}
        try:
            pack_extra(result)
        except OverBound:
            if not count:
                raise
            count //= 2
        else:
            return result


def records_of(entry: Record) -> list[str]:
    """Return the configuration pages that were written with an entry. Entries before 0.7.0 name none."""
    return [CONFIG_PREFIX + it for it in entry.extra.get(_RECORDS, "").split("\n") if it]


def entry_of(record: Record) -> AuditEntry:
    fields = record.extra
    return AuditEntry(
        record.modified, *(fields.get(name, "") for name in ("by", "action", "target", "detail"))
    )


def time_text(at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M:%S} UTC"
