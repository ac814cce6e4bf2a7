"""The JSON views of configuration records, which the command line and the console share.

A view depends only on its record, and never contains a secret, even an encrypted or hashed one. Scripts read
the keys of a view, so a released key keeps its name and its meaning.
"""

from collections.abc import Mapping

from msgspec import Struct, to_builtins
from msgspec.structs import asdict

from dws.tenancy.records import AccessKey, Bucket, Domain, HostCertificate, LockLimits, LockSettings


def default_view(record: Struct) -> dict[str, object]:
    """Return a record's fields, except `removed_at` and every field that contains bytes.

    A read key can list all records, so a record stores a secret only encrypted or hashed, and thus as bytes.
    """
    fields = to_builtins(asdict(record), builtin_types=(bytes,))
    return {name: value for name, value in fields.items() if name != "removed_at" and not _has_bytes(value)}


def _has_bytes(value: object) -> bool:
    if isinstance(value, dict):
        value = list(value.items())
    return any(map(_has_bytes, value)) if isinstance(value, list | tuple) else isinstance(value, bytes)


def bucket_view(bucket: Bucket) -> dict[str, object]:
    """Return a bucket's settings, except its visibility, quota and history, which may be inherited."""
    return {
        "name": bucket.name,
        "created_at": bucket.created_at,
        "site": bool(bucket.is_site),
        "public_prefixes": list(bucket.public_prefixes),
        "public_patterns": list(bucket.public_patterns),
        "listable_prefixes": list(bucket.listable_prefixes),
        "tags": dict(bucket.tags),
        "versioning": bucket.versioning or None,
        "object_lock": bucket.object_lock and _lock_view(bucket.object_lock),
        "allows_compliance": bucket.allows_compliance,
        "retention_max_s": (bucket.lock_limits or LockLimits()).retention_max_s or None,
        "lifecycle": list(map(asdict, bucket.lifecycle)),
    }


def _lock_view(lock: LockSettings) -> dict[str, object]:
    years = {"years": lock.calendar_years} if lock.calendar_years else {}
    return {"mode": lock.mode, "retain_s": lock.retain_s, **years}


def key_view(key: AccessKey) -> dict[str, object]:
    return key.document


def domain_view(domain: Domain) -> dict[str, object]:
    return {
        "host": domain.host,
        "prefix": domain.prefix or None,
        "redirect_to": domain.redirect_to or None,
        "previews": domain.is_for_previews,
        "hsts_s": domain.hsts_s,
        "created_at": domain.created_at,
    }


def certificate_view(certificate: HostCertificate | None) -> dict[str, object]:
    """Return a certificate's expiry and origin. Without a certificate, every value is None."""
    return {
        "expires_at": certificate and certificate.not_after,
        "issuer": certificate and certificate.issuer,
        "automatic": certificate and bool(certificate.directory),
    }


def selected(view: Mapping[str, object], *keys: str) -> dict[str, object]:
    """Return the part of a view that has these keys."""
    return {key: view[key] for key in keys}
