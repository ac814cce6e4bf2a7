"""The preconditions of changes: a request applies only to what its sender has seen.

A document of the API describes what it shows with *facts*, in its field `seen`. A change returns them in the
header `Dws-Seen`, and its handler compares them with the present ones. The handler then makes the change with
a `GuardedClient`, whose writes commit only while the pages behind these facts are unchanged.
"""

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import msgspec
from blake3 import blake3
from msgspec import Struct

from dws.access.guard_files import can_protect
from dws.client.results import PutResult, RemoveResult
from dws.errors import BadRequest, Conflict
from dws.primitives.grouping import grouped
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import ABSENT, Action, PageStat, Step
from dws.protocol.names import CONFIG_PREFIX, OBJECTS, Kind, Kinds, format_version, kind_of, site_of
from dws.protocol.releases import SiteState, state_name
from dws.sdk.async_client import AsyncClient
from dws.tenancy.config import ClusterConfig
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.records import KEYS, ROOT, bucket_page
from dws.web.base.transfers.resources import WRITE_TIMEOUT_S
from dws.web.server.exchange import Exchange
from dws.web.server.headers import HttpError

HEADER: Final = "dws-seen"


class Fact(Struct, frozen=True):
    """Something that a change relies on.

    Attributes:
        change: The message for a user who has seen another value.
        pages: The versions of the pages that the value was read from.
        newest: If this is set, the change removes no file or release with a later version.
    """

    name: str
    value: str
    change: str
    pages: Mapping[str, int] = {}
    newest: int | None = None


class Contents(NamedTuple):
    """The totals of a folder's pages, the names of those that protect others, and the fact of all of them."""

    files: int
    size_bytes: int
    guards: list[str]
    fact: Fact


def changed(change: str) -> HttpError:
    return HttpError(412, f"{change} in the meantime")


def fingerprint(*values: object) -> str:
    digest: str = blake3(msgspec.msgpack.encode(values)).hexdigest(12)
    return digest


def shown(*facts: Fact) -> dict[str, object]:
    """Return the field of a document that lists its facts."""
    return {"seen": {it.name: it.value for it in facts}}


def file_fact(name: str, version: int) -> Fact:
    if not version:
        return Fact("file", "", f"{name} was deleted or moved", {name: ABSENT})
    return Fact("file", format_version(version), f"another version of {name} was stored", {name: version})


async def read_contents(client: AsyncClient, folder: str, kinds: Kinds = OBJECTS) -> Contents:
    files, size_bytes, guards, digest, newest = 0, 0, [], "", 0
    async for record in client.list(folder, kinds=kinds):
        files, size_bytes = files + 1, size_bytes + record.size
        # The newest version would not be enough, because a restored file has an old one.
        digest, newest = fingerprint(digest, record.name, record.version), max(newest, record.version)
        if can_protect(record.name):
            guards.append(record.name)
    change = f"files in {folder} were added, replaced or deleted"
    return Contents(files, size_bytes, guards, Fact("contents", digest, change, newest=newest))


def history_fact(config: ClusterConfig, name: str) -> Fact:
    policy = history_of(config.buckets, bucket := folder_of(name))
    change = f"the history for {name} was {'changed' if policy.keeps_versions else 'turned off'}"
    pages = _versions(config, map(bucket_page, (bucket, ROOT)))
    return Fact("history", f"{policy.keep_s} {policy.versioning}", change, pages)


def key_fact(config: ClusterConfig, name: str) -> Fact:
    key_id = getattr(config.records.get(KEYS + name), "id", "")
    return Fact("key", key_id, f"another key has taken the name {name}", _versions(config, [KEYS + name]))


def settings_fact(config: ClusterConfig, subject: str, pages: Iterable[str]) -> Fact:
    """Return the fact that some configuration records are unchanged."""
    versions = _versions(config, sorted(pages))
    stored = [it for it in versions.items() if it[1] != ABSENT]
    return Fact("settings", fingerprint(stored), f"{subject} were changed", versions)


def live_fact(site: str, number: int = 0, made_at: float = 0.0) -> Fact:
    """Return the fact of a site's active release. A later site of the same name repeats the numbers."""
    change = f"release {number} of {site} went live" if number else f"the site {site} was deleted"
    return Fact("live", f"{number} {made_at}", change)


def release_fact(number: int, made_at: float, *, is_preview: bool) -> Fact:
    return Fact("release", f"{number} {made_at} {is_preview}", "that release was published or removed")


def _versions(config: ClusterConfig, pages: Iterable[str]) -> dict[str, int]:
    return {it: config.stored(it).version for it in pages}


