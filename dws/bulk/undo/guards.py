"""Finds the guards before and after an undo, and refuses one that would publish protected content."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from dws.access.basic_auth import names_above
from dws.access.exposure import Transition, guarded_prefix, is_password_file
from dws.bulk.undo.plan import UndoChange, change_for
from dws.bulk.undo.publication import check_unpublished, opened_paths
from dws.errors import Refused
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import VersionList, Versions, View
from dws.protocol.names import is_below, site_of
from dws.protocol.releases import is_state, read_state
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of, versions_of
from dws.sdk.stored_guards import GuardReader
from dws.tenancy.records import ROOT, Bucket

_OVERRIDE: Final = "use `dws undo --allow-public` to publish it"


class UndoGuards:
    """The guards that matter to `changes`, which bring the page or folder `target` back to the time `at`."""

    def __init__(
        self, client: ClientCalls, buckets: Mapping[str, Bucket], target: str, at: float,
        changes: Sequence[UndoChange],
    ) -> None:  # fmt: skip
        self._client = client
        self._reader = GuardReader(client, buckets)
        self._folder = target.removesuffix("/") + "/"
        self._at = at
        self._changes = changes
        self._changed = {it.name: it.version for it in changes if guarded_prefix(it.name)}

    async def transition(self, names: Iterable[str]) -> Transition | None:
        """Return the guards of some pages before and after the undo, or None if the undo changes no guard."""
        if not self._changed:
            return None
        now = await self._reader.current_above(names)
        return Transition(await self._reader.read(now), await self._reader.read(now | self._changed))

    async def check_restored(self, left: Iterable[str], purged: Iterable[str]) -> None:
        """Raise Refused if a page would come back without the protection that it had.

        `left` has the pages that cannot be brought back, and `purged` those whose history was purged since.
        """
        earlier: dict[str, int] = {}
        closed = set(filter(guarded_prefix, left))
        for guard in filter(guarded_prefix, purged):
            if not (await self._ask(guard, View.AT)).versions:
                closed.add(guard)
        for guard in (it for it in names_above(self._folder) if not is_below(it, self._folder)):
            reply = await self._ask(guard, View.CHANGED)
            earlier |= {it.name: change_for(it).version for it in reply.versions}
            closed.update(reply.forgotten or ())
        if not (earlier or closed):
            return
        names = [it.name for it in self._changes if it.version]
        after = await self._reader.current_above(names) | self._changed
        change = Transition(await self._reader.read(after | earlier, closed), await self._reader.read(after))
        for name in filter(change.exposes, names):
            guard = change.lost_guard(name)
            if guard in closed:
                cause = f"{guard} may have protected it, and is lost; protect the page first"
            elif is_password_file(guard):
                cause = f"it had a password from {guard}; bring that file back first"
            else:
                cause = f"a release hid it; undo the whole site {guarded_prefix(guard)}"
            raise Refused(f"{name} would come back unprotected, but {cause}, or {_OVERRIDE}")

    async def check_staying(self, left: Collection[str], skipped: Iterable[str]) -> None:
        """Raise Refused if the undo takes the protection from a newer page that it does not change.

        Such pages are those in `left`, those in the `skipped` top-level folders, and those beside the target.
        """
        prefixes = set(map(guarded_prefix, self._changed))
        await self._check_pages(left)
        for folder in skipped if ROOT in prefixes else ():
            async for listing in pages_of(self._client, f"/{folder}/"):
                await self._check_pages([it.name for it in listing.records])
        for prefix in (it for it in prefixes if not it.startswith(self._folder)):
            request = Versions(prefix, View.CHANGED, LIST_MAX_ENTRIES, at=self._at)
            async for reply in versions_of(self._client, request):
                await self._check_pages([*(it.name for it in reply.versions), *(reply.forgotten or ())])

    async def check_new_domains(self) -> None:
        """Raise Refused if the undo ends a release, and a newer domain would then serve private files."""
        if not (states := {it: version for it, version in self._changed.items() if is_state(it)}):
            return
        after = await self._reader.read(states)
        planned = {it.name: it.version for it in self._changes}
        for state in (it for it in states if not after.hiding_state(guarded_prefix(it))):
            await check_unpublished(self._client, guarded_prefix(state), planned, domains_since=self._at)

    async def check_live_passwords(self) -> None:
        """Raise Refused if the undo would publish a file that the active release protects."""
        planned = {it.name: it.version for it in self._changes}
        for name in filter(is_state, self._changed):
            site, version = site_of(name), planned[name]
            earlier = read_state(await self._client.get(name, version=version)) if version else None
            if paths := await opened_paths(self._client, site, earlier, planned):
                raise Refused(
                    f"{site}{paths[0]} would lose the password that the live release gives it; use `dws"
                    f" rollback {site}/`, which keeps it, or run `dws password set` first, or {_OVERRIDE}"
                )

    async def _check_pages(self, names: Collection[str]) -> None:
        if (change := await self.transition(names)) is None:
            return
        for page in filter(None, await self._client.stat(filter(change.exposes, names))):
            name = page.record.name
            raise Refused(
                f"{name} would stay as it is, but lose the protection of {change.lost_guard(name)};"
                f" remove the page first, or {_OVERRIDE}"
            )

    async def _ask(self, name: str, view: View) -> VersionList:
        return await versions_of(self._client, Versions(name, view, 1, at=self._at, exact=True)).next()
