"""What a bucket's policy or ACL opens to everyone."""

from collections.abc import Iterable, Sequence
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from dws.tenancy.records import Bucket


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
        return replace(bucket, listable_prefixes=self.listable, policy=policy)

    def __str__(self) -> str:
        """Return the detail of the audit entry that records this access."""
        parts = {"public": self.resources, "listable": [f"{prefix}*" for prefix in self.listable]}
        texts = (f"{label}: {', '.join(keys)}" for label, keys in parts.items() if keys)
        return "; ".join(texts) or "no public access"
