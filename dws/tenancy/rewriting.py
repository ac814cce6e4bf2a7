"""The rule for changing a configuration record: a writer never erases what it does not know.

Clients apply the rule, and the balancer refuses a change that lacks their mark. A new field needs no code
here. "Older writers" in docs/design/tenancy.md gives the reasons for the details.
"""

from collections.abc import Mapping
from typing import Final, TypeVar

import msgspec
from msgspec import Struct

from dws.primitives.unknown_fields import Fields, merged, merged_fields, old_writer_refusal, seen_by
from dws.tenancy.records import (
    DOCUMENT,
    SELECTIVE,
    Bucket,
    bucket_in,
    bucket_named_by,
    extra_of,
    page_of,
)
from dws.tenancy.records.backups import REQUEST_PAGE
from dws.tenancy.records.opaque import BACKUP_DEFAULTS
from dws.tenancy.records.registry import record_kind

Extra = Mapping[str, str]
_Resets = dict[str, set[str]]
_Parsed = TypeVar("_Parsed")

#: The metadata entry by which a writer shows that it has applied the rule. In a bucket, it also tells older
#: writers which other fields end with a change of the visibility, and which with the removal.
_RESETS: Final = "resets"
_VISIBILITY: Final = "visibility"
_REMOVAL: Final = "removal"
#: The fields of a bucket that every supported release knows, so that the entry need not name them.
_KNOWN_TO_ALL: Final = frozenset({
    "name", "public", "quota_bytes", "created_at", "removed_at", "history_s", "history_since", "versioning",
    "is_site", "public_prefixes", "policy", "tags", "object_lock", "lifecycle", "cors", "creator",
    "lock_limits", "lineage", "listable_prefixes",
})  # fmt: skip
#: Other metadata entries are treated as fields of the document, with this prefix.
_ENTRY: Final = "@"


def rewritten(page: str, stored: Extra, written: Extra, record: Struct) -> Extra:
    """Return the metadata that replaces `stored`, given a record and its `written` form. Raises Refused."""
    rewrite = _Rewrite(page, stored, written, record)
    return rewrite.extra(rewrite.result())


def restored(saved: Extra, bucket: Bucket) -> Extra:
    """Return the metadata of a bucket with the unknown fields of its backup, except those that publish."""
    rewrite = _Rewrite(page_of(bucket), saved, extra_of(bucket), bucket)
    return rewrite.extra(rewrite.without(rewrite.resets[_VISIBILITY]))


def rebuilt(stored: Extra, bucket: Bucket) -> Extra:
    """Return the metadata of a bucket that a rebuild has adjusted, with all unknown fields."""
    rewrite = _Rewrite(page_of(bucket), stored, extra_of(bucket), bucket)
    return rewrite.extra(merged_fields(rewrite.stored, rewrite.seen, rewrite.written, by_position=True))


def skips_rule(page: str, written: Extra) -> bool:
    """Return True if this metadata has a record's document, but its writer has not applied the rule."""
    return _RESETS not in written and record_kind(page).entry in written


