"""Stores and downloads the blobs of releases (files named by digest), and finds missing and unused ones.

A blob counts as present only if its content matches the digest in its name. The cost of checking a release
depends on how much it differs from the active release, not on the size of the site.
"""

from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Container,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from blake3 import blake3
from msgspec import Struct

from dws.access.site_rules import FILE_MAX_BYTES, NO_RULES, Rules
from dws.deploy.hashed_assets import is_hashed_asset, overrides_lifetime
from dws.errors import BadRequest, ConfigError, IntegrityError, NotFound, OverBound, SourceChanged
from dws.primitives.grouping import grouped
from dws.protocol import releases
from dws.protocol.limits import CHUNK_BYTES, LOCATE_MAX_NAMES
from dws.protocol.messages import ABSENT, PageStat, Span
from dws.protocol.names import FILES, check_path
from dws.protocol.releases import (
    File,
    Release,
    SiteState,
    blob_name,
    claim_name,
    missing_blobs,
    read_state,
    state_name,
)
from dws.protocol.urls import HEADERS, is_rules_file
from dws.sdk.calls import ClientCalls
from dws.sdk.inputs.sources import SizedStream
from dws.sdk.paging import pages_of
from dws.sdk.transfers import Source

if TYPE_CHECKING:
    from dws.sdk.client import Client

#: Manifest parts, of up to 1 MiB each, that are fetched and decoded in one go. In a gateway,
#: visitors wait during that time.
_PARTS_AT_ONCE: Final = 32


class ReleaseCheck(NamedTuple):
    """The digests of a release's missing files or, if none is missing, its file count and total size."""

    lacking: set[bytes]
    files: int = 0
    size_bytes: int = 0


