"""Whether changes would make protected content readable, and the order in which they are safe.

A *guard* is a page that keeps visitors from other pages: a `_headers` file can set passwords, an app's marker
hides the app's data, and a site's release state hides the site's plain files. A bulk change takes many
batches and may be interrupted, so it follows the order of `Stage`.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from typing import Final, TypeVar

from dws.protocol.names import RESERVATIONS_PREFIX, is_below, is_in_releases, reserved_app_prefix, site_of
from dws.protocol.namespace import Kind, kind_of
from dws.protocol.releases import is_state

_Page = TypeVar("_Page")


class Stage(IntEnum):
    """A part of a bulk change. Each stage must be complete before the next one begins.

    A release state lies between the other guards, because their passwords apply to its release too.
    """

    NEW_RELEASE_FILES = 0
    OLD_PAGES = 1
    NEW_GUARDS = 2
    RELEASE_STATES = 3
    OLD_GUARDS = 4
    NEW_PAGES = 5
    OLD_RELEASE_FILES = 6


_STORING: Final = (Stage.NEW_RELEASE_FILES, Stage.NEW_GUARDS, Stage.RELEASE_STATES, Stage.NEW_PAGES)


def is_headers_file(name: str) -> bool:
    """Return True if `name` is a `_headers` file, which can set passwords for the pages in its folder."""
    return name.endswith("/_headers")


def guarded_prefix(name: str) -> str:
    """Return the folder that a guard can protect, with its trailing slash, or "" for any other page."""
    if "/_" not in name:
        return ""
    if name.startswith(RESERVATIONS_PREFIX):
        return reserved_app_prefix(name)
    if is_state(name):
        return f"{site_of(name)}/"
    return name[: name.rfind("/") + 1] if is_headers_file(name) else ""


def may_protect(guard: str, name: str) -> bool:
    """Return True if removing `guard` could expose the page `name`, judging by their names alone."""
    prefix = guarded_prefix(guard)
    if not prefix or not is_below(name, prefix):
        return False
    if is_state(name):
        # A release has its own `_headers` file, which takes the place of the plain one beside it.
        return not is_state(guard) and guard != f"{site_of(name)}/_headers"
    return kind_of(name) is Kind.FILE and not name.endswith(("/_headers", "/_redirects"))


def stage_of(name: str, *, is_removal: bool) -> Stage:
    """Return the stage in which a page is stored or removed."""
    if is_in_releases(name):
        if is_state(name):
            return Stage.RELEASE_STATES
        return Stage.OLD_RELEASE_FILES if is_removal else Stage.NEW_RELEASE_FILES
    if guarded_prefix(name):
        return Stage.OLD_GUARDS if is_removal else Stage.NEW_GUARDS
    return Stage.OLD_PAGES if is_removal else Stage.NEW_PAGES


def storing_stages(
    list_pages: Callable[[], Iterable[_Page]], name_of: Callable[[_Page], str]
) -> list[Iterator[_Page]]:
    """Split pages into the stages in which they are stored. The last stage has the ordinary pages.

    `list_pages` is called once for each stage, so the pages need not fit in memory.
    """

    def pages_in(stage: Stage) -> Iterator[_Page]:
        yield from (page for page in list_pages() if stage_of(name_of(page), is_removal=False) is stage)

    return [pages_in(stage) for stage in _STORING]


def removal_order(names: Iterable[str]) -> list[str]:
    """Return the names sorted by the stage of their removal, and otherwise in the given order."""
    return sorted(names, key=lambda name: stage_of(name, is_removal=True))
