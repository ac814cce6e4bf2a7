"""The review of changes to ordinary files: what they would expose, publish or fail to do."""

from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import chain, islice
from typing import Final, NamedTuple, Self

from msgspec import Struct

from dws.access.basic_auth import states_above
from dws.access.exposure import (
    BlockingChange,
    Guards,
    Transition,
    can_protect,
    is_headers_file,
    is_password_file,
    passwords_in,
    protected_folder,
)
from dws.access.netlify_toml import NetlifyToml
from dws.access.password_lines import (
    as_headers,
    ineffective_passwords,
    may_set_passwords,
    protected_names,
    restricts_access,
    sample_paths,
    second_password_hazards,
    skipped_blocks,
    under_two_passwords,
)
from dws.access.readers import Barrier, Exposure, Reach, Readers, exposure_of, reach_of
from dws.access.secret_files import HEAD_BYTES, secret_hazards
from dws.access.site_rules import FILE_MAX_BYTES, Rules
from dws.access.visibility import is_public, opened_examples, published_at
from dws.errors import ErrorReason
from dws.hazards import (
    ALLOW_PUBLIC,
    NAMED_MAX,
    Confirm,
    Consent,
    Hazard,
    confirming,
    exposure,
    require_accepted,
)
from dws.primitives.grouping import grouped
from dws.protocol.limits import LOCATE_MAX_NAMES
from dws.protocol.messages import Record
from dws.protocol.names import FILES, RESERVATIONS_PREFIX, Kind, folders_above, kind_of, site_of
from dws.protocol.releases import is_state
from dws.protocol.urls import is_netlify_toml, is_rules_file
from dws.runtime.spill import spilled_set
from dws.sdk.calls import ClientCalls
from dws.sdk.inputs.file_scan import PlannedFile
from dws.sdk.paging import pages_of
from dws.sdk.publication import StoredFile, released_prefix_hazards, secret_hazards_among
from dws.sdk.stored_guards import GuardReader
from dws.sdk.transport.hosts_behind import require_in_force
from dws.sdk.transport.thread_runner import complete
from dws.tenancy.config import ClusterConfig, is_in_site, top_folder
from dws.tenancy.records import ROOT

