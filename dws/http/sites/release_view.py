"""Resolving a request's page names to the files of one release (deployed version) of a site.

The active release is looked up in the same balancer request as the page and its passwords. A request uses one
release for rules, rewrites, `404.html` and listings. A file of an earlier release requires the current
password, or its original password if there is none now. Sites without releases cost no extra requests.
"""

import time
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from dws.client.download import Page
from dws.http.auth.basic_auth import AuthFiles, auth_rule_for, names_above, states_above
from dws.http.content.release_affinity import cookie_for, releases_for, set_cookie, visitor_of
from dws.http.content.urls import STATE, SUFFIXES
from dws.http.sites.listing import Folder, list_release_folder
from dws.http.sites.lookup import LookupResult, ReleasedFile
from dws.http.sites.password_cache import PasswordCache
from dws.http.sites.release_reader import ReleaseReader
from dws.http.sites.rules import NO_RULES, FolderRules, Rules
from dws.http.sites.rules_cache import RulesCache
from dws.httpd.headers import NO_STORE, Headers, url_path
from dws.names import name_error
from dws.releases import PREVIEW, Release, state_name


class _Choice(NamedTuple):
    """The site release chosen for a request, and the `current` one: the active release, or one in preview."""

    site: str
    release: Release
    current: Release


class ReleaseView:
    """A resolver of page names for one HTTP request, which keeps to one release of each deployed site.

    `name` is the requested page and `root` is the prefix of the host's pages. Methods raise DwsError.
    """

    def __init__(
        self, passwords: PasswordCache, reader: ReleaseReader, fields: Mapping[str, str], root: str, name: str
    ) -> None:
        self._passwords = passwords
        self._reader = reader
        self._fields = fields
        self._root = root
        self._name = name
        self._choices: dict[str, _Choice | None] = {}
        """The release chosen for each site, keyed by the name of the file that lists the site's releases."""
        self.basis: dict[str, int] = {}
        """The version (0 if absent) of each release or rules file that this request depends on, for
        validating cached results. Empty outside deployed sites."""

    @property
    def is_private(self) -> bool:
        """True if the request gets a preview or an earlier release, which shared caches must not store."""
        choices = filter(None, self._choices.values())
        return any(each.release is not each.current or not each.release.shown_at for each in choices)

    @property
    def is_deployed(self) -> bool:
        """True if the requested page belongs to a site version published with `dws deploy`."""
        return self._choice(self._name) is not None

    async def locate(self, names: list[str]) -> LookupResult:
        """Look up a request's candidate pages, with their passwords, `_redirects` and `_headers`."""
        rules_files = RulesCache.names(self._root)
        stored = await self._passwords.locate(names + rules_files)
        for name in stored.pages:
            if name.endswith(STATE) and name not in self._choices:
                self._choices[name] = await self._choose(stored, name)
        if not self._choices:
            return stored
        if not self.basis:
            for name in (*names_above(self._name), *rules_files):
                self.basis[name] = stored.pages[name].version if name in stored.pages else 0
        if folder := self._released_folder():
            rules_files += RulesCache.names(folder)
        lookup = await self._mapped(stored, names + rules_files)
        lookup.files = {
            name: await self._file(name, lookup.pages[name]) for name in lookup.pages.keys() & names
        }
        lookup.auth = await self._auth_files(stored, use_current=True)
        if self.is_private and auth_rule_for(lookup.first(names) or self._name, lookup.auth) is None:
            lookup.auth = await self._auth_files(stored, use_current=False)
        return lookup

    async def rules(self, lookup: LookupResult) -> Rules:
        """Return the site's redirect and header rules, plus those of a subsite that contains the URL."""

        async def rules_in(folder: str) -> Rules:
            return await self._reader.rules(folder, [lookup.pages.get(it) for it in RulesCache.names(folder)])

        rules, folder = await rules_in(self._root), self._released_folder()
        if folder and (own := await rules_in(folder)) is not NO_RULES:
            return FolderRules(rules, folder[len(self._root) :], own)
        return rules

    async def folder(self, prefix: str) -> Folder | None:
        """Return the directory listing of `prefix` in a deployed site, or None outside such sites."""
        choice = self._choice(prefix)
        if choice is None:
            return None
        files = await self._reader.files_below(choice.site, choice.release, prefix)
        return list_release_folder(files, prefix, choice.release.made_at)

    async def preview(self) -> Headers | None:
        """Return redirect headers for a URL that starts or ends previewing an inactive release, else None."""
        root = self._root
        requested, is_address, secret = self._name.partition(PREVIEW)
        # A preview URL contains the site's full prefix, and host mapping has prepended the root again.
        named = requested[len(root) :]
        is_served_here = f"{named}/".startswith(f"{root}/") or root.startswith(f"{named}/")
        for site in dict.fromkeys([requested, named if is_served_here else requested]):
            if not is_address or name_error(name := state_name(site)):
                continue
            lookup = await self._passwords.locate([name])
            if name not in lookup.pages:
                continue
            if secret == "off" or (await self._reader.state(lookup, name)).with_secret(secret):
                cookie = set_cookie(site, root, "" if secret == "off" else secret)
                return [("location", f"{url_path(site[len(root) :])}/"), ("set-cookie", cookie), NO_STORE]
        return None

    async def _choose(self, stored: LookupResult, name: str) -> _Choice | None:
        site, state = name.removesuffix(STATE), await self._reader.state(stored, name)
        releases = releases_for(visitor_of(self._fields), self._name, site, state, time.time())
        if not releases:
            return None
        current = state.current if state.current and releases[0].shown_at else releases[0]
        # States are processed nearest first. Only the site that owns the name falls back to other releases.
        if len(releases) > 1 and name in states_above(self._name) and self._choice(self._name) is None:
            page = stored.pages.get(self._name)
            for release in releases:
                if release.manifest:
                    has_it = await self._reader.blob_of(site, release, self._name) is not None
                elif any(each in stored.pages for each in states_above(site) if each != name):
                    # A release without a manifest stands for the content of the enclosing site.
                    has_it = release is releases[0]
                else:
                    has_it = page is not None and (
                        release is current or page.version <= state.replaced_version
                    )
                if has_it:
                    return _Choice(site, release, current)
            if page is not None and not releases[0].manifest:
                # The page was uploaded after a release replaced the ordinary pages.
                return _Choice(site, current, current)
        return _Choice(site, releases[0], current)

    def _choice(self, name: str) -> _Choice | None:
        """Return the chosen release of the innermost deployed site that contains `name`, or None."""
        return next((each for each in self._above(name) if each.release.manifest), None)

    def _above(self, name: str) -> Iterator[_Choice]:
        return filter(None, map(self._choices.get, states_above(name)))

    def _released_folder(self) -> str:
        """Return the folder of the deployed subsite that contains the requested page, or "" if none does."""
        choice = self._choice(self._name)
        return choice.site if choice and len(choice.site) > len(self._root) else ""

    async def _mapped(
        self, stored: LookupResult, names: list[str], *, use_current: bool = False
    ) -> LookupResult:
        pages, blobs = {}, {}
        for name in names:
            above = ((each.site, each.current if use_current else each.release) for each in self._above(name))
            if deployed := next(((site, release) for site, release in above if release.manifest), None):
                if blob := await self._reader.blob_of(*deployed, name):
                    blobs[name] = blob
            elif name in stored.pages:
                pages[name] = stored.pages[name]
        located = await self._reader.locate(list(blobs.values()))
        pages |= {name: located.pages[blob] for name, blob in blobs.items()}
        return LookupResult(pages, stored.later | located.later)

    async def _auth_files(self, stored: LookupResult, *, use_current: bool) -> AuthFiles:
        files = await self._mapped(stored, list(stored.auth), use_current=use_current)
        return {file: await self._passwords.read(page) for file, page in files.pages.items()}

    async def _file(self, name: str, page: Page) -> ReleasedFile:
        key, siblings = name, None
        visitor, above = visitor_of(self._fields), list(self._above(name))
        # A page may load assets from the sites that enclose its own.
        due = (cookie_for(visitor, self._name, each.site, self._root, each.release) for each in above)
        cookies = tuple(filter(None, due))
        if choice := self._choice(name):
            siblings = {
                encoding: blob
                for encoding, suffix in SUFFIXES.items()
                if (blob := await self._reader.blob_of(choice.site, choice.release, name + suffix))
            }
            key = f"{page.name}{name}\n{siblings}"
        variant = f"{list(self.basis.values())}{cookies}"
        return ReleasedFile(name, key, siblings, variant, cookies, is_in_release=bool(above))
