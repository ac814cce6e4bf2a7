"""Password protection of pages through `Basic-Auth` rules in `_headers` and `netlify.toml` files.

A password protects a page under all its paths: `/about`, `/about.html` and `/about.html.br`. A `_headers`
file in any folder protects the pages below it. Otherwise a site that one gateway serves from `/shop/` could
be read without a password at a gateway that serves `/`. Passwords are kept only as digests and never appear
in errors.
"""

import base64
import hashlib
import hmac
import unicodedata
from collections.abc import Mapping, Sequence
from functools import cached_property, lru_cache
from math import inf
from typing import Final, NamedTuple

from dws.access.path_patterns import Pattern, RuleIndex
from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.names import SITE_DEPTH_MAX, name_error
from dws.protocol.urls import HEADERS, INDEXES, NETLIFY_TOML, STATE, page_name_error, uncompressed

#: The maximum folder depth at which `_headers` files are looked up.
DEPTH_MAX: Final = 16
#: The endings of the names of the files that can set passwords.
PASSWORD_FILES: Final = (f"/{HEADERS}", f"/{NETLIFY_TOML}")

_CHALLENGE: Final = ("www-authenticate", 'Basic realm="site", charset="UTF-8"')


class Refusal(NamedTuple):
    """The HTTP response for a visitor who may not read a page."""

    status: int
    text: str
    headers: tuple[tuple[str, str], ...] = ()


NEEDS_PASSWORD: Final = Refusal(401, "this page requires a user name and password", (_CHALLENGE,))


class AuthRule(NamedTuple):
    """A Basic-Auth rule: hashes of the accepted credentials, or a configuration error that denies access.

    A rule that `overrides` wins over all others of its file, because the depth of its path is unknown.
    """

    digests: frozenset[bytes] = frozenset()
    error: str = ""
    file: str = HEADERS
    overrides: bool = False

    def refusal(self, authorization: Sequence[str]) -> Refusal | None:
        """Check the values of a request's Authorization headers. Return None if access is allowed."""
        if self.error:
            text = f"this page is blocked until the site's {self.file} file is fixed: {self.error}"
            return Refusal(403, text)
        given = _digest(credentials_of(authorization))
        if any(hmac.compare_digest(given, digest) for digest in self.digests):
            return None
        return NEEDS_PASSWORD


class _Entry(NamedTuple):
    """A rule of one file. Of two entries that match a path, only one applies.

    The deepest folder wins, and then the last rule, so that a later `/*` cannot expose `/admin/*`.
    """

    length: int
    number: int
    path: Pattern
    rule: AuthRule | None
    where: str


class Passwords:
    """The Basic-Auth rules of one `_headers` file, in file order, each with its path and its line.

    A None rule means no password, and covers only what it spells. A password covers all below its path.
    """

    def __init__(self, rules: Sequence[tuple[Pattern, AuthRule | None, str]] = ()) -> None:
        #: The literal start of each path that has a password.
        self.folders = {path.folder: rule for path, rule, _ in rules if rule}
        #: If True, a rule also applies if it matches the path in lower case.
        self.ignores_case = False
        self._entries = [
            _Entry(NAME_MAX_BYTES if rule and rule.overrides else len(path.folder), number, it, rule, where)
            for number, (path, rule, where) in enumerate(rules)
            for it in (path.with_contents() if rule else [path])
        ]
        self._rules = RuleIndex((it.path, it) for it in self._entries)

    @classmethod
    def closed(cls, reason: str, file: str = HEADERS) -> "Passwords":
        """Return rules that deny all access (fail closed), used when a `_headers` file cannot be trusted."""
        return cls([(Pattern("/*"), AuthRule(error=reason, file=file), file)])

    def rule_for(self, path: str) -> AuthRule | None:
        """Return the Basic-Auth rule that applies to `path`, or None if the path needs no password."""
        entry = self.match(path)
        return entry.rule if entry else None

    def match(self, path: str, in_any_case: bool = False) -> _Entry | None:
        """Return the entry that applies to `path`, or None."""
        rules, path = (self._lowered_rules, path.lower()) if in_any_case else (self._rules, path)
        paths = url_paths_of(path) | url_paths_of(path.lower()) if self.ignores_case else url_paths_of(path)
        found = (entry for each in paths for entry, _ in rules.matching(each))
        return max(found, key=lambda it: (it.length, it.number), default=None)

    @cached_property
    def _lowered_rules(self) -> RuleIndex[_Entry]:
        return RuleIndex((it.path.lowered(), it) for it in self._entries)


NO_PASSWORDS: Final = Passwords()

#: Basic-Auth rules by the page name of their file.
AuthFiles = Mapping[str, Passwords]