#: The option that accepts a change which a deployed release hides from visitors.
ALLOW_UNSEEN: Final = "allow_unseen"
#: Returns the first bytes of a file, at most the given number. It may block.
ReadStart = Callable[[int], bytes]
#: A removal of up to this many public files is searched for secrets, because it may be meant to end a leak.
_SEARCHED_REMOVALS_MAX: Final = 10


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
        removed_states = (it for it in changed if is_state(it) and not self._new.versions.get(it, 1))
        folders = set(map(protected_folder, removed_states))
        for name in sorted(it for it in changed if is_rules_file(it) and before.get(it) != after.get(it)):
            old, new = before.get(name) or b"", after.get(name) or b""
            # An unreadable guard blocks its pages, and a new one can give them other passwords.
            is_closed = before.get(name, b"") is None
            if is_closed or _protects(name, old) or (self._reach is Reach.LIMITED and _protects(name, new)):
                folders.add(protected_folder(name))
                async for found in self._app_paths(name, old, new):
                    yield found
        affected = (
            (old, new) for old, new in arriving
            if old != new or (folders and not folders.isdisjoint(folders_above(old)))
        )  # fmt: skip
        async for found in self.pages(affected):
            yield found
        for folder in sorted(it for it in folders if folders.isdisjoint(folders_above(it[:-1]))):
            async for listing in pages_of(self._client, folder, FILES | {Kind.RELEASE}):
                names = (it.name for it in listing.records if not is_leaving(it.name))
                async for found in self.pages(
                    (it, it) for it in names if is_state(it) or kind_of(it) in FILES
                ):
                    yield found

    def served(self, names: Iterable[str]) -> Iterator[str]:
        """Yield the names that visitors can read, unless a password, a release or a rule stops them."""
        return filter(Readers(self.config, Guards({}), self._apps).serves, names)

    async def copied_secrets(self, copies: Iterable[tuple[Record, str]], folder: str) -> list[Hazard]:
        """Return the secrets that some stored files would publish under their new names in a folder."""
        opened = (it for it in copies if any(self.served([it[1]])) and not any(self.served([it[0].name])))
        files = ((new_name, StoredFile.of(record)) for record, new_name in opened)
        return await secret_hazards_among(self._client, folder, files)

    async def ineffective(self, files: Mapping[str, bytes], names: Collection[str]) -> list[Hazard]:
        """Return the hazards of new rule `files` that fail to protect the new `names` or the first stored
        pages, and of stored `_headers` files that fail to protect the new `names`."""
        above = await self._reader.current_above(it for it in names if is_in_site(self.config.buckets, it))
        stored = await self._reader.contents({**above, **self._new.versions}, self._new.uploaded)
        earlier = {
            it: data for it, data in stored.items() if data and is_headers_file(it) and sample_paths(data)
        }
        files = {name: data for name, data in files.items() if _means_to_protect(name, data)}
        if not (earlier or files):
            return []
        candidates = set(names)
        for folder in {it[: it.rindex("/") + 1] for it in files}:
            candidates.update(it.name for it in (await self._client.listing(folder, kinds=FILES)).records)
        after = Readers(self.config, (await self.transition(served := sorted(self.served(candidates)))).after)
        exposed = [it for it in served if reach_of(after, it, Barrier.RULE) is Reach.PUBLIC]
        hazards = ineffective_passwords({**earlier, **files}, exposed)
        for name in filter(is_password_file, files):
            if not is_in_site(self.config.buckets, name):
                cause, remedy = "its bucket is not a site", f"run `dws bucket set {top_folder(name)} --site`"
                missed = list(filter(Guards({name: files[name]}).rule_for, exposed))
            elif is_netlify_toml(name):
                cause, remedy = "only a deploy applies it", "use `dws deploy`"
                site, rule_files = name.rpartition("/")[0], filter(is_rules_file, candidates)
                missed = protected_names(NetlifyToml(files[name]), site, [*exposed, *rule_files])
            else:
                continue
            text = f"{name} would not protect these files ({cause})"
            hazards.append(Hazard(ErrorReason.NO_EFFECT, text, missed, remedy, ALLOW_PUBLIC))
        return [it for it in hazards if it.names and any(name.startswith(it.names[0]) for name in exposed)]

    async def second_passwords(self) -> list[Hazard]:
        """Return a hazard if visitors would need both a new rule file's password and a password setting."""
        now = await self._reader.current_above(filter(is_password_file, self._new.uploaded))
        before = await self._reader.contents(now)
        after = await self._reader.contents({**now, **self._new.versions}, self._new.uploaded)
        doubled = under_two_passwords(self.config, after) - under_two_passwords(self.config, before)
        return second_password_hazards(doubled)

    async def unseen(self, names: Iterable[str]) -> list[Hazard]:
        """Return a hazard if visitors get a deployed release instead of some of these pages."""
        for group in grouped(names, LOCATE_MAX_NAMES):
            # A rule file is judged like the files beside it.
            pages = {f"{it}-" if is_rules_file(it) else it: it for it in group}
            served = list(self.served(pages))
            states = await self._client.stat({state for it in served for state in states_above(it)})
            versions = {it.record.name: it.record.version for it in states if it}
            guards = await self._reader.read(
                {it: self._new.versions.get(it, versions[it]) for it in versions}
            )
            if hidden := list(islice(filter(guards.hiding_state, served), NAMED_MAX)):
                site = protected_folder(guards.hiding_state(hidden[0]))
                text = f"{site} is a deployed site, so visitors would not see a change of files such as"
                shown = [pages[it] for it in hidden]
                return [Hazard(ErrorReason.NO_EFFECT, text, shown, "deploy the site instead", ALLOW_UNSEEN)]
        return []

    async def protects(self) -> bool:
        """Return True if the change alters passwords, adds a blocking rule or replaces a site's releases."""
        changed = [it for it in (*self._new.versions, *self._new.uploaded) if self._has_visitors(it)]
        before, after = await self.transition(changed)
        old_denials, new_denials = (
            {(name, it) for name, data in guards.redirects.items() for it in Rules.parse(data).denials}
            for guards in (before, after)
        )
        changes_rules = before.password_rules != after.password_rules or bool(new_denials - old_denials)
        return changes_rules or any(map(is_state, changed))

    def _has_visitors(self, guard: str) -> bool:
        config, folder = self.config, protected_folder(guard)
        return bool(
            is_public(config, folder) or published_at(config, folder) or opened_examples(config, folder)
        )

    async def withdraws_secret(self, removed: Iterable[str]) -> bool:
        """Return True if a removal of a few public files includes a secret."""
        names = list(islice(self.served(removed), _SEARCHED_REMOVALS_MAX + 1))
        pages = await self._client.stat(names) if len(names) <= _SEARCHED_REMOVALS_MAX else []
        files = [(it.record.name, StoredFile.of(it.record)) for it in pages if it and it.live_copies]
        return bool(await secret_hazards_among(self._client, ROOT, files))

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


