"""Checks that an undo, also one of a site's releases, publishes no page that was or is protected."""

import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import cached_property

from dws.access.guard_files import can_protect, guarded_prefix, is_served
from dws.bulk.claim import BulkCalls
from dws.bulk.review import NewGuards, Past, Review, exposure_hazards
from dws.bulk.undo.audit import AuditTrail
from dws.bulk.undo.plan import UndoChange, change_for
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.hazards import Unsafe, exposure
from dws.primitives.plurals import names_text
from dws.protocol.messages import VersionList, Versions, View
from dws.protocol.names import FILES, is_below, site_of
from dws.protocol.releases import (
    GRACE_COMPARED_MAX,
    File,
    Release,
    SiteState,
    blob_name,
    is_state,
    read_manifest,
    read_part,
    read_state,
    state_name,
)
from dws.protocol.urls import is_rules_file
from dws.routing.exposures import Exposure, lost_guard
from dws.routing.readers import Readers
from dws.runtime.spill import SpilledList, SpilledMap
from dws.sdk.calls import ClientCalls
from dws.sdk.inputs.name_order import unusual_first
from dws.sdk.paging import pages_of, versions_of
from dws.sdk.publication import StoredFile
from dws.sdk.stored_guards import GuardReader, guards_above
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import folder_of

#: Returns the content of a file of a release, given its digest.
ReadBlob = Callable[[bytes], Awaitable[bytes]]


