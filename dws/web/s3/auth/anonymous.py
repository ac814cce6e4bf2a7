"""Withholds from anonymous S3 readers the pages of a public bucket that the HTTP gateway withholds too.

These are the rule files, hidden files, the pages that have a guard at any address, and the data of apps.
Listings leave out their names too.
"""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from functools import lru_cache
from sys import getsizeof
from typing import Final, NamedTuple

from dws.access.basic_auth import auth_rule_for
from dws.access.hidden_files import is_named
from dws.access.password_settings import setting_for
from dws.access.policy import Action, decide
from dws.client.lookup import Lookup
from dws.primitives.cache import Section
from dws.primitives.grouping import grouped
from dws.protocol.limits import KIB, LOCATE_MAX_NAMES
from dws.protocol.messages import Record
from dws.protocol.names import folders_above, name_error, reservation_name
from dws.protocol.urls import is_rules_file
from dws.routing.table import RouteTable, compile_table
from dws.routing.withholding import other_roots, withholding
from dws.tenancy.config import ClusterConfig
from dws.web.base.content.release_affinity import NEW_VISITOR
from dws.web.base.link import ClusterLink
from dws.web.base.sites.site_view import SiteView
from dws.web.s3.auth.authentication import Permissions
from dws.web.s3.wire.errors import S3Error

#: Estimated memory of an entry's Python objects, and of each page that it has found.
_ENTRY_BYTES: Final = KIB
#: The maximum number of listed pages per lookup. It leaves room for the rule files of their parent folders.
_PAGES_MAX: Final = LOCATE_MAX_NAMES // 4
#: How many folders of one listing are looked up at the same time.
_LOOKUPS_MAX: Final = 32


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
        reasons, lookups = await _find_withheld(self._link, config, name, [name])
        if reasons:
            raise S3Error("AccessDenied", f"this object needs a signed request, because {reasons[name]}")
        if version := lookups[0].version(name):
            sizes = (_ENTRY_BYTES * (1 + len(it.pages)) + sum(map(getsizeof, it.names)) for it in lookups)
            self._allowed.put(name, _Allowed(version, config.checksum, lookups), sum(sizes))
        return version


async def listable_records(link: ClusterLink, reader: Permissions, records: Sequence[Record]) -> list[Record]:
    """Return the records of a listing that an anonymous reader may see. Raises DwsError."""
    by_folder: defaultdict[str, list[str]] = defaultdict(list)
    for record in records:
        if not decide(reader.principal, Action.LIST, record.name, reader.config):
            by_folder[next(folders_above(record.name))].append(record.name)
    slots = asyncio.Semaphore(_LOOKUPS_MAX)

    async def visible_in(folder: str, names: list[str]) -> set[str]:
        async with slots:
            reasons, lookups = await _find_withheld(link, reader.config, folder, names)
        # A page that is gone by now may have been removed together with its password.
        return {name for name in names if name not in reasons and lookups[0].version(name)}

    checks = (
        visible_in(folder, some) for folder, names in by_folder.items() for some in grouped(names, _PAGES_MAX)
    )
    visible = {name for names in await asyncio.gather(*checks) for name in names}
    return [record for record in records if record.name in visible]


@lru_cache(1)
def _own_table(config: ClusterConfig) -> RouteTable:
    return compile_table(config, "", ())


async def _find_withheld(
    link: ClusterLink, config: ClusterConfig, requested: str, names: list[str]
) -> tuple[dict[str, str], list[Lookup]]:
    """Return the reason for each of these pages that is withheld, and the lookups that this depends on.

    The pages are in one folder. `requested` is that folder, or the only page. The first lookup has all pages.
    """
    view = SiteView(link.lookups, link.site_files, config, NEW_VISITOR, "", requested)
    found = await view.locate(names)
    above = [reservation_name(folder) for folder in folders_above(requested)]
    markers = tuple(each for each in (*above, *map(reservation_name, names)) if not name_error(each))
    reserved = await link.lookups.locate(markers[0], markers[1:])
    is_in_app = any(map(reserved.version, above))
    reasons, table = {}, _own_table(config)
    # S3 applies no rule of a site, so the rules at the gateway's own address count like those of a domain.
    site_rules = {"": await view.rules(found)}
    site_rules |= {it: await view.live_rules_of(it) for it in other_roots(table, requested)}
    for name in names:
        if is_rules_file(name):
            reasons[name] = "it is a site's netlify.toml, _headers or _redirects file"
        elif setting_for(config, name):
            reasons[name] = "it has a password"
        elif auth_rule_for(name, found.auth) or auth_rule_for(name, found.stored_auth):
            reasons[name] = "a _headers file gives it a password"
        elif is_in_app or reserved.version(reservation_name(name)):
            reasons[name] = "it is below the prefix of an app"
        elif page := view.lookups[0].pages.get(name):
            if reason := withholding(table, name, {}, site_rules, is_named=is_named(page.record)):
                reasons[name] = reason
    return reasons, [*view.lookups, reserved]
