"""The fields that clients and gateways before 0.6.0 know. These tables describe the past, and never grow.

A writer knows every field that it writes, so a table is needed only where old versions turn a setting off by
omitting it: in buckets and certificates.
"""

from typing import Any, Final

from dws.primitives.unknown_fields import Fields
from dws.tenancy.records import CERTIFICATES, bucket_named_by


def _shape(names: str = "", **nested: object) -> Fields:
    """Describe an object. Among `nested`, a list holds the shape of all items, and a tuple that of each."""
    return dict.fromkeys(names.split()) | nested


_RULE: Final = _shape(
    "id prefix is_enabled expire_s expire_at noncurrent_s expire_markers abort_s tags larger_than_bytes"
    " smaller_than_bytes keep_noncurrent v1"
)
_BUCKET_0_2: Final = _shape(
    "name public quota_bytes created_at removed_at history_s history_since versioning is_site public_prefixes"
    " policy tags",
    # `years` and a rule's `v1` are newer, but they only say how an S3 client spelled another field.
    object_lock=_shape("mode retain_s years"),
    lifecycle=[_RULE],
    cors=[_shape("origins methods headers exposed max_age_s id")],
)
_BUCKET_0_3: Final = _BUCKET_0_2 | _shape("creator", lock_limits=_shape("allows_compliance retention_max_s"))
_BUCKET_0_4: Final = _BUCKET_0_3 | _shape(lineage=((None, None), (None, None), None))
BUCKET_0_5: Final = _BUCKET_0_4 | _shape("listable_prefixes")
_CERTIFICATE: Final = _shape(
    "host not_before not_after issuer sealed_for directory for_domain lacks_chain renewal_requested_at"
    " removed_at renewal_suggested_at other_directory"
)


def seen_by_old_writer(page: str, stored: Fields, written: Fields, *, knows_selective_rules: bool) -> Fields:
    """Return the part of a record that is known to the oldest version that could have sent `written`."""
    shape = _CERTIFICATE if page.startswith(CERTIFICATES) else {}
    if bucket_named_by(page) is not None:
        older = () if knows_selective_rules else (_BUCKET_0_2, _BUCKET_0_3, _BUCKET_0_4)
        shape = next((it for it in older if written.keys() <= it.keys()), BUCKET_0_5)
    return dict(_part(stored, shape))


def _part(value: Any, shape: object) -> Any:
    match value, shape:
        case dict(), dict() as fields:
            return {name: _part(item, fields[name]) for name, item in value.items() if name in fields}
        case list(), list([item_shape]):
            return [_part(item, item_shape) for item in value]
        case list(), tuple() as item_shapes:
            return list(map(_part, value, item_shapes))
    return value
