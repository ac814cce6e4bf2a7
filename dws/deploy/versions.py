"""Reads what a site serves with a given release: its paths, and the password files that apply to them.

A version is named by its release's manifest. An empty manifest stands for the site without a release, which
serves a folder of an outer site's release, or else its ordinary pages.
"""

from collections.abc import AsyncIterator, Callable, Mapping
from itertools import islice
from typing import Final

from dws.access.basic_auth import password_files_for, states_above
from dws.access.blocking_rules import BlockingChange
from dws.access.comparison import Comparison, PasswordFiles, is_unprotected
from dws.access.exposure import Guards, is_password_file
from dws.access.password_settings import setting_for
from dws.access.site_rules import FILE_MAX_BYTES, Rewrite, Rules
from dws.deploy.blobs import ReleaseBlobs
from dws.errors import IntegrityError, NotFound, OverBound, Unavailable
from dws.protocol.limits import MIB
from dws.protocol.names import site_of
from dws.protocol.namespace import FILES
from dws.protocol.releases import FRONT_PAGES, read_state, state_name
from dws.sdk.all_calls import AllCalls
from dws.sdk.paging import pages_of
from dws.tenancy.config import ClusterConfig, is_in_site

#: The errors of a version that is damaged, or too large to compare.
UNREADABLE: Final = (IntegrityError, NotFound, OverBound, Unavailable)
_INNER_DOMAINS_MAX: Final = 100
_HEADERS_FILES_MAX: Final = 1_000
_HEADERS_MAX_BYTES: Final = 4 * MIB


