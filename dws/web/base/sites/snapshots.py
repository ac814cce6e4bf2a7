"""Snapshots of deployed sites, which answer new URLs without a lookup.

A snapshot is what a new visitor's `SiteView` finds in a site, plus an index of the active release's files and
the list of the sites inside it. It is compiled in the background, and is used while the lease covers it.
Until then, and for visitors who get another release, a view asks the balancer.
"""

import asyncio
import logging
import time
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from dws.access.basic_auth import PASSWORD_FILES, names_above
from dws.access.site_rules import Rules
from dws.client.lookup import Lookup
from dws.errors import DwsError
from dws.primitives.cache import Cache, Section
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List, Listing, Mark
from dws.protocol.releases import Release, SiteState, is_state
from dws.protocol.urls import (
    INDEX,
    STATE,
    SUFFIXES,
    candidates,
    is_rules_file,
    not_found_pages,
    page_name_error,
)
from dws.sdk.inputs.content_types import has_suffix
from dws.sdk.transport.lease_keeper import LeaseKeeper
from dws.sdk.transport.lookup_batcher import LookupBatcher
from dws.tenancy.config import ClusterConfig
from dws.web.base.content.release_affinity import (
    NEW_VISITOR,
    Visitor,
    gets_active_release,
    is_navigation,
    releases_for,
)
from dws.web.base.sites.site_files import ReleaseIndex, SiteFiles, parsed_bytes
from dws.web.base.sites.site_view import Choice, Found, Pages, ReleasedFile, SiteView

_log = logging.getLogger("dws.http.site")

_COMPILING_MAX: Final = 32
#: The pause before a site is compiled again, so that failures and constant changes cost little.
_RECOMPILE_S: Final = 1.0
#: The approximate memory of a name in a snapshot, with the page that it may have.
_NAME_BYTES: Final = 400
#: The kinds of visitors that a snapshot remembers. Clients choose their cookies, so there is no other limit.
_VISITORS_MAX: Final = 16


class Snapshot(Struct, frozen=True):
    """All that decides the answers for a deployed site's URLs, for visitors who get the active releases.

    Attributes:
        folder: The site's prefix with a trailing slash, or the domain's prefix if that is inside the site.
        states: The releases of this site and of those around it, by site.
        found: The passwords in and above `folder`, and the pages among `error_pages`.
        error_pages: The possible names of 404.html in and above `folder`.
        inner_states: The state pages below `folder`.
        listed_at: A position of the catalog that is not later than the listing of `inner_states`.
        released: The results of `Snapshots.active_file`, by visitor and by whether that opens a document.
    """

    folder: str
    choices: dict[str, Choice | None]
    states: dict[str, SiteState]
    index: ReleaseIndex
    found: Found
    rules: Rules
    error_pages: frozenset[str]
    inner_states: frozenset[str]
    listed_at: Mark | None
    lookups: list[Lookup]
    expires_at: float
    config_checksum: int
    released: dict[tuple[Visitor, bool], ReleasedFile | None] = {}

    def other_releases(self, visitor: Visitor, name: str) -> dict[str, list[Release]]:
        """Return the releases in which a visitor looks for a page, by site, unless that is the active one."""
        if gets_active_release(visitor, name):
            return {}
        now, states = time.time(), self.states
        found = ((site, releases_for(visitor, name, site, state, now)) for site, state in states.items())
        return {site: releases for site, releases in found if releases not in ([], [states[site].current])}

    def size_bytes(self) -> int:
        pages = [*self.found.pages.items(), *(it for each in self.lookups for it in each.pages.items())]
        parsed = sum(parsed_bytes(it.size) for name, it in pages if is_rules_file(name) or is_state(name))
        names = _VISITORS_MAX + len(self.inner_states) + sum(len(it.names) for it in self.lookups)
        return self.index.size_bytes + parsed + _NAME_BYTES * names


#: A snapshot, and the lookups which prove that it is current for a name.
CurrentSite = tuple[Snapshot, list[Lookup]]