class FileChange(Struct):
    """A change that stores, copies or removes ordinary files. Make it inside a `with` or `async with` block.

    Entering the block raises Unsafe unless every hazard is accepted. If the change protects or withdraws
    something, leaving the block raises NotInForce unless every host has it.

    Attributes:
        stored: The new content, by page name. Only files with visitors are read.
        removed: These names are iterated several times.
        copied: The source of each copy, by its new name. Like an upload, a copy is meant to be published.
        old_names: The name that the content of a renamed file had, by its new name.
        left_out: The hidden files and the configuration that belong to the stored files, but stay behind.
        is_leaving: Returns True for further removed files, none of which is a guard.
        config: The cluster's configuration, if the caller has it.
    """

    client: ClientCalls
    consent: Consent
    stored: Mapping[str, ReadStart] = {}
    removed: Iterable[str] = ()
    copied: Mapping[str, Record] = {}
    old_names: Mapping[str, str] = {}
    left_out: Sequence[PlannedFile] = ()
    is_leaving: Callable[[str], bool] | None = None
    config: ClusterConfig | None = None
    confirm: Confirm | None = None
    _is_accepted: bool = False
    _protects: bool = False

    async def review(self) -> None:
        """Raise Unsafe as entering the block does, for a dry run or before a question. It reviews once."""
        if not self._is_accepted:
            confirming(partial(require_accepted, await self._hazards()), self.consent, self.confirm)
            self._is_accepted = True

    async def __aenter__(self) -> None:
        await self.review()

    async def __aexit__(self, error_type: object, *_: object) -> None:
        if error_type is None and self._protects:
            await require_in_force(self.client.internal.runner)

    def __enter__(self) -> None:
        complete(self.__aenter__())

    def __exit__(self, *error: object) -> None:
        complete(self.__aexit__(*error))

    async def _hazards(self) -> list[Hazard]:
        client, stored, removed, added = self.client, self.stored, self.removed, [*self.stored, *self.copied]
        config = self.config or await client.internal.config()
        if not any(can_protect(it) or is_public(config, it) for it in chain(added, removed)):
            return []
        rules = await self._rule_files()
        uploaded = {it: rules[it] for it in rules.keys() & added if can_protect(it)}
        new = NewGuards(dict.fromkeys(filter(can_protect, removed), 0), {}, uploaded)
        review = Review(client, config, await client.internal.app_paths(""), new, Reach.PUBLIC)
        self._protects = await review.protects() or (not added and await review.withdraws_secret(removed))
        served = list(review.served(added))
        heads = ((it, stored[it](HEAD_BYTES)) for it in served if it in stored)
        hazards = await client.internal.runner.offload(secret_hazards, heads)
        hazards += await review.copied_secrets(((it, name) for name, it in self.copied.items()), ROOT)
        leaving = cache(lambda: spilled_set(removed))
        is_leaving = self.is_leaving or (lambda name: name in leaving())
        arriving = ((self.old_names.get(it, it), it) for it in added)
        hazards += await exposure_hazards(review.all(arriving, is_leaving))
        if released := [protected_folder(it) for it in new.versions if it.startswith(RESERVATIONS_PREFIX)]:
            hazards += await released_prefix_hazards(client, config, released, is_leaving)
        hazards += await review.ineffective(rules, served) + await review.second_passwords()
        return hazards + await review.unseen(chain(added, removed))

    async def _rule_files(self) -> dict[str, bytes]:
        """Return the content of the files that can protect others, or may be meant to."""
        local = {name: read for name, read in self.stored.items() if _may_be_rules(name)}
        left_out = (it for it in self.left_out if may_set_passwords(it.name) and it.path.is_file())
        local |= {it.name: it.head for it in left_out}
        rules = await self.client.internal.runner.offload(
            lambda: {name: read(FILE_MAX_BYTES + 1) for name, read in local.items()}
        )
        for name in filter(_may_be_rules, self.copied):
            rules[name] = await self.client.get(self.copied[name].name, end=FILE_MAX_BYTES + 1)
        return rules


async def exposure_hazards(exposures: AsyncIterator[Exposure]) -> list[Hazard]:
    """Return a hazard that names the first few of some exposures, if there are any."""
    first: dict[str, Exposure] = {}
    async for found in exposures:
        first.setdefault(f"{site_of(found.name)}/" if is_state(found.name) else found.name, found)
        if len(first) == NAMED_MAX:
            break
    return [
        exposure(f"{it}, which exposes files such as", "", list(first)) for it in islice(first.values(), 1)
    ]


def _may_be_rules(name: str) -> bool:
    return can_protect(name) or may_set_passwords(name)


def _means_to_protect(name: str, data: bytes) -> bool:
    if is_netlify_toml(name):
        return NetlifyToml(data).may_protect
    checks = (restricts_access(name, data), skipped_blocks(name, data), sample_paths(data))
    return may_set_passwords(name) and any(checks)


def _protects(name: str, data: bytes) -> bool:
    if is_password_file(name):
        return bool(passwords_in(name, data).folders)
    return BlockingChange(data, b"").had_blocking_rules