class SiteVersions:
    """A reader for one deploy step. It keeps what it has read."""

    def __init__(self, client: AllCalls, site: str, blobs: ReleaseBlobs) -> None:
        self.site = site
        self.blobs = blobs
        self.page_versions: dict[str, int] = {}
        """The versions of the ordinary password files that were read."""
        self.client = client
        self._config: ClusterConfig | None = None
        self._headers: dict[bytes, PasswordFiles] = {}

    async def config(self) -> ClusterConfig:
        self._config = self._config or await self.client.internal.config()
        return self._config

    async def compare(
        self, old: bytes, new: bytes, *, old_paths: Mapping[str, str] | None = None, is_preview: bool = False
    ) -> Comparison:
        """Compare the passwords of two manifests. `old_paths` maps each renamed file to its old path."""
        before, after = await self.password_files(old), await self.password_files(new)
        config, outer = await self.config(), await self._outer_files()
        comparison = Comparison(config, self.site, outer, before, after, is_preview=is_preview)
        async for path in self._paths(new):
            comparison.add(path, old_paths.get(path, "") if old_paths else "")
        return comparison

    async def unblocked(self, old: bytes, new: bytes, old_paths: Mapping[str, str]) -> list[str]:
        """Return the files and app paths that a rule blocks in one release, but not in another."""
        change = BlockingChange(*[await self.blobs.rule_file(it, "/_redirects") for it in (old, new)])
        if not change.had_blocking_rules:
            return []
        paths = {it async for it in self._paths(new) if change.opens_file(it, old_paths.get(it, it))}
        paths.update(change.opened_app_paths(await self.client.internal.app_paths(self.site)))
        if not paths:
            return []
        config = await self.config()
        guards = Guards({**await self._outer_files(), **await self.password_files(new)})
        return sorted(it for it in paths if is_unprotected(config, guards, self.site + it))

    async def password_files(self, manifest: bytes) -> PasswordFiles:
        """Return the password files in a version."""
        if manifest not in self._headers:
            self._headers[manifest] = await self.read(manifest, is_password_file)
        return self._headers[manifest]

    async def read(self, manifest: bytes, is_wanted: Callable[[str], bool]) -> dict[str, bytes]:
        """Return the content of some rule files by name. `is_wanted` chooses them by their paths."""
        files, size_bytes = {}, 0
        async for path in self._paths(manifest):
            if is_wanted(path):
                name = self.site + path
                files[name] = await (self.blobs.head(manifest, path) if manifest else self._served(name))
                size_bytes += len(files[name])
                if len(files) > _HEADERS_FILES_MAX or size_bytes > _HEADERS_MAX_BYTES:
                    limit = f"{_HEADERS_FILES_MAX:,} files and {_HEADERS_MAX_BYTES:,} bytes"
                    raise OverBound(f"too many _headers and netlify.toml files to compare (limit: {limit})")
        return files

    async def assume(self, manifest: bytes, written: PasswordFiles) -> None:
        """Let later comparisons see a version with the password files that a rollback will write."""
        self._headers[manifest] = {**await self.password_files(manifest), **written}

    async def has_front_page(self, manifest: bytes) -> bool:
        """Return True if a release, or else the ordinary pages, have an index page or a redirect for `/`."""
        paths = [f"/{name}" for name in FRONT_PAGES]
        if not manifest:
            return any(await self.client.stat([self.site + path for path in paths]))
        if await self.blobs.files_at(manifest, paths):
            return True
        rules = Rules.parse(redirects=await self.blobs.rule_file(manifest, "/_redirects"))
        target = rules.target("/", "", page_exists=False)
        if isinstance(target, Rewrite):
            # A catch-all rule for a missing index.html or for an error page gives no front page.
            return target.status == 200 and target.path not in paths
        return target is not None

    async def protected(self, folders: list[str]) -> list[str]:
        """Return those of some folders in this site that have a password setting."""
        inside = (it for it in folders if it.startswith(f"{self.site}/"))
        return [it for it in inside if setting_for(await self.config(), it)]

    async def applies_stored(self, name: str) -> bool:
        """Return True if an ordinary `_headers` page takes effect while this site has no active release."""
        return is_in_site((await self.config()).buckets, name) and not await self._outer_release(name)

    async def outer_site_with_files(self) -> str:
        """Return the prefix of an outer site whose active release has files in this site's folder, or ""."""
        outer = await self._outer_release(f"{self.site}/")
        return f"{outer[0]}/" if outer and [it async for it in self._paths(b"")] else ""

    async def domains_of_inner_pages(self) -> list[str]:
        """Return the domains that serve ordinary pages from a folder inside this site."""
        folder, hosts = f"{self.site}/", list[str]()
        domains = (await self.config()).domains.values()
        inner = (it for it in domains if it.prefix.startswith(folder) and it.prefix != folder)
        for domain in islice(inner, _INNER_DOMAINS_MAX):
            states = [it for it in states_above(domain.prefix) if len(it) > len(state_name(self.site))]
            if not any(await self.client.stat(states)):
                if (await self.client.listing(domain.prefix, limit=1, kinds=FILES)).records:
                    hosts.append(domain.host)
        return hosts

    async def _paths(self, manifest: bytes) -> AsyncIterator[str]:
        folder = f"{self.site}/"
        if manifest:
            names = (self.site + path async for path in self.blobs.paths(manifest))
        elif outer := await self._outer_release(folder):
            site, manifest = outer
            names = (site + path async for path in ReleaseBlobs(self.client, site).paths(manifest))
        else:
            names = (it.name async for it in pages_of(self.client, folder, FILES).records())
        async for name in names:
            if name.startswith(folder):
                yield name.removeprefix(self.site)

    async def _outer_files(self) -> PasswordFiles:
        return {name: await self._served(name) for name in password_files_for(self.site) if self.site}

    async def _served(self, name: str) -> bytes:
        """Return the password file that applies under a name outside this site's releases, or b""."""
        if outer := await self._outer_release(name):
            site, manifest = outer
            return await ReleaseBlobs(self.client, site).head(manifest, name.removeprefix(site))
        [page] = await self.client.stat([name])
        if page is None or not is_in_site((await self.config()).buckets, name):
            return b""
        self.page_versions[name] = page.record.version
        return await self.client.get(name, end=FILE_MAX_BYTES + 1)

    async def _outer_release(self, name: str) -> tuple[str, bytes] | None:
        """Return the prefix and the manifest of the nearest outer site whose release covers a name."""
        states = [it for it in states_above(name) if len(it) < len(state_name(self.site))]
        for page in filter(None, await self.client.stat(states)):
            active = read_state(await self.client.get(page.record.name)).current
            if active and active.manifest:
                return site_of(page.record.name), active.manifest
        return None
