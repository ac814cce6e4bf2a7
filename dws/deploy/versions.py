"""Reads what a site serves with a given release: its files, and who can read them.

A version is named by its release's manifest. An empty manifest stands for the site without a release, which
serves a folder of an outer site's release, or else its ordinary pages.
"""

import re
import secrets
from collections.abc import AsyncIterator, Callable, Container, Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple

from dws.access.basic_auth import states_above
from dws.access.guard_files import is_password_file, is_redirects_file
from dws.access.password_lines import PasswordFiles, parsed_passwords, password_layout
from dws.access.password_settings import setting_for
from dws.access.secret_files import is_opaque
from dws.access.site_rules import FILE_MAX_BYTES, Rewrite, Rules
from dws.access.visibility import is_among, is_public, public_prefixes, visibility, was_public
from dws.deploy.blobs import ReleaseBlobs
from dws.errors import IntegrityError, NotFound, OverBound, Refused, Unavailable
from dws.hazards import Hazard
from dws.primitives.plurals import counted
from dws.protocol.limits import MIB
from dws.protocol.messages import Record
from dws.protocol.names import FILES, site_of
from dws.protocol.releases import FRONT_PAGES, File, Release, SiteState, read_state, state_name
from dws.protocol.urls import is_rules_file
from dws.routing.exposures import lost_backend_guard, lost_guard
from dws.routing.readers import Readers
from dws.sdk.all_calls import AllCalls
from dws.sdk.paging import pages_of
from dws.sdk.publication import FILES_MAX, StoredFile, secret_hazards_among
from dws.sdk.stored_guards import guards_above
from dws.tenancy.config import ClusterConfig, is_in_site
from dws.tenancy.records import Domain

#: The errors of a version that is damaged, or too large to compare.
UNREADABLE: Final = (IntegrityError, NotFound, OverBound, Unavailable)
#: A wildcard, a placeholder, or a letter that has another Unicode form.
_LITERAL_END: Final = re.compile(r"[*:]|.?[^ -~]")
_INNER_DOMAINS_MAX: Final = 100
_HEADERS_FILES_MAX: Final = 1_000
_HEADERS_MAX_BYTES: Final = 4 * MIB


class Loss(NamedTuple):
    """A file, or a path of a backend, that loses its last guard. It `is_open` if anyone can then read it."""

    path: str
    had_password: bool
    is_open: bool


def changed_guards(old: PasswordFiles, new: PasswordFiles) -> Iterator[str]:
    """Yield name patterns that cover all files whose guard may end if rule files replace the `old` ones."""
    has_same_paths = password_layout(old) == password_layout(new)
    for name, passwords in parsed_passwords(old).items():
        if not has_same_paths or any(it.error for it in passwords.folders.values()):
            yield from (name.rpartition("/")[0] + it for it in passwords.folders)
    for name in (it for it in old if is_redirects_file(it) and old[it] != new.get(it)):
        rules = Rules.parse(old[name])
        forced = (it for origin, it in rules.denials if rules.forced_target(it, "", origin))
        yield from (name.rpartition("/")[0] + it for it in forced)