class UndoGuards:
    """The guards that matter to `changes`, which bring the page or folder `target` back to the time `at`."""

    def __init__(
        self, client: ClientCalls, config: ClusterConfig, target: str, at: float,
        changes: Collection[UndoChange], apps: list[str],
    ) -> None:  # fmt: skip
        self._client = client
        self._folder = target.removesuffix("/") + "/"
        self._at = at
        self._changes = changes
        self._changed = {it.name: it.version for it in changes if can_protect(it.name) and not it.is_relisted}
        self._review = Review(client, config, apps, NewGuards(self._changed))

    @cached_property
    def _planned(self) -> Mapping[str, int]:
        return SpilledMap(list[tuple[str, int]], ((it.name, it.version) for it in self._changes))

    async def readers(self, names: Iterable[str]) -> tuple[Readers, Readers] | None:
        """Return who can read some pages before and after the undo, or None if the undo changes no guard."""
        return await self._review.readers(names) if self._changed else None

    async def protects(self) -> bool:
        return await self._review.protects()

    async def check_restored(
        self, left: Iterable[str], trail: AuditTrail, ended_at: Mapping[str, float]
    ) -> None:
        """Raise Refused if a page would come back without the protection that it had.

        `left` has the pages that cannot be brought back. `ended_at` tells when each returning version
        was last current, if the trail has opened anything.
        """
        earlier: dict[str, int] = {}
        closed = set(filter(guarded_prefix, left))
        for guard in filter(guarded_prefix, trail.purged):
            if not (await self._ask(guard, View.AT)).versions:
                closed.add(guard)
        for guard in (it for it in guards_above([self._folder]) if not is_below(it, self._folder)):
            reply = await self._ask(guard, View.CHANGED)
            earlier |= {it.name: change_for(it).version for it in reply.versions}
            closed.update(reply.forgotten or ())
        config = self._review.config
        if not (earlier or closed or trail.has_opened):
            return
        past = Past(trail.readers_at(config, self._at).config, earlier, closed)
        async for found in self._review.pages(
            ((it.name, it.name) for it in self._changes if it.version), past
        ):
            name, guard = found.name, found.source
            # Any other source is a setting, which may have ended before the version did.
            if not guard.startswith("/"):
                if name not in ended_at or trail.was_open(config, name, ended_at[name]):
                    continue
                cause, remedy = (
                    "it was not public when it was removed or replaced",
                    "protect the folder first",
                )
            elif guard in closed:
                cause, remedy = f"{guard} may have protected it, and is lost", "protect the file first"
            elif is_state(guard):
                cause, remedy = "a release hid it", f"undo the whole site {guarded_prefix(guard)}"
            else:
                cause, remedy = f"{guard} guarded it", "bring that file back first"
            shown = guarded_prefix(name) or name
            raise Unsafe([exposure(f"{shown} would come back unprotected, but {cause}", remedy)])

    async def check_ended_guards(
        self, trail: AuditTrail, left: Collection[str], skipped: Collection[str]
    ) -> None:
        """Raise Unsafe if pages that stay lose a guard, or a release stops hiding private or newer pages.

        The undo cannot bring back the pages in `left`, nor those in the `skipped` top-level folders.
        """

        def is_harmful(found: Exposure) -> bool:
            if is_state(found.source):
                name = found.name
                may_be_newer = name in left or folder_of(name) in skipped or not name.startswith(self._folder)
                return may_be_newer or not trail.was_open(self._review.config, name, self._at)
            # `check_restored` judges the pages that get their earlier content back.
            return found.name not in self._planned

        restored = ((it.name, it.name) for it in self._changes if it.version and not it.is_relisted)
        exposures = self._review.all(restored, lambda name: name in self._planned)
        ended = (it async for it in exposures if is_harmful(it))
        if (hazards := await exposure_hazards(ended)) and not await self._is_resumed():
            raise Unsafe(hazards)

    async def _is_resumed(self) -> bool:
        """Return True if an interrupted run has passed the review, and so may have restored some pages."""
        changes = await self._client.internal.sibling(BulkCalls).bulk_changes()
        own = (it for it in changes if it.kind == "undo" and self._folder in it.folders)
        return any(word.startswith(f"@{int(self._at)}") for it in own for word in it.arguments)

    async def check_live_passwords(self) -> None:
        """Raise Refused if the undo would publish a file that the active release protects."""
        for name in filter(is_state, self._changed):
            site, version = site_of(name), self._planned[name]
            earlier = read_state(await self._client.get(name, version=version)) if version else None
            if paths := await _opened_paths(self._client, site, earlier, self._planned):
                text = (
                    f"{site}{paths[0]} would lose the password or the refusal that the live release gives it"
                )
                remedy = f"use `dws rollback {site}/`, which keeps passwords, or run `dws password set` first"
                raise Unsafe([exposure(text, remedy)])

    async def republication_warnings(self) -> list[str]:
        """Name the files that existing sites would serve again, such as a dump that was withdrawn."""
        warnings = []
        states = [it for it, version in self._changed.items() if version and is_state(it)]
        for site in (site_of(it.record.name) for it in await self._client.stat(states) if it):
            try:
                if paths := await returning_paths(self._client, site, self._planned):
                    warnings.append(f"{site}/ gets these files back: {names_text(unusual_first(paths))}")
            except (IntegrityError, NotFound, Unavailable) as error:
                # Going back is how a damaged site is repaired.
                warnings.append(f"cannot check which files {site}/ serves again: {error}")
        return warnings

    async def _ask(self, name: str, view: View) -> VersionList:
        return await versions_of(self._client, Versions(name, view, 1, at=self._at, exact=True)).next()