class Snapshots:
    """The snapshots of one process, by the prefix of a host's pages and the folder of a site."""

    def __init__(self, cache: Cache, lease: LeaseKeeper, lookups: LookupBatcher, files: SiteFiles) -> None:
        self._cached: Section[tuple[str, str], Snapshot] = Section(cache)
        self._compiling: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._lease, self._lookups, self._files = lease, lookups, files

    def view(self, config: ClusterConfig, visitor: Visitor, root: str, name: str) -> "SnapshotView":
        view = SnapshotView(self._lookups, self._files, config, visitor, root, name)
        view.snapshots = self
        return view

    def find(self, config: ClusterConfig, root: str, name: str) -> CurrentSite | None:
        """Return the current snapshot of the innermost site that contains `name`, and the proof of that."""
        folder, states = name, []
        while (snapshot := self._cached.get((root, folder))) is None:
            if len(folder) <= len(root):
                return None
            states.append(folder + STATE)
            folder = folder.rpartition("/")[0]
        # The list of inner sites serves as a lookup of the state pages that would make one.
        lookups = [*snapshot.lookups, Lookup(tuple(states), {}, snapshot.listed_at)]
        is_current = snapshot.config_checksum == config.checksum and time.time() < snapshot.expires_at
        if not (is_current and self._lease.covers(lookups)):
            # If the lease has only lapsed, as it does between visitors, the next one may cover the snapshot.
            if self._lease.covers(()):
                self._cached.drop((root, folder))
            return None
        return (snapshot, lookups) if states and snapshot.inner_states.isdisjoint(states) else None

    def active_file(
        self, config: ClusterConfig, snapshot: Snapshot, visitor: Visitor, root: str, name: str
    ) -> ReleasedFile | None:
        """Return the release details of a page, or None if the visitor may prefer an inactive release."""
        known, key = snapshot.released, (visitor, is_navigation(visitor, name))
        if key not in known:
            if len(known) >= _VISITORS_MAX:
                known.clear()
            # Of all files, a script is the most likely to come from a replaced release.
            example = snapshot.folder + ("a.html" if key[1] else "a.js")
            others = snapshot.other_releases(visitor, example)
            is_active = all(it[0] is snapshot.states[site].current for site, it in others.items())
            view = SiteView(self._lookups, self._files, config, visitor, root, example, snapshot.choices)
            known[key] = view.released_file(example) if is_active else None
        return known[key]

    def request(self, config: ClusterConfig, root: str, site: str, lookups: list[Lookup]) -> None:
        """Start to compile a site that `lookups` have found, unless no lease would cover the result."""
        key = root, site
        is_missing = key not in self._cached and key not in self._compiling
        if is_missing and len(self._compiling) < _COMPILING_MAX and lookups[-1].shown is not None:
            if self._lease.covers(lookups):
                self._compiling[key] = asyncio.create_task(self._compile(config, root, site))

    def close(self) -> None:
        for task in self._compiling.values():
            task.cancel()

    async def _compile(self, config: ClusterConfig, root: str, site: str) -> None:
        try:
            if snapshot := await self.view(config, NEW_VISITOR, root, f"{site}/").compile():
                self._cached.put((root, site), snapshot, snapshot.size_bytes())
        except DwsError as error:
            _log.debug("requests for %a need lookups until its snapshot is compiled: %s", site, error)
        finally:
            asyncio.get_running_loop().call_later(_RECOMPILE_S, self._compiling.pop, (root, site))


