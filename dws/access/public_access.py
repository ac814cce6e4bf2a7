"""What a bucket's policy or ACL opens to everyone."""

import re
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, NamedTuple

from msgspec.structs import replace

from dws.tenancy.audit import FIELD_MAX_CHARS
from dws.tenancy.records import Bucket

#: A longer policy with patterns is not stored, so that the bucket's record has room for the patterns.
POLICY_MAX_CHARS: Final = 1024
#: In an audit entry, this stands for omitted text. No policy can contain it.
_OMITTED: Final = "?"
_SEPARATOR: Final = re.compile("[,;](?= )")


class PublicAccess(NamedTuple):
    """The key prefixes that anyone may read, and those that anyone may list. "" is the whole bucket.

    Attributes:
        patterns: The other keys that anyone may read, as in `Bucket.public_patterns`.
    """

    readable: tuple[str, ...] = ()
    listable: tuple[str, ...] = ()
    patterns: tuple[str, ...] = ()

    @classmethod
    def of(cls, resources: Iterable[str], listable: Iterable[str] = ()) -> "PublicAccess":
        """Return the access that opens keys such as `media/*`, `logo.png` and `*/pictures/*`."""
        prefixes, patterns = [], []
        for resource in resources:
            if resource.endswith("*") and "*" not in (prefix := resource.rstrip("*")):
                prefixes.append(prefix)
            else:
                patterns.append(resource)
        return cls(tuple(prefixes), tuple(listable), tuple(patterns))

    @classmethod
    def of_policy(cls, bucket: Bucket) -> "PublicAccess":
        """Return what is open in a bucket whatever its `public` setting says."""
        return cls(bucket.public_prefixes, bucket.listable_prefixes, bucket.public_patterns)

    @classmethod
    def of_audit_detail(cls, detail: str) -> "PublicAccess":
        """Return the readable keys that an audit entry, which starts with "public: ", names in full."""
        resources = detail.removeprefix("public: ").partition("; listable: ")[0].split(", ")
        return cls.of(it for it in resources if _OMITTED not in it)

    @classmethod
    def union(cls, parts: Sequence["PublicAccess"]) -> "PublicAccess":
        return cls(*(tuple(dict.fromkeys(chain(*field))) for field in zip(*parts, strict=True)))

    @property
    def resources(self) -> tuple[str, ...]:
        """All readable keys, in the form that `of` takes."""
        return (*(f"{prefix}*" for prefix in self.readable), *self.patterns)

    def applied_to(self, bucket: Bucket, policy: str, rest: bool | None = False) -> Bucket:
        """Return a bucket's settings with exactly this access. `rest` is the visibility of all other keys."""
        if "" in self.readable:
            bucket = bucket.with_visibility(True)
        else:
            bucket = replace(
                bucket, public=rest, public_prefixes=self.readable, public_patterns=self.patterns
            )
        if bucket.public_patterns and len(policy) > POLICY_MAX_CHARS:
            policy = ""
        return replace(bucket, listable_prefixes=self.listable, policy=policy, has_suspended_acl=False)

    def __str__(self) -> str:
        """Return the detail of the audit entry that records this access."""
        parts = {"public": self.resources, "listable": [f"{prefix}*" for prefix in self.listable]}
        # An undo parses this text, and must not take a fragment of a key for a pattern that opens more.
        lists = {
            label: ", ".join(_SEPARATOR.sub(_OMITTED, it) for it in keys) for label, keys in parts.items()
        }
        text = "; ".join(f"{label}: {keys}" for label, keys in lists.items() if keys) or "no public access"
        return text if len(text) <= FIELD_MAX_CHARS else text[: FIELD_MAX_CHARS - 1] + _OMITTED
