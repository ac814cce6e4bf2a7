"""A cache that maps requests to the files of deployed sites, so a repeated request needs at most one lookup.

An entry is valid only until the site's active release, `_redirects` or `_headers` changes.
"""

from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Final

from msgspec import Struct

from dws.client.locations import PageLocation
from dws.http.auth.basic_auth import AuthFiles
from dws.http.content.release_affinity import Visitor, visitor_of
from dws.http.sites.lookup import ReleasedFile
from dws.http.sites.rules import Rules
from dws.http.static.delivery import PageRequest
from dws.limits import KIB, MIB

#: The size limit of the route cache. The oldest entries are evicted first.
SHORTCUTS_MAX_BYTES: Final = 64 * MIB

_Key = tuple[str, str, Visitor]


class CachedRoute(Struct, gc=False):
    """The file that a URL of a deployed site resolved to. `page` is the file's storage name.

    `basis` and `versions` list the release and rules files that the result depends on (version 0: absent).
    """

    page: str
    file: ReleasedFile
    rules: Rules
    auth: AuthFiles
    basis: tuple[str, ...]
    versions: tuple[int, ...]
    checked_at: float

    def holds(self, found: Iterable[PageLocation | None]) -> bool:
        """Return True if this route is still valid, given a new lookup of the files that it depends on."""
        return self.versions == tuple(each[0] if each else 0 for each in found)


class RouteCache:
    def __init__(self) -> None:
        self._known: OrderedDict[_Key, CachedRoute] = OrderedDict()
        self._bytes = 0

    def find(self, root: str, scope: Any) -> CachedRoute | None:
        return self._known.get(_key(root, scope)) if self._known else None

    def keep(self, request: PageRequest, page: str, file: ReleasedFile, basis: dict[str, int]) -> None:
        self._drop(key := _key(request.root, request.scope))
        names, versions = tuple(basis), tuple(basis.values())
        self._known[key] = CachedRoute(
            page, file, request.rules, request.auth, names, versions, request.began
        )
        self._bytes += _size_bytes(key)
        while self._bytes > SHORTCUTS_MAX_BYTES:
            self._drop(next(iter(self._known)))

    def forget(self, root: str, scope: Any) -> None:
        self._drop(_key(root, scope))

    def _drop(self, key: _Key) -> None:
        if self._known.pop(key, None) is not None:
            self._bytes -= _size_bytes(key)


def _key(root: str, scope: Any) -> _Key:
    return root, scope.path, visitor_of(scope.headers)


def _size_bytes(key: _Key) -> int:
    _, path, visitor = key
    return KIB + 4 * len(path) + 200 * len(visitor.cookies)