class _Rewrite:
    """The stored, seen and written fields of one change."""

    def __init__(self, page: str, stored: Extra, written: Extra, record: Struct) -> None:
        self._page, self._extra = page, written
        self.stored, self.written = _fields(stored), _fields(written)
        try:
            self.seen = seen_by(type(record), self.stored)
        except msgspec.ValidationError:
            self.seen = self.stored  # a damaged record must be replaceable
        # msgspec omits a default of 0.0 only if it is the very same object, so a zero may come and go.
        zeros = {name: 0.0 for name, value in (self.seen | self.written).items() if isinstance(value, float)}
        self._changed = _differences(zeros | self.seen, zeros | self.written)
        self._bucket: Bucket | None = None
        self.resets: _Resets = {_VISIBILITY: set(), _REMOVAL: set()}
        self.resets |= _parsed(stored.get(_RESETS), _Resets) or {}
        if (name := bucket_named_by(page)) is not None:
            self._bucket = record if isinstance(record, Bucket) else bucket_in(name, written)
            self._note_resets(bucket_in(name, stored))
            self._note_resets(self._bucket)

    def _note_resets(self, bucket: Bucket) -> None:
        fields = _fields(extra_of(bucket))
        results = {_VISIBILITY: bucket.with_visibility(None), _REMOVAL: bucket.without_s3_settings()}
        for event, after in results.items():
            self.resets[event] |= _differences(fields, _fields(extra_of(after)))

    def result(self) -> Fields:
        """Return the written fields with the unknown ones that outlast this change. Raises Refused."""
        if not self.written or self._page == REQUEST_PAGE:  # each request for a backup is a new one
            return self.written
        if self._bucket is not None:
            return self.without(self._ended_fields(self._bucket))
        if any(it.get(record_kind(self._page).removal_field) for it in (self.stored, self.written)):
            return self.written
        return dict(merged(self.stored, self.seen, self.written))

    def _ended_fields(self, bucket: Bucket) -> set[str]:
        """Return the fields that a writer who knows them all would reset with this change of a bucket."""
        visibility = self.resets[_VISIBILITY]
        if bucket.removed_at:
            return visibility | self.resets[_REMOVAL]
        looks_private = bucket == bucket.with_visibility(False)
        if self._changed & visibility or (looks_private and not self._changed):
            return visibility
        if looks_private and (unseen := visibility & (self.stored.keys() - self.seen.keys())):
            # The writer may or may not have been asked to make the bucket private as well.
            raise old_writer_refusal(f"public access to the bucket {bucket.name!r} ({min(unseen):.200})")
        return set()

    def without(self, ended: set[str]) -> Fields:
        """Return the written fields with all unknown ones that are not in `ended`."""
        lasting = {name: value for name, value in self.stored.items() if name not in ended}
        return merged_fields(lasting, self.seen, self.written)

    def extra(self, fields: Fields) -> Extra:
        """Encode fields in the layout of the written metadata."""
        entries = {name[1:]: value for name, value in fields.items() if name.startswith(_ENTRY)}
        document = {name: value for name, value in fields.items() if not name.startswith(_ENTRY)}
        newer = fields.keys() - _KNOWN_TO_ALL
        resets = {event: sorted(names & newer) for event, names in self.resets.items() if names & newer}
        documents = {_document_entry(self._extra): document, _RESETS: resets}
        if positions := _selective_rules(self._extra):
            rules, count = document["lifecycle"], len(positions)
            document["lifecycle"] = rules[:-count]
            documents[SELECTIVE] = dict(zip(positions, rules[-count:], strict=True))
        encoded = {entry: msgspec.json.encode(value).decode() for entry, value in documents.items()}
        return {**self._extra, **entries, **encoded}


def _fields(extra: Extra) -> Fields:
    """Return a record's metadata as one object, which is empty if the record has no readable document.

    All lifecycle rules form one list, because a change can make a rule selective.
    """
    entry = _document_entry(extra)
    if not (fields := _parsed(extra.get(entry), Fields)) or any(it.startswith(_ENTRY) for it in fields):
        return {}
    fields |= {_ENTRY + name: text for name, text in extra.items() if name not in (entry, _RESETS, SELECTIVE)}
    if rules := _selective_rules(extra):
        plain = fields.get("lifecycle")
        fields["lifecycle"] = [*(plain if isinstance(plain, list) else ()), *rules.values()]
    return fields


def _document_entry(extra: Extra) -> str:
    return DOCUMENT if DOCUMENT in extra else BACKUP_DEFAULTS.entry


def _selective_rules(extra: Extra) -> Fields | None:
    return _parsed(extra.get(SELECTIVE), Fields)


def _parsed(text: str | None, kind: type[_Parsed]) -> _Parsed | None:
    try:
        return msgspec.json.decode(text or "", type=kind)
    except msgspec.DecodeError:
        return None


def _differences(first: Fields, second: Fields) -> set[str]:
    return (first.keys() ^ second.keys()) | {name for name in first if first[name] != second.get(name)}