class Seen:
    """The facts in one request. A fact that the request leaves out is no precondition."""

    def __init__(self, request: Exchange) -> None:
        try:
            self.values = msgspec.json.decode(request.headers.get(HEADER, "{}"), type=dict[str, str])
        except (msgspec.DecodeError, UnicodeError) as error:
            raise BadRequest(f"the header Dws-Seen must be a JSON object of strings: {error}") from None

    def check(self, *facts: Fact) -> None:
        """Raise HttpError if the sender has seen another value."""
        for fact in facts:
            if self.values.get(fact.name, fact.value) != fact.value:
                raise changed(fact.change)

    def check_site(self, site: str, state: SiteState) -> None:
        live = state.current
        self.check(live_fact(site, live.number, live.made_at) if live else live_fact(site))
        kept = (release_fact(it.number, it.made_at, is_preview=not it.shown_at) for it in state.kept)
        missing = release_fact(0, 0.0, is_preview=False)
        self.check(next((it for it in kept if it.value == self.values.get(it.name)), missing))


class GuardedClient(AsyncClient):
    """A client for one change, which raises HttpError if a page behind the change's facts has changed.

    A page is guarded until this client writes it. A removal or a restore also requires the settings.
    """

    def __init__(self, client: AsyncClient, facts: Sequence[Fact]) -> None:
        super().__init__(client.internal.runner, timeout_s=WRITE_TIMEOUT_S)
        self._versions = {name: version for fact in facts for name, version in fact.pages.items()}
        self._newest = next((it.newest for it in facts if it.newest is not None), None)

    async def stat(self, names: Iterable[str]) -> list[PageStat | None]:
        found = await super().stat(names := list(names))
        for name, page in zip(names, found, strict=True):
            if self._versions.get(name) not in (None, page.record.version if page else ABSENT):
                raise changed(f"{name.removeprefix(CONFIG_PREFIX)} was changed")
        return found

    async def put(self, pages: Mapping[str, Any], **options: Any) -> PutResult:
        async with self._writing(pages) as versions:
            conditions = {**(options.pop("conditions", None) or {}), **versions}
            return await super().put(pages, conditions=conditions, **options)

    async def revise(self, steps: Sequence[Step], **options: Any) -> int:
        async with self._writing(it.name for it in steps) as versions:
            steps = [
                msgspec.structs.replace(it, condition=versions.get(it.name, it.condition)) for it in steps
            ]
            return await super().revise([*steps, *self._setting_checks()], **options)

    async def remove(self, names: Sequence[str], **options: Any) -> RemoveResult:
        if self._newest is not None:
            names = await self._guard_older(names, self._newest)
        if (checks := self._setting_checks()) and all(map(self._versions.get, names)):
            # Unlike `remove`, `revise` accepts conditions on pages that it does not change.
            for some in grouped(names, BATCH_MAX_PAGES - len(checks)):
                await self.revise(
                    [Step(Action.REMOVE, it) for it in some], is_wanted=options.get("is_wanted")
                )
            return RemoveResult(len(names))
        async with self._writing(names) as versions:
            conditions = {**(options.pop("conditions", None) or {}), **versions}
            return await super().remove(names, conditions=conditions, **options)

    async def _guard_older(self, names: Sequence[str], newest: int) -> list[str]:
        """Guard the files and releases among some pages, and return the pages that exist.

        Raise HttpError for a later version. That includes a later release, which may share the older files.
        """
        states = {state_name(site_of(it)) for it in names if kind_of(it) is Kind.RELEASE}
        found = {it.record.name: it.record.version for it in await self.stat({*names, *states}) if it}
        versions = {name: version for name, version in found.items() if kind_of(name).has_history}
        if later := next((name for name, version in versions.items() if version > newest), None):
            what = f"a release of {site_of(later)}/" if kind_of(later) is Kind.RELEASE else later
            raise changed(f"{what} was stored")
        self._versions |= {it: versions[it] for it in names if it in versions}
        return [it for it in names if it in found]

    def _setting_checks(self) -> list[Step]:
        settings = (it for it in self._versions.items() if kind_of(it[0]) is Kind.CONFIG)
        return [Step(Action.CHECK, name, condition=version) for name, version in settings]

    @asynccontextmanager
    async def _writing(self, names: Iterable[str]) -> AsyncIterator[dict[str, int]]:
        """Yield the conditions for a write of these pages."""
        versions = {it: self._versions[it] for it in names if it in self._versions}
        try:
            yield versions
        except Conflict:
            await self.stat(self._versions)
            raise
        for name in versions:
            del self._versions[name]
