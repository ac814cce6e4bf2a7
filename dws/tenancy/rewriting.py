"""The rule for changing a configuration record: a writer that is older than the record is refused.

A new field needs no code here. "Older writers" in docs/design/tenancy.md gives the reasons for the details.
"""

from typing import Final

import msgspec
from msgspec import Struct

from dws import __version__
from dws.primitives.unknown_fields import WRITER, has_unknown_fields, old_writer_refusal
from dws.primitives.versions import is_later_release
from dws.protocol.names import CONFIG_PREFIX
from dws.tenancy.records import Bucket
from dws.tenancy.records.backups import REQUEST_PAGE
from dws.tenancy.records.kind import REQUIRED, Extra
from dws.tenancy.records.registry import record_kind

#: A balancer of 0.8.0 refuses a change of a record without this metadata.
_FOR_OLD_BALANCERS: Final = {"resets": "{}"}
#: It also refuses the end of a domain's rules without this.
DROPS_RULES: Final = {"drops-rules": "true"}
#: The metadata that outlasts a change: the mark of `dws apply`, and the fingerprint of an imported key.
_KEPT: Final = ("declared", "imported")
_KNOWN: Final = frozenset({WRITER, REQUIRED, *_FOR_OLD_BALANCERS, *DROPS_RULES, *_KEPT})


def rewritten(page: str, stored: Extra, written: Extra, record: Struct) -> Extra:
    """Return the metadata that replaces `stored`, given a record and its `written` form.

    Raises Refused if the stored record has settings of a later release.
    """
    kind = record_kind(page)
    # Each request for a backup is a new one. A removal ends all settings, except those of a bucket.
    if page == REQUEST_PAGE or (kind.removal_time(record) and not isinstance(record, Bucket)):
        stored = {}
    if is_later_release(writer := stored.get(WRITER, "")) and _would_lose(page, stored, record):
        raise old_writer_refusal(page.removeprefix(CONFIG_PREFIX), writer)
    kept = {entry: stored[entry] for entry in _KEPT if entry in stored}
    return {**kept, **written, **_FOR_OLD_BALANCERS, WRITER: __version__}


def _would_lose(page: str, stored: Extra, record: Struct) -> bool:
    """Return True if the stored metadata has something that applies, and that `record` has no place for."""
    kind = record_kind(page)
    try:
        document = msgspec.json.decode(stored.get(kind.entry, ""), type=dict[str, object])
    except msgspec.DecodeError:
        return False  # a damaged record must be replaceable
    if document.get(kind.removal_field) and not isinstance(record, Bucket):
        return False
    return bool(stored.keys() - _KNOWN - {kind.entry}) or has_unknown_fields(document, type(record))