async def _opened_paths(
    client: ClientCalls, site: str, earlier: SiteState | None, planned: Mapping[str, int]
) -> list[str]:
    """Return the paths that would lose a guard of the active release if `earlier` were restored.

    Args:
        planned: The versions that pages get in the same change. 0 stands for a removal.
    """
    read = _blob_reader(client, site, planned)
    manifest = earlier.current.manifest if earlier and earlier.current else b""
    try:
        live = read_state(await client.get(state_name(site))).current
        if live is None or live.manifest in (b"", manifest):
            return []
        _, before = await _release_files(site, live.manifest, read)
    except (IntegrityError, NotFound, Unavailable):
        return []  # Going back is how a removed or damaged site is repaired.
    if not before:
        return []
    config = (await client.internal.config()).with_private(())
    reader = GuardReader(client, config.buckets)

    async def stored(names: Iterable[str]) -> dict[str, bytes | None]:
        versions = await reader.current_above(names)
        versions |= {name: it for name, it in planned.items() if can_protect(name)}
        return await reader.contents({name: it for name, it in versions.items() if is_rules_file(name)})

    outer = {name: it for name, it in (await stored([f"{site}/"])).items() if not name.startswith(f"{site}/")}
    names: Iterable[str]
    if manifest:
        names, own = await _release_files(site, manifest, read)
        after = Readers(config, outer | own, released=[site])
    else:
        names = plain = SpilledList(list[str])
        async for listing in pages_of(client, f"{site}/", FILES):
            plain.extend(it.name for it in listing.records if it.name not in planned)
        plain.extend(name for name, version in planned.items() if version and name.startswith(f"{site}/"))
        after = Readers(config, await stored(names))
    now = Readers(config, outer | before, released=[site])
    return sorted(it.removeprefix(site) for it in names if is_served(it) and lost_guard(now, after, it, it))


async def returning_paths(client: ClientCalls, site: str, planned: Mapping[str, int]) -> set[str]:
    """Return the files that a live site would serve again with the earlier releases in `planned`."""

    async def read(name: str) -> bytes:
        return await client.get(name, version=planned.get(name, 0))

    async def parts_of(releases: Iterable[Release | None]) -> set[bytes]:
        manifests = [await read(blob_name(site, it.manifest)) for it in releases if it and it.manifest]
        return {part for it in manifests for part in read_manifest(it).parts}

    async def only_in(parts: set[bytes], others: set[bytes]) -> set[str]:
        paths = {path for it in parts - others for path in read_part(await read(blob_name(site, it)))}
        for part in others if paths else ():
            paths -= read_part(await read(blob_name(site, part))).keys()
        return paths

    live, earlier = read_state(await client.get(state_name(site))), read_state(await read(state_name(site)))
    active, now = await parts_of([live.current]), time.time()
    replaced = await parts_of(live.in_grace(now)[:GRACE_COMPARED_MAX])
    revived = await only_in(await parts_of(earlier.in_grace(now)[:GRACE_COMPARED_MAX]), active | replaced)
    return revived | await only_in(await parts_of([earlier.current]), active)


async def unreviewed_files(
    client: ClientCalls, site: str, planned: Mapping[str, int]
) -> dict[str, StoredFile]:
    """Return the files that may be secrets in the release that `planned` activates, unless they are live."""
    earlier = read_state(await client.get(state_name(site), version=planned[state_name(site)])).current
    if not (earlier and earlier.manifest) or earlier.secret_files == ():
        return {}
    read, live = _blob_reader(client, site, planned), dict[str, File]()
    with suppress(IntegrityError, NotFound, Unavailable):  # The site may be removed or damaged.
        if (active := read_state(await client.get(state_name(site))).current) and active.manifest:
            live = await _files_of(active.manifest, read)
    files = (await _files_of(earlier.manifest, read)).items() - live.items()
    blobs = ((path, StoredFile.in_release(site, it)) for path, it in files if earlier.may_be_secret(path))
    return {site + path: it._replace(version=planned.get(it.page, 0)) for path, it in blobs}


async def _release_files(site: str, manifest: bytes, read: ReadBlob) -> tuple[list[str], dict[str, bytes]]:
    """Return the names of a release's files, and the content of its rule files."""
    files = {site + path: file for path, file in (await _files_of(manifest, read)).items()}
    return list(files), {name: await read(files[name].digest) for name in files if can_protect(name)}


async def _files_of(manifest: bytes, read: ReadBlob) -> dict[str, File]:
    parts = read_manifest(await read(manifest)).parts
    return {path: file for part in parts for path, file in read_part(await read(part)).items()}


def _blob_reader(client: ClientCalls, site: str, planned: Mapping[str, int]) -> ReadBlob:
    return lambda digest: client.get(name := blob_name(site, digest), version=planned.get(name, 0))
