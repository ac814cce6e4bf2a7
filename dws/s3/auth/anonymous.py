"""Withholds from anonymous S3 readers the pages of a public bucket that the HTTP gateway withholds too.

These are the `_headers` and `_redirects` files, the pages that have a password, and the data of apps.
"""

from sys import getsizeof
from typing import Final, NamedTuple

from dws.access.basic_auth import auth_rule_for
from dws.client.lookup import Lookup
from dws.gateway.content.release_affinity import NEW_VISITOR
from dws.gateway.link import ClusterLink
from dws.gateway.sites.site_view import SiteView
from dws.primitives.cache import Section
from dws.protocol.limits import KIB
from dws.protocol.names import name_error, reservation_name
from dws.protocol.urls import is_rules_file
from dws.s3.wire.errors import S3Error
from dws.tenancy.config import ClusterConfig

#: Estimated memory of an entry's Python objects, and of each page that it has found.
_ENTRY_BYTES: Final = KIB


class _Allowed(NamedTuple):
    """A page version that anyone may read, with everything that this result depends on."""

    version: int
    config_checksum: int
    lookups: list[Lookup]


class AnonymousReads:
    def __init__(self, link: ClusterLink) -> None:
        self._link = link
        self._allowed: Section[str, _Allowed] = Section(link.cache)

    async def readable_version(self, config: ClusterConfig, name: str) -> int:
        """Return the version of a page that anyone may read, or 0 if there is no such page.

        The caller must send no other version, because that may have a password. Raises S3Error or DwsError.
        """
        allowed, lease = self._allowed.get(name), self._link.lease
        if allowed and allowed.config_checksum == config.checksum and lease.covers(allowed.lookups):
            return allowed.version
        if is_rules_file(name):
            raise _denied("it is a site's _headers or _redirects file")
        view = SiteView(self._link.lookups, self._link.site_files, config, NEW_VISITOR, "", name)
        found = await view.locate([name])
        if auth_rule_for(name, found.auth) or auth_rule_for(name, found.stored_auth):
            raise _denied("a _headers file gives it a password")
        parents = [name[:end] for end, character in enumerate(f"{name}/") if character == "/" and end]
        markers = tuple(each for each in map(reservation_name, parents) if not name_error(each))
        reserved = await self._link.lookups.locate(markers[0], markers[1:])
        if reserved.pages:
            raise _denied("it is below the prefix of an app")
        allowed = _Allowed(view.lookups[0].version(name), config.checksum, [*view.lookups, reserved])
        if allowed.version:
            sizes = (
                _ENTRY_BYTES * (1 + len(it.pages)) + sum(map(getsizeof, it.names)) for it in allowed.lookups
            )
            self._allowed.put(name, allowed, sum(sizes))
        return allowed.version


def _denied(why: str) -> S3Error:
    return S3Error("AccessDenied", f"this object needs a signed request, because {why}")
