"""S3 access keys that need no storage on the server.

An access key encodes its buckets, its expiry time and the id of a cluster secret. The matching S3 secret key
is the HMAC of the access key under that secret, so an altered access key cannot be used to sign. Both keys
are alphanumeric and need no escaping in URLs or configuration files.
"""

import hmac
import struct
from base64 import b32decode, b32encode
from functools import lru_cache
from typing import Final

from msgspec import Struct

from dws.auth.keys import Secret
from dws.errors import ConfigError
from dws.s3.errors import S3Error
from dws.tenancy.validation import is_bucket

#: A wildcard for all buckets. It is not a valid bucket name.
EVERY_BUCKET: Final = "."
#: The same limit as at AWS, so that clients accept the key.
_KEY_MAX_CHARS: Final = 128
_SECRET_CHARS: Final = 40
_KEY_PREFIX: Final = "DWS"
#: The first bytes of the secret's id, and the expiry time. Lines of writable and readable buckets follow.
_HEADER: Final = struct.Struct(">4sI")


class Rights(Struct, frozen=True):
    """The buckets that an access key may use, and its expiry as a Unix time. Write access implies read."""

    write: tuple[str, ...]
    read: tuple[str, ...]
    until: float

    def may_write(self, bucket: str) -> bool:
        return bucket in self.write or EVERY_BUCKET in self.write

    def may_read(self, bucket: str) -> bool:
        return self.may_write(bucket) or bucket in self.read or EVERY_BUCKET in self.read


def buckets_of(prefixes: tuple[str, ...]) -> tuple[str, ...]:
    """Convert `/bucket/` prefixes, or `/` for all buckets, to bucket names. Raises ConfigError."""
    buckets = [prefix.strip("/") for prefix in prefixes]
    for bucket in buckets:
        if "/" in bucket:
            raise ConfigError(f"S3 access keys apply to whole buckets: use /{bucket.partition('/')[0]}/")
        if bucket and not is_bucket(bucket):
            raise ConfigError(f"invalid bucket name {bucket!r}")
    return tuple(bucket or EVERY_BUCKET for bucket in buckets)


def issue(rights: Rights, secret: Secret) -> tuple[str, str]:
    """Return an S3 access key and its secret key. Raises ConfigError if the bucket list is too long."""
    buckets = f"{'/'.join(rights.write)}\n{'/'.join(rights.read)}"
    payload = _HEADER.pack(bytes.fromhex(secret.key_id()), int(rights.until)) + buckets.encode()
    access_key = _KEY_PREFIX + b32encode(payload).decode().rstrip("=")
    if len(access_key) > _KEY_MAX_CHARS:
        raise ConfigError(
            f"the access key for these buckets would have {len(access_key)} characters (limit:"
            f" {_KEY_MAX_CHARS}): create several keys, or use / for all buckets"
        )
    return access_key, _secret_key(access_key, secret)


def check(access_key: str, secrets: tuple[Secret, ...], now: float) -> tuple[Rights, str]:
    """Return the rights and secret key for an access key, or raise S3Error if it is invalid or expired. The
    rights are only a claim until the caller has verified a signature with the secret key."""
    rights, secret_key = _read(access_key, secrets)
    if now >= rights.until:
        raise _invalid("has expired")
    return rights, secret_key


@lru_cache(1024)
def _read(access_key: str, secrets: tuple[Secret, ...]) -> tuple[Rights, str]:
    encoded = access_key.removeprefix(_KEY_PREFIX)
    if encoded == access_key or len(access_key) > _KEY_MAX_CHARS:
        raise _invalid("was not issued by dws")
    try:
        payload = b32decode(encoded + "=" * (-len(encoded) % 8))
        key_id, until = _HEADER.unpack_from(payload)
        lines = payload[_HEADER.size :].decode().split("\n")
        write, read = (tuple(filter(None, line.split("/"))) for line in lines)
    except (ValueError, struct.error):
        raise _invalid("is truncated or mistyped") from None
    for secret in secrets:
        if secret.key_id().startswith(key_id.hex()):
            return Rights(write, read, until), _secret_key(access_key, secret)
    raise _invalid("belongs to another cluster, or the cluster keys that issued it are no longer valid")


def _secret_key(access_key: str, secret: Secret) -> str:
    return hmac.digest(secret.for_s3(), access_key.encode(), "sha256").hex()[:_SECRET_CHARS]


def _invalid(why: str) -> S3Error:
    return S3Error(
        "InvalidAccessKeyId", f"the access key {why}; create one with `dws token --s3 /BUCKET/ --for 90d`"
    )
