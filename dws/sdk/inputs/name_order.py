"""The order in which messages name the files that become public."""

from collections import defaultdict
from collections.abc import Iterable
from posixpath import splitext
from typing import Final

from dws.protocol.urls import uncompressed
from dws.sdk.inputs.content_types import content_type

_WEB_TYPES: Final = ("text/html", "text/css", "text/javascript", "image/", "font/")


def unusual_first(paths: Iterable[str]) -> list[str]:
    """Sort paths so that a shortened list shows a stray file, such as a dump, before pages and assets."""
    by_suffix = defaultdict[str, list[str]](list)
    for path in sorted(paths):
        by_suffix[splitext(uncompressed(path))[1]].append(path)

    def rank(same: list[str]) -> tuple[bool, int]:
        return content_type(uncompressed(same[0])).startswith(_WEB_TYPES), len(same)

    return [path for same in sorted(by_suffix.values(), key=rank) for path in same]
