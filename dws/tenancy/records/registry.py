"""Operations on a record of any kind. Each one looks up the kind's declaration.

The records of revoked keys, removed domains and removed certificates keep older copies out. The cluster
forgets the oldest of them once there are too many. Whatever has the oldest remaining one, such as a backup,
is newer than all the forgotten removals.
"""

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec
from msgspec import Struct

from dws.errors import BadRequest, Refused
from dws.protocol.messages import Record
from dws.protocol.names import CONFIG_PREFIX, page_key, record_hash
from dws.tenancy.records.kind import KINDS, KINDS_BY_TYPE, REQUIRED, AnyKind, Effect, Extra, RecordKind

#: A decoded record of any declared kind.
Setting: TypeAlias = Struct

#: A record of a newer release is backed up and restored with the defaults. It may affect visitors.
_UNKNOWN: Final = RecordKind[Struct](prefix=CONFIG_PREFIX, effect=Effect.PUBLISHES)
_NO_RECORD: Final = RecordKind[Struct](prefix="/", effect=Effect.NONE)

REMOVALS_KEPT: Final = 10_000


def record_kind(page: str) -> AnyKind:
    """Return the declaration for a page. Any page without one gets a kind that has only the defaults."""
    if not page.startswith(CONFIG_PREFIX):
        return _NO_RECORD
    return KINDS.get(page) or KINDS.get(page[: page.find("/", len(CONFIG_PREFIX)) + 1], _UNKNOWN)


def _kind_of(setting: Setting) -> AnyKind:
    for record_type in type(setting).__mro__:
        if record_type in KINDS_BY_TYPE:
            return KINDS_BY_TYPE[record_type]
    raise TypeError(f"{type(setting).__name__} is not a declared kind of record")


def page_of(setting: Setting) -> str:
    """Return the name of the page that stores a record."""
    return _kind_of(setting).page_of(setting)


def extra_of(setting: Setting) -> dict[str, str]:
    """Return the user metadata of the page that stores a record."""
    return _kind_of(setting).extra_of(setting)


def view_of(setting: Setting) -> dict[str, object]:
    """Return a record without its secrets, as the command line and the console show it in JSON."""
    return _kind_of(setting).view(setting)


def setting_of(record: Record) -> Setting | None:
    """Decode a page below CONFIG_PREFIX, or return None if it is unreadable or of an unknown kind."""
    return record_kind(record.name).read(record)


def unstored_page(name: str, packed_extra: bytes) -> Record:
    """Return a stand-in for a page that is yet to be written, so that its metadata can be decoded."""
    return Record(name, 0, b"", 0, b"", b"", "", 0.0, 0, packed_extra=packed_extra)


def check_readable(page: str, setting: Setting) -> None:
    """Raise BadRequest if readers would reject a record. Only decoding checks the types of its fields."""
    try:
        msgspec.json.decode(msgspec.json.encode(setting), type=type(setting))
    except msgspec.ValidationError as error:
        raise BadRequest(f"invalid value for {page.removeprefix(CONFIG_PREFIX):.300}: {error}") from None


def removal_time(setting: Setting | None) -> float:
    """Return the Unix time at which a record was revoked or removed, or 0."""
    return 0.0 if setting is None else _kind_of(setting).removal_time(setting)


def covered_prefixes(setting: Setting | None) -> list[str]:
    """Return the prefixes that a record applies to. A removed record has none."""
    if setting is None or removal_time(setting):
        return []
    return list(_kind_of(setting).covers(setting))


def required_prefixes(extra: Extra) -> tuple[str, ...]:
    """Return the prefixes that a node must not serve if it cannot read the record with this metadata."""
    try:
        return msgspec.json.decode(extra.get(REQUIRED, "[]"), type=tuple[str, ...])
    except msgspec.DecodeError:
        return ("/",)


def protects_pages(page: str) -> bool:
    """Return True if the loss of this record could publish pages. Such a record is never forgotten."""
    return record_kind(page).effect is Effect.PROTECTS


def check_bucket_unused(bucket: str, settings: Iterable[Setting], withheld: Iterable[str]) -> None:
    """Raise Refused if one of these records would outlast a bucket, and apply to the next one of its name.

    `withheld` has the prefixes of the required records that this release cannot read.
    """

    def is_inside(prefix: str) -> bool:
        return f"{prefix}/".startswith(f"/{bucket}/")

    if any(map(is_inside, withheld)):
        raise Refused(f"the bucket {bucket!r} has a setting that this version cannot read; run `dws doctor`")
    for setting in settings:
        kind = _kind_of(setting)
        if kind.ends_with_bucket or not any(map(is_inside, covered_prefixes(setting))):
            continue
        if kind.removal_refusal is None:
            raise Refused(
                f"the bucket {bucket!r} still has the {kind.description(setting)}; remove that first"
            )
        if reason := kind.removal_refusal(setting, bucket):
            raise Refused(reason)


def checksum_of(page: str, version: int) -> int:
    """Return one page's share of the configuration's checksum, which is the XOR of all shares."""
    return record_hash(page_key(page), version)


def may_predate_forgotten(saved: Iterable[Record], current: Iterable[Record]) -> bool:
    """Return True if a `saved` record that the cluster lacks may have been removed and then forgotten."""
    removals = _removals(current)
    # The number can fall below the limit again, when names are reused.
    return len(removals) >= REMOVALS_KEPT // 2 and min(removals) not in _removals(saved)


def _removals(records: Iterable[Record]) -> set[tuple[float, str]]:
    settings = ((setting_of(record), record.name) for record in records)
    return {(at, name) for it, name in settings if (at := removal_time(it)) and not protects_pages(name)}
