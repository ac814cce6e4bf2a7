"""The names of the pages that can protect others, and the order in which they are safe to change.

Among pages, a *guard* is one that keeps visitors from others: a `_headers` or `netlify.toml` file can set
passwords, an app's marker hides the app's data, and a site's release state hides the site's plain files. A
bulk change takes many batches and may be interrupted, so it follows the order of `Stage`. That needs only
names. `dws.routing.readers` judges the content of these pages, together with the guards of domains.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from typing import Final, TypeVar

from dws.access.basic_auth import PASSWORD_FILES, Passwords
from dws.access.netlify_toml import stored_passwords
from dws.access.site_rules import Rules
from dws.protocol.names import (
    RESERVATIONS_PREFIX,
    Kind,
    is_below,
    is_in_releases,
    kind_of,
    reserved_app_prefix,
    site_of,
)
from dws.protocol.releases import is_state
from dws.protocol.urls import is_rules_file
from dws.tenancy.records import Effect, record_kind

_Page = TypeVar("_Page")


class Stage(IntEnum):
    """A part of a bulk change. Each stage must be complete before the next one begins.

    A release state lies between the other guards, because their passwords apply to its release too.
    """

    NEW_RELEASE_FILES = 0
    OLD_PAGES = 1
    NEW_GUARDS = 2
    #: An outdated `app.js.gz` would be served again unless its version stays older than that of `app.js`.
    MOVED_COMPRESSED_PAGES = 3
    #: Pages that leave only when their content has its new name, while the guards of both names exist.
    MOVED_PAGES = 4
    RELEASE_STATES = 5
    OLD_GUARDS = 6
    NEW_PAGES = 7
    OLD_RELEASE_FILES = 8
    NONCURRENT_VERSIONS = 9


_STORING: Final = (Stage.NEW_RELEASE_FILES, Stage.NEW_GUARDS, Stage.RELEASE_STATES, Stage.NEW_PAGES)


def is_headers_file(name: str) -> bool:
    """Return True if `name` is a `_headers` file, which can set passwords for the pages in its folder."""
    return name.endswith("/_headers")


def is_password_file(name: str) -> bool:
    """Return True if `name` is a `_headers` or `netlify.toml` file."""
    return name.endswith(PASSWORD_FILES)


def is_redirects_file(name: str) -> bool:
    return name.endswith("/_redirects")


def can_protect(name: str) -> bool:
    """Return True for a guard, and for a `_redirects` file, whose rules can block pages."""
    return bool(guarded_prefix(name)) or is_redirects_file(name)


def protected_folder(guard: str) -> str:
    """Return the folder that a guard or a `_redirects` file can protect, with its trailing slash."""
    return guarded_prefix(guard) or guard.removesuffix("_redirects")


def passwords_in(name: str, data: bytes) -> Passwords:
    """Return the passwords in the content of a `_headers` or `netlify.toml` file."""
    return Rules.parse(headers=data).passwords if is_headers_file(name) else stored_passwords(data)


def guarded_prefix(name: str) -> str:
    """Return the folder that a guard can protect, with its trailing slash, or "" for any other page."""
    if "/_" not in name and "/netlify.toml" not in name:
        return ""
    if name.startswith(RESERVATIONS_PREFIX):
        return reserved_app_prefix(name)
    if is_state(name):
        return f"{site_of(name)}/"
    return name[: name.rfind("/") + 1] if is_password_file(name) else ""


def controls_access(name: str) -> bool:
    """Return True for a page that can hide or protect others: a guard, a rule file or an access setting."""
    return is_access_setting(name) or is_rules_file(name) or bool(guarded_prefix(name))


def is_access_setting(name: str) -> bool:
    """Return True for a record that decides what visitors get, such as a bucket or a domain."""
    return record_kind(name).effect is not Effect.NONE


def may_protect(guard: str, name: str) -> bool:
    """Return True if removing `guard` could expose the page `name`, judging by their names alone."""
    prefix = guarded_prefix(guard)
    if not prefix or not is_below(name, prefix):
        return False
    if is_state(name):
        # A release has its own password files, which take the place of the plain ones beside it.
        return not is_state(guard) and guard not in (site_of(name) + it for it in PASSWORD_FILES)
    return is_served(name)


def is_served(name: str) -> bool:
    """Return True for a page that an address can serve under its own name."""
    return kind_of(name) is Kind.FILE and not is_rules_file(name)


def stage_of(name: str, *, is_removal: bool) -> Stage:
    """Return the stage in which a page is stored or removed."""
    if "/_" in name and is_in_releases(name):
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
