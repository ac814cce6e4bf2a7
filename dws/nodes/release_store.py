"""The steps that read and change a site's releases, for the command line and gateways alike.

Guarantees: the state names no release that lacks a blob. Each step may be repeated, or cut off anywhere.

Whoever adds a release or removes blobs first puts the page `fence` anew, then looks, and then acts on the
condition that the fence is still that one. So no blob goes between being found and being named, however long
a process stalls. The page `turn` only has deployers wait for each other: nothing is lost if it expires early.
"""

import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Final

from blake3 import blake3
from msgspec import Meta, Struct
from msgspec.structs import replace

from dws import releases
from dws.errors import BadName, BadRequest, Conflict, OverBound, Refused, TryAgain
from dws.limits import BATCH_MAX_PAGES, KIB, MIB
from dws.messages import ABSENT, Record
from dws.names import below, site_name_fault
from dws.nodes.client_calls import ClientCalls
from dws.nodes.sources import SizedStream
from dws.releases import FOLDER, Digest, Release, State, blob_name, is_hidden, state_name

#: A turn that is not taken again ends after so long.
TURN_S: Final = 10.0
STORE_MAX_BYTES: Final = 8 * MIB
BY_MAX_CHARS: Final = 100
_PART_LIST_MAX_BYTES: Final = 128 * KIB

_Secret = Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
_By = Annotated[str, Meta(min_length=1, max_length=BY_MAX_CHARS)]


class _Step(Struct, frozen=True, tag=True):
    """Gateways take steps as MessagePack, so their names and fields stay."""


class Look(_Step, frozen=True):
    """Tell the state."""


class TakeTurn(_Step, frozen=True):
    """Or keep it. secret: the deploy's."""

    secret: _Secret
    by: _By


class Store(_Step, frozen=True):
    blobs: Annotated[list[bytes], Meta(min_length=1, max_length=BATCH_MAX_PAGES)]


class Publish(_Step, frozen=True):
    """Add a release, or tell which blobs it lacks. keep, grace_s: None leaves them as they are."""

    secret: _Secret
    by: _By
    manifest: Digest
    is_preview: bool = False
    keep: Annotated[int, Meta(ge=1, le=releases.KEEP_MAX)] | None = None
    grace_s: Annotated[float, Meta(ge=0, le=releases.GRACE_MAX_S)] | None = None


class Show(_Step, frozen=True):
    number: int
    is_rollback: bool = False


class Sweep(_Step, frozen=True):
    """Remove the blobs that no release names."""


class EndTurn(_Step, frozen=True):
    secret: _Secret


Step = Look | TakeTurn | Store | Publish | Show | Sweep | EndTurn


class Answer(Struct, frozen=True):
    """other: who has the turn, or at its end who waits for it."""

    state: State = State()
    lacking: list[bytes] = []
    other: str = ""


