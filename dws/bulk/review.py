"""Finds the pages that a bulk change would open to more readers. `dws.access.readers` judges each page."""

from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from functools import cache
from typing import Final, NamedTuple, Self

from dws.access.blocking_rules import BlockingChange
from dws.access.comparison import as_headers
from dws.access.exposure import Transition, can_protect, is_password_file, passwords_in, protected_folder
from dws.access.password_lines import sample_paths
from dws.access.readers import Barrier, Exposure, Reach, Readers, exposure_of, reach_of
from dws.errors import Refused
from dws.primitives.grouping import grouped
from dws.protocol.limits import LOCATE_MAX_NAMES
from dws.protocol.names import folders_above, site_of
from dws.protocol.namespace import FILES, Kind, kind_of
from dws.protocol.releases import is_state
from dws.protocol.urls import is_rules_file
from dws.runtime.spill import spilled_set
from dws.sdk.calls import ClientCalls
from dws.sdk.paging import pages_of
from dws.sdk.stored_guards import GuardReader
from dws.tenancy.config import ClusterConfig

_NAMED_MAX: Final = 3


class WouldExpose(Refused):
    """A change was refused because it would publish protected content. `allow_public` overrides that."""


class NewGuards(NamedTuple):
    """What a change does to the pages that can protect others.

    Attributes:
        versions: The stored version that each gets, or 0 if it is removed.
        origins: As in `GuardReader`, for those that are moved.
        uploaded: The content of those that come from outside the cluster.
    """

    versions: Mapping[str, int] = {}
    origins: Mapping[tuple[str, int], str] = {}
    uploaded: Mapping[str, bytes] = {}


class Past(NamedTuple):
    """The protection that pages had at the time to which an undo returns them.

    Attributes:
        versions: The earlier versions of the guards that the undo does not restore.
        unknown: The guards whose earlier content is lost. They count as blocking all their pages.
    """

    config: ClusterConfig
    versions: Mapping[str, int]
    unknown: Collection[str]


class Review:
    """Finds the pages that gain readers through a change. It ignores exposures below `reach`."""

    def __init__(
        self, client: ClientCalls, config: ClusterConfig, apps: list[str], new: NewGuards, reach: Reach
    ) -> None:
        self._client, self.config, self._apps, self._new, self._reach = client, config, apps, new, reach
        self._reader = GuardReader(client, config.buckets, new.origins)

    @classmethod
    async def start(cls, client: ClientCalls, new: NewGuards, reach: Reach) -> Self:
        return cls(client, await client.internal.config(), await client.internal.app_paths(""), new, reach)

    async def transition(self, names: Iterable[str], past: Past | None = None) -> Transition:
        """Return the guards that some pages have now, or had in the past, and those after the change."""
        now = await self._reader.current_above(names)
        after = {**now, **self._new.versions}
        before = (
            self._reader.read({**after, **past.versions}, past.unknown) if past else self._reader.read(now)
        )
        return Transition(await before, await self._reader.read(after, new=self._new.uploaded))

    async def pages(
        self, names: Iterable[tuple[str, str]], past: Past | None = None
    ) -> AsyncIterator[Exposure]:
        """Yield the exposures of some pages, given as their names before and after the change."""
        for pairs in grouped(names, LOCATE_MAX_NAMES):
            guards = await self.transition((name for pair in pairs for name in pair), past)
            before = Readers(past.config if past else self.config, guards.before, self._apps)
            after = Readers(self.config, guards.after, self._apps)
            for name, new_name in pairs:
                if (found := exposure_of(before, after, name, new_name)) and found.reach >= self._reach:
                    yield found

    async def all(
        self, arriving: Iterable[tuple[str, str]], is_leaving: Callable[[str], bool]
    ) -> AsyncIterator[Exposure]:
        """Yield the exposures of the pages that are moved or stored, and of the apps and pages that stay."""
        changed = {*self._new.versions, *self._new.uploaded}
        now = await self._reader.current_above(changed)
        before = await self._reader.contents(now)
        after = await self._reader.contents({**now, **self._new.versions}, self._new.uploaded)
        folders = set()
        for name in sorted(it for it in changed if is_rules_file(it) and before.get(it) != after.get(it)):
            old, new = before.get(name) or b"", after.get(name) or b""
            # An unreadable guard blocks its pages, and a new one can give them other passwords.
            is_closed = before.get(name, b"") is None
            if is_closed or _protects(name, old) or (self._reach is Reach.LIMITED and _protects(name, new)):
                folders.add(protected_folder(name))
                async for found in self._app_paths(name, old, new):
                    yield found
        affected = (it for it in arriving if it[0] != it[1] or not folders.isdisjoint(folders_above(it[0])))
        async for found in self.pages(affected):
            yield found
        for folder in sorted(it for it in folders if folders.isdisjoint(folders_above(it[:-1]))):
            async for listing in pages_of(self._client, folder, FILES | {Kind.RELEASE}):
                names = (it.name for it in listing.records if not is_leaving(it.name))
                async for found in self.pages(
                    (it, it) for it in names if is_state(it) or kind_of(it) in FILES
                ):
                    yield found

    async def _app_paths(self, guard: str, old: bytes, new: bytes) -> AsyncIterator[Exposure]:
        """Yield the paths of apps that lose the protection of a rule file."""
        site = guard.rpartition("/")[0]
        apps = tuple(it.removeprefix(site) for it in self._apps if it.startswith(f"{site}/"))
        if is_password_file(guard):
            [headers] = as_headers({guard: old}).values()
            names = [site + it for it in (*apps, *sample_paths(headers)) if f"{it}/".startswith(apps)]
        else:
            names = [site + it for it in BlockingChange(old, new).opened_app_paths(apps)]
        before, after = (Readers(self.config, it) for it in await self.transition(names))
        for name in sorted(set(names)):
            unblocked = Exposure(name, name, Barrier.RULE, guard, reach_of(after, name, Barrier.RULE))
            found = exposure_of(before, after, name, name) if is_password_file(guard) else unblocked
            if found and found.reach >= self._reach:
                yield found


async def publication_warning(
    client: ClientCalls, removed: Iterable[str] = (), uploaded: Mapping[str, bytes] = {},
    arriving: Iterable[tuple[str, str]] = (),
) -> str:  # fmt: skip
    """Return a warning if an upload or a removal lets anyone read protected content, or "".

    Args:
        removed: The names of the removed pages. They are iterated twice.
        uploaded: As in `NewGuards`.
        arriving: The name that the content of each uploaded file had, and its new name.
    """
    gone = {it: 0 for it in removed if can_protect(it) and is_rules_file(it)}
    if not (gone or uploaded or (arriving := [it for it in arriving if it[0] != it[1]])):
        return ""
    leaving = cache(lambda: spilled_set(removed))
    review, names = await Review.start(client, NewGuards(gone, {}, uploaded), Reach.PUBLIC), list[str]()
    async for found in review.all(arriving, lambda name: name in leaving()):
        if (name := f"{site_of(found.name)}/" if is_state(found.name) else found.new_name) not in names:
            names.append(name)
        if names[_NAMED_MAX:]:
            break
    shown = ", ".join(names[:_NAMED_MAX]) + (" and others" if names[_NAMED_MAX:] else "")
    return shown and (
        f"this ends the password or blocking rule of {shown}, so anyone can read that content;"
        " `dws password set` protects it without a file"
    )


def _protects(name: str, data: bytes) -> bool:
    if is_password_file(name):
        return bool(passwords_in(name, data).folders)
    return BlockingChange(data, b"").had_blocking_rules