class SiteVersions:
    """A reader for one deploy step. It keeps what it has read."""

    def __init__(self, client: AllCalls, site: str, blobs: ReleaseBlobs) -> None:
        self.site = site
        self.blobs = blobs
        self.page_versions: dict[str, int] = {}
        """The versions of the ordinary password files that were read."""
        self.client = client
        self._config: ClusterConfig | None = None
        self._rule_files: dict[bytes, PasswordFiles] = {}
        self._around: tuple[PasswordFiles, list[str]] | None = None
        """The rule files above the site, and the prefixes of its apps."""

    async def config(self) -> ClusterConfig:
        self._config = self._config or await self.client.internal.config()
        return self._config

    async def losses(self, old: bytes, new: bytes, old_paths: Mapping[str, str]) -> AsyncIterator[Loss]:
        """Yield what loses its guard if one version replaces another. `old_paths` has the renamed files."""
        site, old_files, new_files = self.site, await self.rule_files(old), await self.rule_files(new)
        if old_files == new_files and not old_paths:
            return
        before, after = await self._readers(old), await self._readers(new)
        # Other files keep their guards unless they are renamed, so the matcher is not asked about them.
        starts = tuple(
            _LITERAL_END.split(it.lower())[0].rstrip("/") for it in changed_guards(old_files, new_files)
        )
        if starts or old_paths:
            async for path in self.paths(new):
                name = site + path
                if path in old_paths or name.lower().startswith(starts):
                    origins = (site + it for it in dict.fromkeys((old_paths.get(path, path), path)))
                    if origin := next((it for it in origins if lost_guard(before, after, it, name)), ""):
                        shown = origin.removeprefix(site) if old else path
                        yield Loss(shown, bool(before.passwords(origin)), after.is_open(name))
        for name in {*before.examples(f"{site}/"), *after.examples(f"{site}/")}:
            if lost_backend_guard(before, after, name):
                yield Loss(name.removeprefix(site), bool(before.passwords(name)), True)

    async def rule_files(self, manifest: bytes) -> PasswordFiles:
        """Return the rule files that apply in a version. A release's `_redirects` file is at its root."""

        def applies(path: str) -> bool:
            return is_password_file(path) or (path == "/_redirects" if manifest else is_redirects_file(path))

        if manifest not in self._rule_files:
            self._rule_files[manifest] = await self.read(manifest, applies)
        return self._rule_files[manifest]

    async def moved_pages(self, manifest: bytes) -> dict[str, str]:
        """Map the files of a first release to the ordinary pages with their content under other paths."""
        files = await self.blobs.files(manifest)
        paths, found = {file: path for path, file in files.items() if file.size}, {}
        async for record in pages_of(self.client, f"{self.site}/", FILES).records():
            path = record.name.removeprefix(self.site)
            if path not in files and (new_path := paths.get(File(record.digest, record.size))):
                found[new_path] = path
        return found

    async def read(self, manifest: bytes, is_wanted: Callable[[str], bool]) -> dict[str, bytes]:
        """Return the content of some rule files by name. `is_wanted` chooses them by their paths."""
        files, size_bytes = {}, 0
        async for path in self.paths(manifest):
            if is_wanted(path):
                name = self.site + path
                files[name] = await (self.blobs.head(manifest, path) if manifest else self._served(name))
                size_bytes += len(files[name])
                if len(files) > _HEADERS_FILES_MAX or size_bytes > _HEADERS_MAX_BYTES:
                    limit = f"{_HEADERS_FILES_MAX:,} files and {_HEADERS_MAX_BYTES:,} bytes"
                    raise OverBound(f"too many rule files to compare (limit: {limit})")
        return files

    def assume(self, manifest: bytes, files: PasswordFiles) -> None:
        """Let later reviews see a version with the rule files that a rollback gives it."""
        self._rule_files[manifest] = files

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
        return f"{outer[0]}/" if outer and [it async for it in self.paths(b"")] else ""

    async def domains_of_inner_pages(self) -> list[str]:
        """Return the domains that serve ordinary pages from a folder inside this site."""
        folder, hosts = f"{self.site}/", list[str]()
        domains = (await self.config()).in_use(Domain)
        inner = (it for it in domains if it.prefix.startswith(folder) and it.prefix != folder)
        for domain in islice(inner, _INNER_DOMAINS_MAX):
            states = [it for it in states_above(domain.prefix) if len(it) > len(state_name(self.site))]
            if not any(await self.client.stat(states)):
                if (await self.client.listing(domain.prefix, limit=1, kinds=FILES)).records:
                    hosts.append(domain.host)
        return hosts

    async def paths(self, manifest: bytes) -> AsyncIterator[str]:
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

    async def _readers(self, manifest: bytes) -> Readers:
        """Return who can read the files of a version."""
        site, own = self.site, await self.rule_files(manifest)
        if self._around is None:
            above = {it: await self._served(it) for it in guards_above([site]) if site and is_rules_file(it)}
            self._around = above, [site + it for it in await self.client.internal.app_paths(site)]
        files, apps = self._around
        outer = None if manifest else await self._outer_release(f"{site}/")
        released = [site] if manifest else [outer[0]] if outer else []
        return Readers(await self.config(), {**files, **own}, apps, released)

    async def _served(self, name: str) -> bytes:
        """Return the rule file that applies under a name outside this site's releases, or b""."""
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