class ReleaseBlobs:
    """Stores a site's deployed files, each named by its content hash. `known` caches release file lists."""

    def __init__(self, client: ClientCalls, site: str, known: Mapping[bytes, bytes] | None = None) -> None:
        self._client = client
        self._site = site
        self._known = known or {}

    async def store(
        self, blobs: Iterable[bytes], *, spread: bool = False, metadata: Container[int] = ()
    ) -> None:
        """Store blobs. `metadata` has the indexes of those that every web server should get."""
        named = [(self._name(blake3(blob).digest()), blob) for blob in blobs]
        everywhere = [name for index, (name, _) in enumerate(named) if index in metadata]
        await self._put(dict(named), spread=spread, metadata=everywhere)

    async def store_large(self, digest: bytes, source: Path | SizedStream) -> None:
        """Upload a large file, named by its hash, unless it is stored. Raises Conflict if uploads race."""
        name = self._name(digest)
        [present] = await self._client.stat([name])
        # Never replace a valid copy, because `source` may not match `digest`.
        if not (present and _is_readable_with_digest(present, digest)):
            version = present.record.version if present else ABSENT
            await self._put({name: source}, {name: version})

    async def adopt(self, digests: Mapping[str, bytes], *, spread: bool = False) -> list[bytes]:
        """Save an upload by copying pages that were stored without a deploy into the site's release storage.
        `digests` maps each page's path to its expected content hash. Return the hashes not copied."""
        for path in digests:
            check_path(self._site, path)
        pages = await self._client.stat([self._site + path for path in digests])
        spans = {
            self._name(digest): Span(page.record.name, page.record.version, 0, page.record.size)
            for digest, page in zip(digests.values(), pages, strict=True)
            if page and _is_readable_with_digest(page, digest)
        }
        try:
            if spans:
                rules = {self._name(digest) for path, digest in digests.items() if is_rules_file(path)}
                await self._put(spans, spread=spread, metadata=rules & spans.keys())
        except SourceChanged:
            return list(digests.values())
        return [digest for digest in digests.values() if self._name(digest) not in spans]

    async def check(self, manifest: bytes, shown: Release | None) -> ReleaseCheck:
        """Find the files of a new release that are not stored yet. Files shared with the active release
        (`shown`) are assumed to be stored, unless the cluster has lost every replica of some page."""
        if shown is None or not shown.manifest or (await self._client.status()).page_copies[0]:
            return await self._check(manifest, None)
        try:
            return await self._check(manifest, shown)
        except NotFound:  # a part of the active release's manifest is missing
            return await self._check(manifest, None)

    async def survey(self, manifests: set[bytes]) -> tuple[list[str], list[bytes]]:
        """Return the stored files that none of these releases uses, and the hashes of files they lack."""
        parts = await self._parts(*manifests)
        files = {file.digest async for _, file in self._files(parts)}
        unseen = {self._name(digest): digest for digest in manifests | parts | files}
        stored = pages_of(self._client, self._name(b"")).records()
        unused = [record.name async for record in stored if not unseen.pop(record.name, None)]
        return unused, list(unseen.values())

    async def files(self, manifest: bytes) -> dict[str, File]:
        """Return the files of a release by path."""
        return {path: file async for path, file in self._files(await self._parts(manifest))}

    async def known_files(self, manifest: bytes) -> dict[str, File]:
        """Validate and return the files of a release whose file list is `known` instead of stored."""
        if manifest not in self._known or not (parts := await self._parts(manifest)) <= self._known.keys():
            raise BadRequest("the request lacks a part of the release's file list")
        files: dict[str, File] = {}
        async for path, file in self._files(parts):
            check_path(self._site, path)
            files[path] = file
            releases.check_count(len(files))
        return files

    async def parts_beside(
        self, manifest: bytes, known: Collection[bytes], max_bytes: int
    ) -> dict[bytes, bytes]:
        """Return the parts of a file list by digest, up to a total size. Those that are `known` are empty."""
        digests = await self._parts(manifest)
        parts = dict.fromkeys(digests.intersection(known), b"")
        async for data in self._read(digests.difference(known)):
            if (max_bytes := max_bytes - len(data)) < 0:
                break
            parts[blake3(data).digest()] = data
        return parts

    async def paths(self, manifest: bytes) -> AsyncIterator[str]:
        async for path, _ in self._files(await self._parts(manifest)):
            yield path

    async def difference(
        self, old: bytes, new: bytes, on_added: Callable[[str], None] = lambda path: None
    ) -> tuple[dict[str, File], dict[str, File]]:
        """Return the files that `new` adds or replaces, and those that only `old` has."""
        old_parts, new_parts = await self._parts(old), await self._parts(new)
        rest = {path: file async for path, file in self._files(old_parts - new_parts)}
        written: dict[str, File] = {}
        async for path, file in self._files(new_parts - old_parts):
            if (before := rest.pop(path, None)) is None:
                on_added(path)
            if before != file:
                written[path] = file
        return written, rest

    async def changed_assets(self, manifest: bytes, state: SiteState) -> list[str]:
        """Return the paths to which a new release gives other content than browsers have cached for good."""
        published = {each.manifest for each in state.releases if each.manifest and each.shown_at}
        if not published:
            return []
        parts = await self._parts(manifest)
        active = await self._parts(state.current.manifest) if state.current and state.hides_pages else set()
        new = {path: file async for path, file in self._files(parts - active) if is_hashed_asset(path)}
        async for path, file in self._files(active - parts if new else ()):
            if new.get(path) == file:
                del new[path]
        earlier = await self._parts(*published) - parts if new else ()
        changed = {path async for path, file in self._files(earlier) if new.get(path, file) != file}
        rules = Rules.parse(headers=await self.rule_file(manifest, f"/{HEADERS}")) if changed else NO_RULES
        return sorted(
            it for it in changed if not overrides_lifetime(dict(rules.headers(it)), rules.removed(it))
        )

    async def rule_file(self, manifest: bytes, path: str) -> bytes:
        """Return the content of a release's rule file. It is empty if the file is absent or too large."""
        data = await self.head(manifest, path)
        return data if len(data) <= FILE_MAX_BYTES else b""

    async def head(self, manifest: bytes, path: str) -> bytes:
        """Return a release's rule file, or b"". An oversized file is cut off one byte past the limit."""
        files = await self.files_at(manifest, [path])
        if not files or not files[0].size:
            return b""
        digest = files[0].digest
        return self._known.get(digest) or await self._client.get(self._name(digest), end=FILE_MAX_BYTES + 1)

    async def files_at(self, manifest: bytes, paths: list[str]) -> list[File]:
        """Return the files that a release has at some paths. Raises NotFound if its file list is lost."""
        [index] = [releases.read_manifest(data) async for data in self._read([manifest])]
        return [file async for path, file in self._files(set(map(index.part_of, paths))) if path in paths]

    async def _put(
        self, blobs: Mapping[str, Source], conditions: Mapping[str, int] | None = None, spread: bool = False,
        metadata: Iterable[str] = (),
    ) -> None:  # fmt: skip
        """Store blobs under the deploy's claim, except those that replace one, which a release may need."""
        claim, *pages = await self._client.stat([claim_name(self._site), *blobs])
        new = (name for name, page in zip(blobs, pages, strict=True) if page is None)
        claimed = dict.fromkeys(new, claim.record.modified) if claim else {}
        conditions = {**(conditions or {}), **dict.fromkeys(claimed, ABSENT)}
        types = dict.fromkeys(metadata, releases.METADATA_TYPE)
        await self._client.put(
            blobs, conditions=conditions, content_types=types, modified=claimed, atomic=not spread
        )

    async def _check(self, manifest: bytes, base: Release | None) -> ReleaseCheck:
        if lacking := await self._missing_manifest_blobs({manifest}):
            return ReleaseCheck(lacking)
        parts = await self._parts(manifest)
        base_parts = await self._parts(base.manifest) if base else set()
        # A gateway has no copy of its own, so it also needs the parts that `base` should have stored.
        if lacking := await self._missing_manifest_blobs(parts):
            return ReleaseCheck(lacking)
        files, size_bytes = (base.files, base.size_bytes) if base else (0, 0)
        old, new = set[File](), set[File]()
        async for _, file in self._files(base_parts - parts):
            files, size_bytes = files - 1, size_bytes - file.size
            old.add(file)
        async for path, file in self._files(parts - base_parts):
            check_path(self._site, path)
            files, size_bytes = files + 1, size_bytes + file.size
            releases.check_count(files)
            new.add(file)
        new -= old
        present = await self._present({file.digest for file in new})
        return ReleaseCheck({file.digest for file in new - present}, files, size_bytes)

    async def _missing_manifest_blobs(self, digests: set[bytes]) -> set[bytes]:
        """Return those `digests` that are not stored. Each is the hash of a release's manifest (its file
        list) or of a piece of it. Raise OverBound if a stored one exceeds the size limit."""
        present = await self._present(digests)
        if any(each.size > releases.PART_MAX_BYTES for each in present):
            raise OverBound(f"a manifest or manifest part exceeds the {releases.PART_MAX_BYTES:,} byte limit")
        return digests - {each.digest for each in present}

    async def _present(self, digests: Iterable[bytes]) -> set[File]:
        """Return the digest and size of each of these files that is stored with a readable copy."""
        present = set[File]()
        # Query in groups to limit memory use.
        for some in grouped(digests, LOCATE_MAX_NAMES):
            for digest, page in zip(some, await self._client.stat(map(self._name, some)), strict=True):
                if page and _is_readable_with_digest(page, digest):
                    present.add(File(digest, page.record.size))
        return present

    async def _parts(self, *manifests: bytes) -> set[bytes]:
        return {part async for data in self._read(manifests) for part in releases.read_manifest(data).parts}

    async def _files(self, parts: Iterable[bytes]) -> AsyncIterator[tuple[str, File]]:
        async for data in self._read(parts):
            for entry in releases.read_part(data).items():
                yield entry

    async def _read(self, digests: Iterable[bytes]) -> AsyncIterator[bytes]:
        for some in map(set, grouped(digests, _PARTS_AT_ONCE)):
            fetched = await self._client.get_many([self._name(each) for each in some - self._known.keys()])
            for data in (*fetched.values(), *(self._known[each] for each in some & self._known.keys())):
                yield data

    def _name(self, digest: bytes) -> str:
        return blob_name(self._site, digest)


