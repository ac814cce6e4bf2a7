"""A bucket's public access block, and its effect on the bucket's policy and ACL.

The fields of a bucket always say what is public now, so no reader needs to know about blocks. What a block
overrides is kept in `Bucket.policy` and `Bucket.has_suspended_acl`, and applies again when the block ends.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from dws.access.public_access import POLICY_MAX_CHARS, PublicAccess
from dws.tenancy.records import Bucket
from dws.tenancy.records.buckets import BLOCK_SETTINGS, IGNORE_ACLS, RESTRICT
from dws.web.s3.wire.policy_documents import parse_policy, policy_for
from dws.web.s3.wire.xml import children, choice, parse_document

DOCUMENT: Final = "PublicAccessBlockConfiguration"
#: The API reference writes these values in capitals, and the SDKs do not.
_SWITCH: Final = {"true": True, "false": False, "TRUE": True, "FALSE": False}


def parse_block(body: bytes) -> tuple[str, ...]:
    """Return the settings that a document turns on. Raises S3Error."""
    found = children(parse_document(body, DOCUMENT), *BLOCK_SETTINGS)
    return tuple(name for name in BLOCK_SETTINGS if name in found and choice(found[name], _SWITCH))


class Grants(NamedTuple):
    """What a bucket would open to everyone without a block.

    Attributes:
        access: What its policy, a command or a file opens. `policy` is the text, if there is one.
        has_acl: True if it has the ACL `public-read`, which lets anyone list it.
    """

    access: PublicAccess
    policy: str = ""
    has_acl: bool = False

    @classmethod
    def of(cls, bucket: Bucket) -> "Grants":
        if bucket.policy:
            access, _ = parse_policy(bucket.policy.encode(), bucket.name)
        else:
            readable = ("",) if bucket.public else bucket.public_prefixes
            listable = tuple(filter(None, bucket.listable_prefixes))
            access = PublicAccess(readable, listable, bucket.public_patterns)
        is_listed_by_acl = "" in bucket.listable_prefixes and "" not in access.listable
        return cls(access, bucket.policy, bucket.has_suspended_acl or is_listed_by_acl)

    def text(self, bucket: str) -> str:
        """Return a policy for `access`, or "" if there is no access or a new text would be too long."""
        generated = policy_for(self.access, bucket) if any(self.access) else ""
        return self.policy or (generated if len(generated) <= POLICY_MAX_CHARS else "")

    def applied_to(self, bucket: Bucket, rest: bool | None) -> Bucket:
        """Return a bucket with those grants that its block allows. `rest` is the visibility of other keys."""
        if bucket.blocks(RESTRICT):
            closed = bucket.with_visibility(False)
            return replace(closed, policy=self.text(bucket.name), has_suspended_acl=self.has_acl)
        is_suspended = self.has_acl and bucket.blocks(IGNORE_ACLS)
        by_acl = PublicAccess(listable=("",) if self.has_acl and not is_suspended else ())
        access = PublicAccess.union([self.access, by_acl])
        return replace(access.applied_to(bucket, self.policy, rest), has_suspended_acl=is_suspended)


def with_acl(bucket: Bucket) -> Bucket:
    """Return a bucket with the ACL `public-read`. Whatever is public stays so."""
    if (grants := Grants.of(bucket)).has_acl:
        return bucket
    # The text tells `with_block` that the ACL is not what makes the objects readable.
    return Grants(grants.access, grants.text(bucket.name), has_acl=True).applied_to(bucket, bucket.public)


def with_block(bucket: Bucket, block: tuple[str, ...] | None, rest: bool | None) -> Bucket:
    """Return a bucket with another block, or with none. `rest` is as for `Grants.applied_to`."""
    grants, blocked = Grants.of(bucket), replace(bucket, access_block=block)
    if blocked.blocks(IGNORE_ACLS) and grants.has_acl and bucket.public and not bucket.policy:
        # Up to 0.8.0, the ACL also opened the objects.
        return Grants(PublicAccess(), has_acl=True).applied_to(blocked, False)
    return grants.applied_to(blocked, rest)
