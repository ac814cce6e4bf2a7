"""The order in which the pages of a directory tree are stored and removed.

A `_headers` file can protect the pages below its folder with a password, and a large tree takes several
batches. So `_headers` files are stored before all other pages, and removed after them. If a command fails
half-way, the pages that exist are still protected. The same order applies to the page that reserves a prefix
for an app, because that page hides the app's data from visitors.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from dws.protocol.names import RESERVATIONS_PREFIX

_Page = TypeVar("_Page")


def is_headers_file(name: str) -> bool:
    """Return True if `name` is a `_headers` file, which can password-protect the pages in its folder."""
    return name.endswith("/_headers")


def protects_pages(name: str) -> bool:
    """Return True for an access-control page, which is stored first and removed last."""
    return is_headers_file(name) or name.startswith(RESERVATIONS_PREFIX)


def storing_stages(
    list_pages: Callable[[], Iterable[_Page]], name_of: Callable[[_Page], str]
) -> tuple[Iterator[_Page], Iterator[_Page]]:
    """Split pages into two upload stages: access-control pages (such as `_headers`), then all others. The
    first stage must be stored before any page of the second becomes visible.

    Args:
        list_pages: called once for each stage, so the pages need not fit in memory.
        name_of: returns the name of a page.
    """
    return (
        (page for page in list_pages() if protects_pages(name_of(page))),
        (page for page in list_pages() if not protects_pages(name_of(page))),
    )


def removal_order(names: Iterable[str]) -> list[str]:
    """Return the names in the given order, but with access-control pages (such as `_headers`) last."""
    return sorted(names, key=protects_pages)