class OrdinaryPages:
    """The pages below a site's prefix that were stored without a deploy.

    A release hides them. Neither a deploy nor a rollback publishes those that were private.
    """

    def __init__(self, client: AllCalls, site: str) -> None:
        self._client = client
        self._site = site

    async def exist(self) -> bool:
        return bool((await self._client.listing(f"{self._site}/", kinds=FILES)).records)

    async def public_prefixes(self) -> tuple[str, ...]:
        return public_prefixes(await self._client.internal.config(), self._site)

    async def as_release(self, now: float) -> Release | None:
        """Describe the public pages as a release without a manifest. Return None if there are none."""
        files = size_bytes = 0
        async for record in self.public():
            files, size_bytes = files + 1, size_bytes + record.size
        return Release(0, b"", secrets.token_hex(16), now, "", files, size_bytes) if files else None

    async def public(self) -> AsyncIterator[Record]:
        if await self.exist() and (prefixes := await self.public_prefixes()):
            async for record in self._records():
                if is_among(prefixes, record.name):
                    yield record

    async def publication_warnings(self, after_version: int = 0) -> list[str]:
        """Return a warning that counts the pages that visitors get once no release hides them, if any."""
        count, first = 0, ""
        async for record in self.public():
            if record.version > after_version:
                count, first = count + 1, first or record.name
        warning = f"this publishes {counted(count, 'file')} that a release hid, such as {first}"
        return [warning] if count else []

    async def secret_hazards(self, served: Container[bytes]) -> list[Hazard]:
        """Return the secrets among the public pages, apart from those whose digests are `served` now."""
        folder, files = f"{self._site}/", dict[str, StoredFile]()
        async for it in self.public():
            if len(files) <= FILES_MAX and not (it.digest in served or is_opaque(it.name, it.content_type)):
                files[it.name.removeprefix(folder)] = StoredFile.of(it)
        return await secret_hazards_among(self._client, folder, files.items())

    async def first_private(self) -> str:
        """Return the name of a page that visitors cannot read, or ""."""
        prefixes = await self.public_prefixes()
        return await anext((it.name async for it in self._records() if not is_among(prefixes, it.name)), "")

    async def check_activation(self, state: SiteState, release: Release, *, is_rollback: bool) -> None:
        """Raise Refused if `release`, which consists of these pages, is empty or has a private page."""
        failure, folder = f"cannot activate release {release.number}", f"{self._site}/"
        if not await self.exist():
            raise Refused(f"{failure}: its files, stored under {folder} by `dws put`, were deleted")
        if not state.hides_pages:
            return
        config = await self._client.internal.config()
        async for record in self._records():
            name = record.name
            if not is_public(config, name):
                continue
            if not was_public(config, state, release, name):
                remedy = f"move the private files out of {folder}, or deploy the files that you want to serve"
                raise Refused(f"{failure}: it would publish {name}, which was private; {remedy}")
            # Whoever stores a page in a public folder means it to be public.
            is_private = not visibility(config, name).is_open
            if is_rollback and is_private and record.version > state.replaced_version:
                raise Refused(
                    f"{failure}: it would publish {name}, which was stored while a release hid it. To publish"
                    f" all files in {folder}, run `dws release {folder} {release.number}`"
                )

    def _records(self) -> AsyncIterator[Record]:
        return pages_of(self._client, f"{self._site}/", FILES).records()