class FileRule(NamedTuple):
    """A Basic-Auth rule with its `path`, which is relative to the `folder` of its file."""

    rule: AuthRule
    folder: str
    path: Pattern
    source: str

    @property
    def depth(self) -> float:
        """The slashes in the widest prefix whose password replaces the rule. Nothing replaces an error."""
        is_partial = self.path.match(self.path.folder or "/") is None  # such as `/*.pdf`
        return inf if self.rule.error else f"{self.folder}{self.path.folder}/".count("/") + is_partial


def auth_rule_for(name: str, auth: AuthFiles) -> AuthRule | None:
    """Return the Basic-Auth rule for a page or folder, or None."""
    found = file_rule_for(name, auth)
    return found.rule if found else None


def file_rule_for(name: str, auth: AuthFiles, in_any_case: bool = False) -> FileRule | None:
    """Return the Basic-Auth rule for a page or folder, from the nearest folder whose files have one.

    Between the two files of a folder, the rule with the deeper path wins, and then that of `_headers`.
    """
    best, best_rank = None, (-1, 0)
    for file in filter(auth.__contains__, password_files_for(name)):
        if (passwords := auth[file]) is not NO_PASSWORDS and (start := file.rfind("/")) >= best_rank[0]:
            entry = passwords.match(name[start:], in_any_case)
            if entry and entry.rule and (rank := (start, entry.length)) > best_rank:
                # The passwords of a TOML file are parsed as a `_headers` file, which has other lines.
                source = f"{file[:start]}/{entry.where}" if file.endswith(HEADERS) else file
                best, best_rank = FileRule(entry.rule, file[:start], entry.path, source), rank
    return best


def password_files_for(name: str) -> tuple[str, ...]:
    """Return the names of all possible files that could give a page a password, nearest first."""
    return _password_files_from(_folder_of(name))


def states_above(name: str) -> tuple[str, ...]:
    """Return the names of the `dws deploy` state files that may exist in the folders above a page."""
    return _states_from(_folder_of(name))


def names_above(name: str) -> tuple[str, ...]:
    """Return the names of all password files and deploy state files that may exist above a page."""
    folder = _folder_of(name)
    return _password_files_from(folder) + _states_from(folder)


def digests_of(value: str) -> frozenset[bytes]:
    """Return the digests of credentials such as `ann:one bob:two`. Raises ValueError if malformed."""
    pairs = value.split()
    if not pairs or not all(all(pair.partition(":")) and pair.isprintable() for pair in pairs):
        raise ValueError("invalid credentials, expected 'Basic-Auth: name:password name:password'")
    return frozenset(map(_digest, pairs))


def _folder_of(name: str) -> str:
    """Return the folder of `name`, truncated to the page name length limit to keep cache keys small."""
    return name.rpartition("/")[0][:NAME_MAX_BYTES]


@lru_cache(512)
def _files_from(folder: str) -> tuple[str, ...]:
    segments = folder.split("/")[: DEPTH_MAX + 1]
    files = ("/".join([*segments[:depth], HEADERS]) for depth in range(len(segments), 0, -1))
    return tuple(file for file in files if not page_name_error(file))


@lru_cache(512)
def _password_files_from(folder: str) -> tuple[str, ...]:
    folders = (file.rpartition("/")[0] for file in _files_from(folder))
    files = (each + end for each in folders for end in PASSWORD_FILES)
    return tuple(file for file in files if len(file.encode()) <= NAME_MAX_BYTES)


@lru_cache(512)
def _states_from(folder: str) -> tuple[str, ...]:
    states = (file.rpartition("/")[0] + STATE for file in _files_from(folder)[-SITE_DEPTH_MAX - 1 :])
    return tuple(state for state in states if not name_error(state))


def url_paths_of(path: str) -> set[str]:
    """Return the URL paths at which the file with this path is served."""
    page = uncompressed(path)
    folder, _, last = page.rpartition("/")
    paths = {path, page, page.removesuffix(".html"), f"{folder}/" if last in INDEXES else page}
    return paths if path.isascii() else {form for it in paths for form in unicode_forms(it)}


def unicode_forms(path: str) -> list[str]:
    """Return a path with its NFC and NFD forms. macOS may store a name in NFD while a rule uses NFC."""
    if path.isascii():
        return [path]
    return list(dict.fromkeys([path, unicodedata.normalize("NFC", path), unicodedata.normalize("NFD", path)]))


def credentials_of(authorization: Sequence[str]) -> str:
    """Return the request's Basic credentials as `name:password`, or "" if it has none."""
    scheme, _, rest = authorization[0].strip().partition(" ") if len(authorization) == 1 else ("", "", "")
    try:
        given = base64.b64decode(rest) if scheme.lower() == "basic" else b""
    except ValueError:
        return ""
    try:
        return unicodedata.normalize("NFC", given.decode())
    except UnicodeDecodeError:
        return given.decode("latin-1")  # sent by clients that do not follow RFC 7617


def _digest(pair: str) -> bytes:
    return hashlib.sha256(unicodedata.normalize("NFC", pair).encode()).digest()
