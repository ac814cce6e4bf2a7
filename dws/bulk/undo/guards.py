"""Tells the exposure review which pages an undo affects, and what protected them."""

from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from typing import Final

from dws.access.exposure import Transition, can_protect, guarded_prefix, protected_folder
from dws.access.readers import Barrier, Reach
from dws.bulk.claim import BulkCalls
from dws.bulk.review import NewGuards, Past, Review, exposure_hazards
from dws.bulk.undo.audit import AuditTrail
from dws.bulk.undo.plan import UndoChange, change_for
from dws.bulk.undo.publication import check_unpublished, opened_paths, returning_paths
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.hazards import Unsafe, exposure
from dws.primitives.plurals import names_text
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import VersionList, Versions, View
from dws.protocol.names import is_below, site_of
from dws.protocol.releases import is_state, read_state
from dws.runtime.spill import SpilledMap
from dws.sdk.calls import ClientCalls
from dws.sdk.inputs.name_order import unusual_first
from dws.sdk.paging import pages_of, versions_of
from dws.sdk.stored_guards import guards_above
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import ROOT

_CAUSES: Final = {
    Barrier.PASSWORD_FILE: ("it had a password from {guard}", "bring that file back first"),
    Barrier.RULE: ("a rule in {guard} blocked it", "bring that file back first"),
    Barrier.RELEASE: ("a release hid it", "undo the whole site {site}"),
}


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
        self._review = Review(client, config, apps, NewGuards(self._changed), Reach.LATENT)

    @cached_property
    def _planned(self) -> Mapping[str, int]:
        return SpilledMap(list[tuple[str, int]], ((it.name, it.version) for it in self._changes))

    async def transition(self, names: Iterable[str]) -> Transition | None:
        """Return the guards of some pages before and after the undo, or None if the undo changes no guard."""
        return await self._review.transition(names) if self._changed else None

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
        past = Past(trail.config_at(config, self._at), earlier, closed)
        async for found in self._review.pages(
            ((it.name, it.name) for it in self._changes if it.version), past
        ):
            name, guard = found.name, found.source
            if found.barrier in (Barrier.PRIVACY, Barrier.PASSWORD):
                if name not in ended_at or trail.was_open(config, name, ended_at[name]):
                    continue
                cause, remedy = (
                    "it was not public when it was removed or replaced",
                    "protect the folder first",
                )
            elif guard in closed:
                cause, remedy = f"{guard} may have protected it, and is lost", "protect the file first"
            else:
                cause, remedy = (
                    it.format(guard=guard, site=guarded_prefix(guard)) for it in _CAUSES[found.barrier]
                )
            shown = guarded_prefix(name) or name
            raise Unsafe([exposure(f"{shown} would come back unprotected, but {cause}", remedy)])

    async def check_staying(self, left: Collection[str], skipped: Iterable[str]) -> None:
        """Raise Refused if the undo takes the protection from a newer page that it does not change.

        Such pages are those in `left`, those in the `skipped` top-level folders, and those beside the target.
        """
        prefixes = set(map(protected_folder, self._changed))
        await self._check_pages(left)
        for folder in skipped if ROOT in prefixes else ():
            async for listing in pages_of(self._client, f"/{folder}/"):
                await self._check_pages([it.name for it in listing.records])
        for prefix in (it for it in prefixes if not it.startswith(self._folder)):
            request = Versions(prefix, View.CHANGED, LIST_MAX_ENTRIES, at=self._at)
            async for reply in versions_of(self._client, request):
                await self._check_pages([*(it.name for it in reply.versions), *(reply.forgotten or ())])

    async def check_ended_rules(self) -> None:
        """Raise Unsafe if the undo ends a password or a blocking rule, so that anyone can read some pages."""
        # `check_restored` judges the pages that get their earlier content back.
        exposures = self._review.all((), lambda name: name in self._planned)
        ended = (
            it async for it in exposures if it.reach is Reach.PUBLIC and it.barrier is not Barrier.RELEASE
        )
        if (hazards := await exposure_hazards(ended)) and not await self._is_resumed():
            raise Unsafe(hazards)

    async def _is_resumed(self) -> bool:
        """Return True if an interrupted run has passed the review, and so may have restored some pages."""
        changes = await self._client.internal.sibling(BulkCalls).bulk_changes()
        own = (it for it in changes if it.kind == "undo" and self._folder in it.folders)
        return any(word.startswith(f"@{int(self._at)}") for it in own for word in it.arguments)

    async def check_new_domains(self) -> None:
        """Raise Refused if the undo ends a release, and a newer domain would then serve private files."""
        if not (states := {it: version for it, version in self._changed.items() if is_state(it)}):
            return
        _, after = await self._review.transition(())
        for state in (it for it in states if not after.hiding_state(guarded_prefix(it))):
            await check_unpublished(self._client, guarded_prefix(state), self._planned, self._at)

    async def check_live_passwords(self) -> None:
        """Raise Refused if the undo would publish a file that the active release protects."""
        for name in filter(is_state, self._changed):
            site, version = site_of(name), self._planned[name]
            earlier = read_state(await self._client.get(name, version=version)) if version else None
            if paths := await opened_paths(self._client, site, earlier, self._planned):
                text = f"{site}{paths[0]} would lose the password that the live release gives it"
                remedy = f"use `dws rollback {site}/`, which keeps it, or run `dws password set` first"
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

    async def _check_pages(self, names: Collection[str]) -> None:
        async for found in self._review.pages((it, it) for it in names if self._changed):
            if any(await self._client.stat([found.name])):
                text = f"{found.name} would stay as it is, but lose the protection of {found.source}"
                raise Unsafe([exposure(text, "remove the file first")])

    async def _ask(self, name: str, view: View) -> VersionList:
        return await versions_of(self._client, Versions(name, view, 1, at=self._at, exact=True)).next()
