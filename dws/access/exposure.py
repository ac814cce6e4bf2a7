"""Whether changes would make protected content readable, and the order in which they are safe.

A *guard* is a page that keeps visitors from other pages: a `_headers` or `netlify.toml` file can set
passwords, an app's marker hides the app's data, and a site's release state hides the site's plain files. A
bulk change takes many batches and may be interrupted, so it follows the order of `Stage`. That needs only
names. With the content of the guards, a `Transition` also tells which pages lose their protection.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple, TypeVar

from dws.access.basic_auth import (
    PASSWORD_FILES,
    AuthRule,
    Passwords,
    auth_rule_for,
    password_files_for,
    states_above,
)
from dws.access.netlify_toml import stored_passwords
from dws.access.site_rules import Redirect, Rewrite, Rules
from dws.errors import IntegrityError, Refused
from dws.protocol.names import (
    RESERVATIONS_PREFIX,
    Kind,
    folders_above,
    is_below,
    is_in_releases,
    kind_of,
    reserved_app_prefix,
    site_of,
)
from dws.protocol.releases import is_state, read_state
from dws.protocol.urls import is_rules_file
from dws.tenancy.records import Effect, record_kind

#: Each file is compared for every origin that a rule is limited to, so their number needs a bound.
_ORIGINS_MAX: Final = 8


class BlockingChange:
    """A change of a site's `_redirects` file. All paths are relative to the site."""

    def __init__(self, before: bytes, after: bytes) -> None:
        self._before, self._after = Rules.parse(before), Rules.parse(after)
        self._origins = sorted({origin for origin, _ in self._before.denials})[:_ORIGINS_MAX]

    @property
    def had_blocking_rules(self) -> bool:
        return bool(self._origins)

    def opens_file(self, path: str, old_path: str) -> bool:
        """Return True if a file was blocked at `old_path`, and is served at `path` afterwards."""
        return any(
            _opens(
                self._before.target(old_path, "", page_exists=True, origin=origin),
                self._after.target(path, "", page_exists=True, origin=origin),
            )
            for origin in self._origins
        )

    def opened_app_paths(self, prefixes: Iterable[str]) -> Iterator[str]:
        """Yield the paths that were blocked, and reach an app afterwards. A prefix ends with a slash."""
        for prefix in prefixes:
            for origin, sample in self._before.denials:
                path = sample if f"{sample}/".startswith(prefix) else prefix
                request = path, "", prefix[:-1], origin
                if _opens(self._before.app_target(*request), self._after.app_target(*request)):
                    yield path


def _opens(before: Redirect | Rewrite | None, after: Redirect | Rewrite | None) -> bool:
    return before is not None and 400 <= before.status < 500 and (after is None or after.status == 200)


_Page = TypeVar("_Page")
_blocking: Final = lru_cache(8)(BlockingChange)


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


class Guards:
    """The protection that some password files, release states and `_redirects` files give.

    Args:
        contents: The content of each guard by name. None stands for one that cannot be read, and so blocks
            all its pages, as it does at a gateway.
    """

    def __init__(self, contents: Mapping[str, bytes | None]) -> None:
        self._passwords = {
            name: Passwords.closed("unreadable") if data is None else passwords_in(name, data)
            for name, data in contents.items()
            if is_password_file(name)
        }
        self._hiding = {name for name, data in contents.items() if is_state(name) and _hides_pages(data)}
        self.redirects = {name: data for name, data in contents.items() if data and is_redirects_file(name)}

    def rule_for(self, name: str) -> AuthRule | None:
        """Return the password of a page. For a release state, return one that its site gets from above."""
        if not is_state(name):
            return auth_rule_for(name, self._passwords) if self._passwords and is_served(name) else None
        site = f"{site_of(name)}/"
        files = (it for it in password_files_for(site) if it in self._passwords and may_protect(it, name))
        outer = {file: self._passwords[file] for file in files}
        within = (
            rule
            for file, passwords in outer.items()
            for folder, rule in passwords.folders.items()
            if is_below(guarded_prefix(file) + folder[1:], site)
        )
        return auth_rule_for(site, outer) or next(within, None)

    def password_file(self, name: str) -> str:
        """Return the nearest file that has passwords and can apply to a page, or ""."""
        files = (it for it in password_files_for(name) if it in self._passwords and may_protect(it, name))
        return next((it for it in files if self._passwords[it].folders), "")

    @property
    def password_rules(self) -> dict[str, dict[str, AuthRule]]:
        """The passwords of each file that has any, by the start of their paths."""
        return {name: it.folders for name, it in self._passwords.items() if it.folders}

    def blocking_file(self, name: str) -> str:
        """Return the nearest `_redirects` file with a rule that blocks a page, or ""."""
        for folder in folders_above(name) if self.redirects and is_served(name) else ():
            file, path = f"{folder}_redirects", name.removeprefix(folder[:-1])
            if file in self.redirects and _blocking(self.redirects[file], b"").opens_file(path, path):
                return file
        return ""

    def hiding_state(self, name: str) -> str:
        """Return the state of the site whose active release hides a plain file, or ""."""
        states = states_above(name) if self._hiding and is_served(name) else ()
        return next(filter(self._hiding.__contains__, states), "")


def _hides_pages(state: bytes | None) -> bool:
    try:
        return state is None or read_state(state).hides_pages
    except (IntegrityError, Refused):
        return True


class Transition(NamedTuple):
    """What happens to content that was stored under the guards `before`, if it is served under `after`."""

    before: Guards
    after: Guards

    def lost_rule(self, name: str, new_name: str) -> str:
        """Return the `_redirects` file that blocked a page, if no rule blocks its new name, or ""."""
        if not (file := self.before.blocking_file(name)):
            return ""
        site = file.rpartition("/")[0]
        if not new_name.startswith(f"{site}/"):
            return "" if self.after.blocking_file(new_name) else file
        rules = _blocking(self.before.redirects[file], self.after.redirects.get(file, b""))
        return file if rules.opens_file(new_name.removeprefix(site), name.removeprefix(site)) else ""

    def changed_passwords(self) -> list[str]:
        """Return the files in which a password is removed or replaced."""
        before, after = self.before.password_rules, self.after.password_rules
        return sorted(it for it in before if not before[it].items() <= after.get(it, {}).items())

    def exposes(self, name: str) -> bool:
        """Return True if a protected page loses its protection without getting a password instead."""
        # A release is no substitute for a password, because a rollback ends it.
        return self.after.rule_for(name) is None and self.widens(name)

    def widens(self, name: str, new_name: str = "") -> bool:
        """Return True if anyone gains access to a page, even if that still takes a password.

        `new_name` is the name that the page has afterwards, if it is moved.
        """
        new_name = new_name or name
        if self.before.hiding_state(name) and not self.after.hiding_state(new_name):
            return True
        if (old := self.before.rule_for(name)) is None:
            return False
        new = self.after.rule_for(new_name)
        return new is None or (not new.error and bool(old.error or new.digests - old.digests))
