"""Which pages take a password, by `Basic-Auth` in a `_headers`, and whether a request has it.

Guarantees: a password holds for a page under all its paths: `/about`, `/about.html`, `/about.html.br`. A
`_headers` holds for all below its folder, since any folder may be a site's root at some gateway, and is
reached by its full name at all others. Of a password only a digest is kept, and no error quotes one.
"""

import base64
import hashlib
import hmac
import unicodedata
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Final, NamedTuple

from dws.http.access import Refusal
from dws.http.path_patterns import Index, Pattern
from dws.http.urls import HEADERS, INDEXES, STATE, fault_of, uncompressed
from dws.limits import NAME_MAX_BYTES
from dws.names import SITE_DEPTH_MAX, name_error

#: Folders below the cluster's root in which a `_headers` is looked for.
DEPTH_MAX: Final = 16

_CHALLENGE: Final = ("www-authenticate", 'Basic realm="site", charset="UTF-8"')


class Lock(NamedTuple):
    """digests: of each `name:password` that opens it. fault: why none does."""

    digests: frozenset[bytes] = frozenset()
    fault: str = ""

    def refusal(self, authorization: Sequence[str]) -> Refusal | None:
        """authorization: each field of this name that the request has."""
        if self.fault:
            return Refusal(403, f"this page is closed until the site is mended: {self.fault}")
        given = _digest(_credentials(authorization))
        if any(hmac.compare_digest(given, digest) for digest in self.digests):
            return None
        return Refusal(401, "this page takes a name and a password", (_CHALLENGE,))


class Passwords:
    """Of one `_headers`. locks: in the order of the file; None opens a path again."""

    def __init__(self, locks: Sequence[tuple[Pattern, Lock | None]] = ()) -> None:
        self._locks = Index(
            (pattern, (len(pattern.folder), index, lock)) for index, (pattern, lock) in enumerate(locks)
        )

    @classmethod
    def closed(cls, fault: str) -> "Passwords":
        """Where nobody can tell which pages were meant."""
        return cls([(Pattern("/*"), Lock(fault=fault))])

    def lock(self, path: str) -> Lock | None:
        """That of the deepest folder, so that a later `/*` does not open `/admin/*`; of equals the last."""
        found = [rule for each in _spellings(path) for rule, _ in self._locks.matching(each)]
        return max(found)[2] if found else None


NO_PASSWORDS: Final = Passwords()

#: By the name of each `_headers`.
Guard = Mapping[str, Passwords]


def lock_of(name: str, guard: Guard) -> Lock | None:
    """That of the nearest `_headers` which has one for this page or folder."""
    for file in files_above(name):
        passwords = guard.get(file, NO_PASSWORDS)
        if passwords is not NO_PASSWORDS and (lock := passwords.lock(name[file.rfind("/") :])):
            return lock
    return None


def files_above(name: str) -> tuple[str, ...]:
    """Names of each `_headers` that would have a say about this page, the nearest first."""
    return _files_from(_folder_of(name))


def states_above(name: str) -> tuple[str, ...]:
    """The same of the states of releases, since a release brings its own `_headers`."""
    return _states_from(_folder_of(name))


def names_above(name: str) -> tuple[str, ...]:
    """Both: all that is looked up together with a page."""
    folder = _folder_of(name)
    return _files_from(folder) + _states_from(folder)


def digests_of(value: str) -> frozenset[bytes]:
    """Of `ann:one bob:two`. Raises ValueError."""
    pairs = value.split()
    if not pairs or not all(all(pair.partition(":")) and pair.isprintable() for pair in pairs):
        raise ValueError("passwords are written 'Basic-Auth: name:password name:password'")
    return frozenset(map(_digest, pairs))


def _folder_of(name: str) -> str:
    """Return the folder of `name`, cut to the longest page name because it becomes a cache key."""
    return name.rpartition("/")[0][:NAME_MAX_BYTES]


@lru_cache(2_048)
def _files_from(folder: str) -> tuple[str, ...]:
    segments = folder.split("/")[: DEPTH_MAX + 1]
    files = ("/".join([*segments[:depth], HEADERS]) for depth in range(len(segments), 0, -1))
    return tuple(file for file in files if not fault_of(file))


@lru_cache(2_048)
def _states_from(folder: str) -> tuple[str, ...]:
    states = (file.rpartition("/")[0] + STATE for file in _files_from(folder)[-SITE_DEPTH_MAX - 1 :])
    return tuple(state for state in states if not name_error(state))


def _spellings(path: str) -> set[str]:
    page = uncompressed(path)
    folder, _, last = page.rpartition("/")
    return {path, page, page.removesuffix(".html"), f"{folder}/" if last in INDEXES else page}


def _credentials(authorization: Sequence[str]) -> str:
    """`name:password`; empty if there is none."""
    scheme, _, rest = authorization[0].strip().partition(" ") if len(authorization) == 1 else ("", "", "")
    try:
        given = base64.b64decode(rest) if scheme.lower() == "basic" else b""
    except ValueError:
        return ""
    try:
        return given.decode()
    except UnicodeDecodeError:
        return given.decode("latin-1")  # as clients send it that do not know RFC 7617


def _digest(pair: str) -> bytes:
    return hashlib.sha256(unicodedata.normalize("NFC", pair).encode()).digest()