class SnapshotView(SiteView):
    """A view that uses its site's snapshot if it can, and otherwise needs only one lookup for most URLs."""

    snapshots: Snapshots
    _snapshot: Snapshot | None = None
    _asked: frozenset[str] = frozenset()
    _stored: Pages
    """The result of the last lookup, which was for the names in `_asked`."""

    async def locate(self, names: Sequence[str]) -> Found:
        if not self._choices:
            await self._adopt_snapshot()
        if (snapshot := self._snapshot) is None or not self._is_in_snapshot(snapshot, names):
            found = await super().locate(names)
            if snapshot is None and self.is_deployed:
                self.snapshots.request(self._config, self._root, self.site, self.lookups)
            return found
        found, index = snapshot.found, snapshot.index
        if files := [it for it in names if it not in snapshot.error_pages and index.may_have(it)]:
            found = Found({**found.pages, **await self._mapped({}, files)}, found.auth)
        special = {file for name in names for file in index.special_files(name)}
        if files := [it for it in special if it.endswith(PASSWORD_FILES)]:
            inner = await self._auth_files(await self._mapped({}, files), files)
            found = Found(found.pages, {**found.auth, **inner})
        return found

    async def rules(self, found: Found) -> Rules:
        return self._snapshot.rules if self._snapshot else await super().rules(found)

    async def compile(self) -> Snapshot | None:
        """Return a snapshot of the site whose folder this view shows, or None if it cannot have one."""
        folder = self._name
        error_pages = not_found_pages(self._root, folder[len(self._root) :])
        found = await super().locate(error_pages)
        if (choice := self._choice(folder)) is None or f"{self.site}/" != folder:
            return None
        # Repair gives a page new copies without any notice.
        for name in filter(found.pages.__contains__, error_pages):
            found.pages[name].check_available()
        listed_at, rules = self.lookups[0].shown, await self.rules(found)
        states = {it.removesuffix(STATE): await self._files.state(self._stored[it]) for it in self._choices}
        index = await self._files.index(choice.site, choice.release)
        inner = await self._batcher.ask(List(folder, "", LIST_MAX_ENTRIES, suffix=STATE))
        if not isinstance(inner, Listing) or inner.more:
            return None
        return Snapshot(
            folder, self._choices, states, index, found, rules, frozenset(error_pages),
            frozenset(it.name for it in inner.records), listed_at, self.lookups, self.expires_at,
            self._config.checksum,
        )  # fmt: skip

    async def _adopt_snapshot(self) -> None:
        """Use the site's snapshot, unless this visitor may get the requested page from another release."""
        if (current := self.snapshots.find(self._config, self._root, self._name)) is None:
            return
        snapshot, lookups = current
        for site, releases in snapshot.other_releases(self._visitor, self._name).items():
            chosen = releases[0]
            # Only the site that owns the name falls back to other releases.
            for release in releases if site == snapshot.index.site else ():
                if not release.manifest or await self._files.blob_of(site, release, self._name):
                    chosen = release
                    break
            if not chosen.manifest or chosen.number != snapshot.states[site].shown:
                return
        self._snapshot, self._choices = snapshot, dict(snapshot.choices)
        self.lookups += lookups
        self.expires_at = min(self.expires_at, snapshot.expires_at)

    def _is_in_snapshot(self, snapshot: Snapshot, names: Sequence[str]) -> bool:
        """Return True if no other site, and no page that is stored outside the site, can have these names."""
        requested = f"{self._name}/"
        for name in names:
            folder = name[: name.rfind("/") + 1]
            if name in snapshot.error_pages or (requested.startswith(folder) and folder >= snapshot.folder):
                continue
            other = self.snapshots.find(self._config, self._root, name)
            if other is None or other[0] is not snapshot:
                return False
            self.lookups += other[1]
        return True

    async def _look_up(self, names: tuple[str, ...]) -> Pages:
        if not self._asked.issuperset(names):
            names = tuple(dict.fromkeys((*names, *(() if self._asked else self._likely_names()))))
            self._stored, self._asked = await super()._look_up(names), frozenset(names)
        return self._stored

    def _likely_names(self) -> list[str]:
        """Return the other names that decide the answer for the requested page, whether or not it exists."""
        root, name = self._root, self._name
        if page_name_error(name):
            return []
        urls = (name, f"{name}/", name.removesuffix(INDEX), name.removesuffix(f"/{INDEX}"))
        names = [it for url in dict.fromkeys(urls) for it in candidates(url)]
        page = name if has_suffix(name) else f"{name}.html"
        names += (page + end for end in SUFFIXES.values() if not page_name_error(page + end))
        return [*names, *names_above(f"{name}/"), *not_found_pages(root, name[len(root) :])]
