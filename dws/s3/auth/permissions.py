"""The rules for which buckets and objects an S3 request may read and write.

A grant covers an object or a listing if `/BUCKET/KEY` starts with the grant's prefix, including its trailing
slash. This is stricter than over HTTP, where `/shop/a` also names the folder `/shop/a/`: in S3, the key `a`
is another object than `a/`, and the listing prefix `a` also matches `a-b/`. Deploy grants are below `/_dws/`,
which is not a valid bucket, so they give no access.

An anonymous sender may read what a bucket's own settings publish. It is not enough that a folder is public by
default, because nobody has decided that.
"""

from typing import Final, Self

from msgspec import Struct

from dws.s3.wire.errors import S3Error
from dws.tenancy.config import ClusterConfig, is_public
from dws.tenancy.records import AccessKey, Bucket, Grant

_NO_GRANT: Final = Grant((), (), 0.0)


class Permissions(Struct, frozen=True):
    """What the sender of one S3 request may do.

    Attributes:
        config: The cluster's configuration when the request began.
        grant: The sender's prefixes. None on a cluster without keys, where all public buckets are open.
        named_key: The sender's access key, unless it is a stateless one or the cluster has no keys.
        author: The sender's name in the audit log.
    """

    config: ClusterConfig
    grant: Grant | None = None
    named_key: AccessKey | None = None
    author: str = "S3 client"
    is_anonymous: bool = False

    @classmethod
    def anonymous(cls, config: ClusterConfig) -> Self:
        return cls(config, _NO_GRANT, is_anonymous=True)

    @property
    def is_admin(self) -> bool:
        """True for an admin key, and on a cluster without keys. A stateless key is never an admin key."""
        return self.grant is None or (self.named_key is not None and self.named_key.admin)

    def check_admin(self, action: str) -> None:
        if not self.is_admin:
            raise S3Error("AccessDenied", f"only an admin access key may {action}")

    def settings_of(self, bucket: str) -> Bucket:
        """Return a bucket's settings, or empty ones if it has none."""
        return self.config.bucket(bucket) or Bucket(bucket)

    def is_published(self, bucket: str, key: str = "") -> bool:
        """Return True if the bucket's settings let anonymous senders read the keys that start with `key`."""
        return self.settings_of(bucket).publishes(key) and not self.config.is_kept_private(f"/{bucket}/{key}")

    def allows_part_of(self, bucket: str, *, writes: bool = False) -> bool:
        """Return True if the sender may use at least some object keys of the bucket."""
        if self.is_anonymous:
            prefixes = ("", *self.settings_of(bucket).public_prefixes)
            return not writes and any(self.is_published(bucket, prefix) for prefix in prefixes)
        if self.grant is None:
            return is_public(self.config.buckets, bucket)
        folder = f"/{bucket}/"
        return any(folder.startswith(it) or it.startswith(folder) for it in _prefixes(self.grant, writes))

    def check_part_of(self, bucket: str, *, writes: bool = False) -> None:
        """Raise S3Error unless the sender may use at least some object keys of the bucket."""
        if self.allows_part_of(bucket, writes=writes):
            return
        if self.is_anonymous:
            raise not_signed()
        if self.grant is None:
            raise S3Error(
                "AccessDenied",
                f"the bucket {bucket!r} is private, and a cluster without authentication keys cannot verify"
                " access keys. Start the cluster with --keys, or run `dws bucket set` with --public",
            )
        raise S3Error("AccessDenied", f"the access key may not {_verb(writes)} the bucket {bucket!r}")

    def check(self, bucket: str, key: str = "", *, writes: bool = False) -> None:
        """Raise S3Error unless the sender may use every object key that starts with `key`."""
        if self.is_anonymous:
            if writes or not self.is_published(bucket, key):
                raise not_signed()
        elif self.grant is None:
            self.check_part_of(bucket)
        elif not f"/{bucket}/{key}".startswith(prefixes := _prefixes(self.grant, writes)):
            self.check_part_of(bucket, writes=writes)
            folder = f"/{bucket}/"
            own = ", ".join(repr(it.removeprefix(folder)) for it in prefixes if it.startswith(folder))
            wanted = f"{key[:80]!r} in" if key else "all of"
            raise S3Error(
                "AccessDenied",
                f"the access key may not {_verb(writes)} {wanted} the bucket {bucket!r}: its grants cover"
                f" only the object keys and listing prefixes that start with {own}",
            )


def not_signed() -> S3Error:
    return S3Error(
        "AccessDenied",
        "the request is not signed. A listing or a write always needs a signature, and so does a read unless"
        " the object was made public with `dws bucket set --public` or a bucket policy. Create an access key"
        " with `dws access-key create`; a cluster without authentication keys accepts any access key",
    )


def _prefixes(grant: Grant, writes: bool) -> tuple[str, ...]:
    return grant.write if writes else grant.write + grant.read


def _verb(writes: bool) -> str:
    return "write to" if writes else "read"
