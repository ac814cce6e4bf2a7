"""The stateless S3 access keys of `dws token --s3`, which need no storage on the server.

An access key encodes its buckets, its expiry time and the id of a cluster secret. The matching S3 secret key
is the HMAC of the access key under that secret, so an altered access key cannot be used to sign. Both keys
are alphanumeric and need no escaping in URLs or configuration files.
"""

import hmac
import struct
from base64 import b32decode, b32encode
from functools import lru_cache
from typing import Final

from dws.auth.keys import Secret
from dws.errors import ConfigError
from dws.tenancy.records import ROOT, Grant
from dws.tenancy.validation import is_bucket
from dws.web.s3.wire.errors import S3Error

#: A wildcard for all buckets. It is not a valid bucket name.
_EVERY_BUCKET: Final = "."
#: The same limit as at AWS, so that clients accept the key.
_KEY_MAX_CHARS: Final = 128
_SECRET_CHARS: Final = 40
_KEY_PREFIX: Final = "DWS"
#: The first bytes of the secret's id, and the expiry time. Lines of writable and readable buckets follow.
_HEADER: Final = struct.Struct(">4sI")
#: Precedes the time of issue, in hexadecimal milliseconds. No bucket can have this name.
_ISSUED: Final = "/\0"


def _encoded(prefixes: tuple[str, ...]) -> str:
    """Join the buckets of `/bucket/` prefixes, or of `/` for all buckets, into a line. Raises ConfigError."""
    buckets = [prefix.strip("/") for prefix in prefixes]
    for bucket in buckets:
        if "/" in bucket:
            raise ConfigError(
                f"these S3 access keys apply to whole buckets: use /{bucket.partition('/')[0]}/, or create a"
                " key for the prefix with `dws access-key create`"
            )
        if bucket and not is_bucket(bucket):
            raise ConfigError(f"invalid bucket name {bucket!r}")
    return "/".join(bucket or _EVERY_BUCKET for bucket in buckets)


def _decoded(line: str) -> tuple[str, ...]:
    return tuple(ROOT if bucket == _EVERY_BUCKET else f"/{bucket}/" for bucket in line.split("/") if bucket)


def issue(grant: Grant, secret: Secret) -> tuple[str, str]:
    """Return an S3 access key and its secret key. Raises ConfigError unless the grant is for whole buckets
    whose names fit in the key."""
    buckets = f"{_encoded(grant.write)}\n{_encoded(grant.read)}"
    payload = _HEADER.pack(bytes.fromhex(secret.key_id()), int(grant.until)) + buckets.encode()
    access_key = _key_of(payload + f"{_ISSUED}{int(grant.issued_at * 1000):x}".encode())
    if len(access_key) > _KEY_MAX_CHARS:
        # Without its time of issue, the key is valid only for buckets whose names were never reused.
        access_key = _key_of(payload)
    if len(access_key) > _KEY_MAX_CHARS:
        raise ConfigError(
            f"the access key for these buckets would have {len(access_key)} characters (limit:"
            f" {_KEY_MAX_CHARS}): create several keys, or use / for all buckets"
        )
    return access_key, _secret_key(access_key, secret)


def _key_of(payload: bytes) -> str:
    return _KEY_PREFIX + b32encode(payload).decode().rstrip("=")


def check(access_key: str, secrets: tuple[Secret, ...], now: float) -> tuple[Grant, str]:
    """Return the grant and secret key for an access key, or raise S3Error if it is invalid or expired. The
    grant is only a claim until the caller has verified a signature with the secret key."""
    grant, secret_key = _read(access_key, secrets)
    if now >= grant.until:
        raise invalid_key("has expired")
    return grant, secret_key


@lru_cache(1024)
def _read(access_key: str, secrets: tuple[Secret, ...]) -> tuple[Grant, str]:
    encoded = access_key.removeprefix(_KEY_PREFIX)
    if encoded == access_key or len(access_key) > _KEY_MAX_CHARS:
        raise invalid_key("is not known to this cluster")
    try:
        payload = b32decode(encoded + "=" * (-len(encoded) % 8))
        key_id, until = _HEADER.unpack_from(payload)
        buckets, _, issued_ms = payload[_HEADER.size :].decode().partition(_ISSUED)
        write, read = map(_decoded, buckets.split("\n"))
        issued_at = int(issued_ms or "0", 16) / 1000
    except (ValueError, struct.error):
        raise invalid_key("is truncated or mistyped") from None
    for secret in secrets:
        if secret.key_id().startswith(key_id.hex()):
            return Grant(write, read, until, issued_at), _secret_key(access_key, secret)
    raise invalid_key("belongs to another cluster, or the cluster keys that issued it are no longer valid")


def _secret_key(access_key: str, secret: Secret) -> str:
    return hmac.digest(secret.for_s3(), access_key.encode(), "sha256").hex()[:_SECRET_CHARS]


def invalid_key(why: str) -> S3Error:
    """Return the error for a named or stateless access key that cannot be used."""
    reason = f"the access key {why}"
    return S3Error("InvalidAccessKeyId", f"{reason}. Create one with `dws access-key create`", reason=reason)