def _is_readable_with_digest(page: PageStat, digest: bytes) -> bool:
    return page.record.digest == digest and page.live_copies > 0


class IncompleteSite(NamedTuple):
    """A site with a release whose files are missing or damaged. `site` has no trailing slash."""

    site: str
    reason: str

    def text(self, where: str) -> str:
        return f"site {self.site}/ is incomplete in {where}: {self.reason}"


def incomplete_site(site: str, state: SiteState, missing: dict[int, set[bytes]]) -> IncompleteSite | None:
    if not missing:
        return None
    numbers = ", ".join(f"{number} (shown)" if number == state.shown else str(number) for number in missing)
    count = len(set().union(*missing.values()))
    blobs = "1 stored file is" if count == 1 else f"{count:,} stored files are"
    return IncompleteSite(site, f"{blobs} missing from release{'s' * (len(missing) > 1)} {numbers}")


def missing_in_cluster(client: "Client", site: str, state: SiteState) -> dict[int, set[bytes]]:
    """Return the digests of a site's release files that the cluster lacks, by release number.

    A page without a live copy counts as present here, because `dws doctor` reports such pages separately.
    """
    records = client.list(blob_name(site, b""))
    present = {record.digest for record in records if record.name == blob_name(site, record.digest)}
    return missing_blobs(state, present, partial(_read_from_cluster, client, site))


