"""The paths in which two releases differ, and their summary for people."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from posixpath import splitext
from typing import Final, Self

from msgspec import Struct
from msgspec.structs import asdict

from dws.protocol.releases import File
from dws.protocol.urls import uncompressed
from dws.sdk.inputs.content_types import content_type
from dws.sdk.inputs.file_scan import names_text

_WEB_TYPES: Final = ("text/html", "text/css", "text/javascript", "image/", "font/")


class Changes(Struct, frozen=True):
    """The paths that a release adds to a site, gives other content, and removes. Each list is sorted."""

    added: list[str]
    changed: list[str]
    removed: list[str]

    @classmethod
    def between(cls, old: Mapping[str, File], new: Mapping[str, File]) -> Self:
        changed = (path for path, file in new.items() if old.get(path, file) != file)
        return cls(sorted(new.keys() - old.keys()), sorted(changed), sorted(old.keys() - new.keys()))

    def summary(self) -> list[str]:
        """Return a line with the first few paths for each kind of change."""
        return [f"{kind}: {names_text(unusual_first(it))}" for kind, it in asdict(self).items() if it]


def unusual_first(paths: Iterable[str]) -> list[str]:
    """Sort paths so that a shortened list shows a stray file, such as a dump, before pages and assets."""
    by_suffix = defaultdict[str, list[str]](list)
    for path in sorted(paths):
        by_suffix[splitext(uncompressed(path))[1]].append(path)

    def rank(same: list[str]) -> tuple[bool, int]:
        return content_type(uncompressed(same[0])).startswith(_WEB_TYPES), len(same)

    return [path for same in sorted(by_suffix.values(), key=rank) for path in same]