class ReleaseStore:
    """known: manifests and parts that the caller has at hand, by digest."""

    def __init__(self, client: ClientCalls, site: str, known: Mapping[bytes, bytes] | None = None) -> None:
        self._client = client
        self._site = site
        self._known = known or {}
        self._turn, self._next, self._fence = (site + FOLDER + each for each in ("turn", "next", "fence"))

    async def take(self, step: Step) -> Answer:
        """Raises TryAgain if somebody else came between."""
        try:
            match step:
                case Look():
                    return Answer((await self._state())[0])
                case TakeTurn():
                    return Answer(other=await self._take_turn(step))
                case Publish():
                    return await self._publish(step)
                case Show():
                    return Answer(await self._show(step))
                case EndTurn():
                    return Answer(other=await self._end_turn(step))
                case Store():
                    await self._client.put({self._name(blake3(blob).digest()): blob for blob in step.blobs})
                case Sweep():
                    await self._sweep()
        except Conflict:
            raise self._busy() from None
        return Answer()

    async def store_large(self, digest: bytes, source: Path | SizedStream) -> None:
        """Its bytes may turn out to be others: so it replaces no sound blob, and only sound ones count."""
        name = self._name(digest)
        there = await self._record(name)
        if there is None or there.digest != digest:
            try:
                await self._client.put({name: source}, conditions={name: there.version if there else ABSENT})
            except Conflict:
                raise self._busy() from None

    # -- turns -----------------------------------------------------------------------------------

    async def _take_turn(self, step: TakeTurn) -> str:
        held = await self._record(self._turn)
        other = held.extra.get("by", "somebody") if held and not _is_of(held, step.secret) else ""
        name = self._next if other else self._turn
        conditions = {} if other else {name: held.version if held else ABSENT}
        extras = {name: {"by": step.by}}
        await self._client.put(
            {name: step.secret.encode()}, conditions=conditions, extras=extras, keep_s=TURN_S
        )
        return other

    async def _end_turn(self, step: EndTurn) -> str:
        held, waiting = await self._record(self._turn), await self._record(self._next)
        if held is not None and _is_of(held, step.secret):
            await self._client.remove([self._turn, self._next], conditions={self._turn: held.version})
        return waiting.extra.get("by", "") if waiting and not _is_of(waiting, step.secret) else ""

    # -- adding, showing and removing ------------------------------------------------------------

    async def _publish(self, step: Publish) -> Answer:
        fence = await self._new_fence()
        lacking, file_sizes = await self._check(step.manifest)
        if lacking:
            return Answer(lacking=lacking)
        now = time.time()
        new = Release(0, step.manifest, step.secret, now, step.by, len(file_sizes), sum(file_sizes))
        earlier = None if (await self._state())[0].shown else await self._ordinary_pages(now)

        def published(state: State) -> State:
            state = replace(state, keep=step.keep or state.keep)
            if step.grace_s is not None:
                state = state.with_grace(step.grace_s, now)
            if earlier is not None and not state.shown:
                state = state.deployed(earlier, now)
            return state.deployed(new, now, is_preview=step.is_preview)

        return Answer(await self._change(published, fence))

    async def _show(self, step: Show) -> State:
        release = (await self._state())[0].kept_release(step.number)
        if not release.manifest and await self._ordinary_pages(release.made_at) is None:
            raise Refused(f"release {release.number} was the pages put below {self._site}/, which are gone")
        show = State.rolled_back if step.is_rollback else State.showing
        return await self._change(lambda state: show(state, step.number, time.time()))

    async def _check(self, manifest: bytes) -> tuple[list[bytes], list[int]]:
        """The blobs that are lacking, as far as those that are there tell; and the sizes of the files."""
        sizes = {
            each.digest: each.size async for each in self._blobs() if each.name == self._name(each.digest)
        }
        if manifest not in sizes:
            return [manifest], []
        if sizes[manifest] > _PART_LIST_MAX_BYTES:
            raise BadRequest(f"a blob of {sizes[manifest]:,} bytes is no manifest")
        parts = set(releases.read_manifest(*await self._read([manifest])).parts)
        if lacking := parts - sizes.keys():
            return list(lacking), []
        if sum(sizes[part] for part in parts) > releases.MANIFEST_MAX_BYTES:
            raise OverBound(f"a release's manifest has at most {releases.MANIFEST_MAX_BYTES:,} bytes")
        file_sizes = []
        for part in await self._read(parts):
            for path, file in releases.read_part(part).items():
                check_path(self._site, path)
                file_sizes.append(file.size)
                if sizes.get(file.digest) != file.size:
                    lacking.add(file.digest)
        return list(lacking), file_sizes

    async def _ordinary_pages(self, now: float) -> Release | None:
        """As a release, if there are any."""
        files = size_bytes = 0
        async for record in self._records(f"{self._site}/", delimiter=FOLDER[1:]):
            if not site_name_fault(record.name):
                files, size_bytes = files + 1, size_bytes + record.size
        return Release(0, b"", secrets.token_hex(16), now, "", files, size_bytes) if files else None

    async def _sweep(self) -> None:
        state, _ = await self._state()
        needed, seen_parts = state.manifests, set[bytes]()
        for manifest in await self._read(state.manifests):
            parts = set(releases.read_manifest(manifest).parts) - seen_parts
            seen_parts |= parts
            for part in await self._read(parts):
                needed.update(file.digest for file in releases.read_part(part).values())
        names = set(map(self._name, needed | seen_parts))
        garbage = [record.name async for record in self._blobs() if record.name not in names]
        at_once = BATCH_MAX_PAGES - 1  # in one decision with the fence
        for start in range(0, len(garbage), at_once):
            fence = await self._new_fence()
            if (await self._state())[0].manifests - state.manifests:
                raise self._busy()
            await self._client.remove([*fence, *garbage[start : start + at_once]], conditions=fence)

    async def _new_fence(self) -> dict[str, int]:
        """The condition that it still stands."""
        return {self._fence: (await self._client.put({self._fence: secrets.token_bytes(16)})).version}

    # -- pages -----------------------------------------------------------------------------------

    async def _state(self) -> tuple[State, int]:
        """With a version that is no newer. After the stat it is fresh, also where reads may be stale."""
        record = await self._record(state_name(self._site))
        if record is None:
            return State(), ABSENT
        return releases.read_state(await self._client.get(record.name)), record.version

    async def _change(self, change: Callable[[State], State], fence: dict[str, int] | None = None) -> State:
        before, version = await self._state()
        state, name, fence = change(before), state_name(self._site), fence or {}
        if state.hides_pages and not before.hides_pages:
            state = replace(state, replaced_version=(fence or await self._new_fence())[self._fence])
        pages = dict.fromkeys(fence, b"") | {name: releases.pack_state(state)}
        await self._client.put(pages, conditions=fence | {name: version})
        return state

    async def _read(self, digests: Iterable[bytes]) -> list[bytes]:
        wanted = set(digests)
        fetched = await self._client.get_many([self._name(each) for each in wanted - self._known.keys()])
        return [*fetched.values(), *(self._known[each] for each in wanted & self._known.keys())]

    async def _record(self, name: str) -> Record | None:
        [page] = await self._client.stat([name])
        return page.record if page else None

    def _blobs(self) -> AsyncIterator[Record]:
        return self._records(self._name(b""))

    async def _records(self, prefix: str, delimiter: str = "") -> AsyncIterator[Record]:
        after = ""
        while True:
            listing = await self._client.listing(prefix, after=after, delimiter=delimiter)
            for record in listing.records:
                yield record
            if not listing.more:
                return
            after = listing.last

    def _name(self, digest: bytes) -> str:
        return blob_name(self._site, digest)

    def _busy(self) -> TryAgain:
        return TryAgain(f"others are changing the releases of {self._site}/ just now")


def checked_site(text: str) -> str:
    """The site of a prefix, however that is written. Raises BadName."""
    if "://" in text:
        raise BadName(f"{text[:80]!r} is a URL: a site is a prefix, such as /blog")
    try:
        site = below(text).removesuffix("/")
    except ValueError as error:
        raise BadName(str(error)) from None
    if site.count("/") > releases.DEPTH_MAX:
        raise BadName(f"a site with releases lies at most {releases.DEPTH_MAX} folders deep")
    if site:
        check_path("", site)
    return site


def check_path(site: str, path: str) -> None:
    """Raises BadName unless a release can have a file there."""
    name = site + path if path.startswith("/") else path
    if fault := (f"{FOLDER} is reserved" if is_hidden(name) else site_name_fault(name)):
        raise BadName(f"page name {name[:80]!r}: {fault}")


def _is_of(record: Record, secret: str) -> bool:
    return record.digest == blake3(secret.encode()).digest()