def check_site(client: "Client", site: str) -> IncompleteSite | None:
    """Return what is wrong with a site in the cluster, or None if it is complete or has no releases."""
    try:
        before = _current_state(client, site)
        missing = missing_in_cluster(client, site, before)
        after = _current_state(client, site)
    except IntegrityError as error:
        return IncompleteSite(site, str(error))
    # A deploy may have dropped a release during the check, and removed its blobs.
    return incomplete_site(
        site, after, {number: missing[number] for number in missing if after.release(number)}
    )


def _current_state(client: "Client", site: str) -> SiteState:
    try:
        return read_state(client.get(state_name(site)))
    except NotFound:
        return SiteState()


def _read_from_cluster(
    client: "Client", site: str, digests: Sequence[bytes]
) -> Iterator[tuple[bytes, bytes]]:
    for group in grouped(digests, _PARTS_AT_ONCE):
        names = {blob_name(site, digest): digest for digest in group}
        try:
            pages = client.get_many(list(names))
        except NotFound:
            pages = {}
            for name in names:
                with suppress(NotFound):  # the caller reports an omitted blob as missing
                    pages[name] = client.get(name)
        yield from ((names[name], data) for name, data in pages.items())


#: The number of small files that are fetched with one request.
_FILES_AT_ONCE: Final = 64


class ReleaseFile(Struct, frozen=True):
    """A file of a release.

    Attributes:
        path: Its path within the site, such as `/index.html`.
        digest: The BLAKE3 hash of its content.
        page: The name of the page that stores its content, for `Client.get` and `Client.open`.
    """

    path: str
    size: int
    digest: bytes
    page: str


async def list_files(client: ClientCalls, site: str, release: Release) -> list[ReleaseFile]:
    """Return the files of a release, sorted by path."""
    if not release.manifest:
        pages = pages_of(client, f"{site}/", FILES).records()
        return [ReleaseFile(it.name.removeprefix(site), it.size, it.digest, it.name) async for it in pages]
    files = sorted((await ReleaseBlobs(client, site).files(release.manifest)).items())
    return [ReleaseFile(path, it.size, it.digest, blob_name(site, it.digest)) for path, it in files]


async def download_files(client: ClientCalls, files: list[ReleaseFile], directory: Path) -> None:
    """Write files below a directory that is empty or does not exist yet. This blocks on the disk."""
    if directory.exists() and (not directory.is_dir() or any(directory.iterdir())):
        raise ConfigError(f"cannot download a release to {directory}: it is not an empty directory")
    for file in files:
        # Any client that may write can store a file list, so a path could lead out of the directory.
        check_path("/-", file.path)  # Any site will do, but the root has stricter rules.
    for folder in {(directory / file.path[1:]).parent for file in files}:
        folder.mkdir(parents=True, exist_ok=True)
    small = [file for file in files if file.size <= CHUNK_BYTES]
    for some in grouped(small, _FILES_AT_ONCE):
        pages = await client.get_many([file.page for file in some])
        for file in some:
            (directory / file.path[1:]).write_bytes(pages[file.page])
    for file in files:
        if file.size > CHUNK_BYTES:
            await client.download(file.page, directory / file.path[1:])
