"""Finds the files of a move and checks all of them, so that a refused move has changed nothing."""

import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from itertools import compress, filterfalse
from posixpath import basename

from msgspec.structs import replace

from dws.access.readers import Reach
from dws.bulk.claim import earlier_run
from dws.bulk.edits import Copy
from dws.bulk.executor import fit_to_quota
from dws.bulk.moves import rules
from dws.bulk.moves.plan import Plan
from dws.bulk.moves.rules import Move, Option
from dws.bulk.periods import Period
from dws.bulk.review import Review, exposure_hazards
from dws.errors import Conflict, Locked, NotFound, OverBound, Refused
from dws.hazards import ALLOW_PUBLIC, require_accepted
from dws.primitives.grouping import grouped
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import Record, Versions, View
from dws.protocol.names import folders_above, name_error, site_of
from dws.protocol.namespace import OBJECTS, Kind, kind_of
from dws.protocol.urls import SUFFIXES, uncompressed
from dws.sdk.config_calls import ConfigCalls
from dws.sdk.inputs.content_types import content_type
from dws.sdk.paging import pages_of, versions_of
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT


async def plan_move(
    client: ConfigCalls, move: Move, *, on_file: Callable[[str, str], None], max_files: int | None = None,
    by: str = "",
) -> Plan:  # fmt: skip
    """Return the plan of a move, or raise the reason why it is refused.

    `on_file` is called with the old and the new name of each file, and may raise to refuse the move.
    """
    rules.check_names(move)
    if earlier := await earlier_run(client, move.as_change(by)):
        move = move._replace(options={*move.options, Option.MERGE})
    plan = Plan(move, by)
    plan.period = Period("mv", move.source, move.target)
    async for records in _sources(client, move):
        for record in records:
            if kind_of(record.name) is Kind.RELEASE:
                remedy = "deploy it to the new folder instead"
                raise Refused(f"{site_of(record.name)}/ is a deployed site, which cannot be moved; {remedy}")
            on_file(record.name, move.new_name(record.name))
        targets = await client.stat(move.new_name(it.name) for it in records)
        outdated = await _with_compressed_forms(client, compress(records, targets))
        for record, target in zip(records, targets, strict=True):
            rules.target_condition(move, record, target.record if target else None)
            moved = _retyped(record, name := move.new_name(record.name))
            plan.add(
                moved, name, target, has_arrived=rules.is_copy(moved, target) and moved.name not in outdated
            )
        if max_files is not None and plan.count > max_files:
            raise OverBound(f"{move.source} has more than {max_files:,} files; move its folders one by one")
    if not (plan.count or earlier):
        raise NotFound(f"no such file or folder: {move.source.removesuffix('/')}")
    review = await Review.start(client, plan.new_guards, Reach.LIMITED)
    rules.check_config(move, review.config)
    await _check_target(client, move)
    await _check(client, plan, review, move.includes)
    return plan


async def plan_renames(client: ConfigCalls, move: Move, names: Mapping[str, str]) -> Plan:
    """Return a plan that gives some files within `move` new names, as fsspec's `mv` does.

    Unlike `plan_move`, it replaces existing files, and the moved files count as new and do not expire.
    """
    plan, taken = Plan(move), set(names)
    plan.change, plan.empties_source, plan.keeps_expiry = replace(plan.change, arguments=()), False, False
    for some in grouped(names, LIST_MAX_ENTRIES):
        sources = [it.record for it in await client.stat(some) if it]
        targets = await client.stat(names[it.name] for it in sources)
        outdated = await _with_compressed_forms(client, compress(sources, targets))
        for record, target in zip(sources, targets, strict=True):
            if (name := names[record.name]) in taken:
                raise Conflict(f"{record.name} would replace {name}, which is part of the same move")
            taken.add(name)
            moved = replace(record, expires=0, modified=time.time())
            plan.add(
                moved, name, target, has_arrived=rules.is_copy(moved, target) and moved.name not in outdated
            )
    review = await Review.start(client, plan.new_guards, Reach.LIMITED)
    await _check(client, plan, review, names.__contains__)
    return plan


def _retyped(record: Record, new_name: str) -> Record:
    """Let a type that follows from the suffix change with the suffix, and keep any other."""
    if basename(record.name) == basename(new_name) or record.content_type != content_type(record.name):
        return record
    return replace(record, content_type=content_type(new_name))


async def _with_compressed_forms(client: ConfigCalls, records: Iterable[Record]) -> set[str]:
    """Return the files that still have a compressed variant, such as `app.js.gz`, in the source.

    Such a file is copied again after its variant, so that an outdated variant never becomes the newer one.
    """
    forms = (it.name + suffix for it in records for suffix in SUFFIXES.values())
    return {uncompressed(it.record.name) for it in await client.stat(filterfalse(name_error, forms)) if it}


async def _sources(client: ConfigCalls, move: Move) -> AsyncIterator[list[Record]]:
    if move.is_folder:
        async for listing in pages_of(client, move.source, OBJECTS | {Kind.RELEASE}):
            yield listing.records
    else:
        yield [it.record for it in await client.stat([move.source]) if it]


async def _check_target(client: ConfigCalls, move: Move) -> None:
    """Refuse a target whose name a folder has, or whose folders have the names of files."""
    new_folders = (it[:-1] for it in folders_above(move.target) if not move.source.startswith(it))
    if file := next(filter(None, await client.stat(it for it in new_folders if it != move.source)), None):
        raise Conflict(f"{file.record.name} already exists, and is a file; choose another folder name")
    folder = move.target.removesuffix("/") + "/"
    if (await client.listing(folder, limit=1, kinds=OBJECTS | {Kind.RELEASE})).records:
        if not move.is_folder:
            raise Conflict(f"{move.target} already exists, and is a folder; to move into it, name {folder}")
        move.require(Option.MERGE, f"the folder {folder} already exists")


async def _check(client: ConfigCalls, plan: Plan, review: Review, is_moved: Callable[[str], bool]) -> None:
    folder = plan.move.target.rpartition("/")[0] + "/"
    if ALLOW_PUBLIC in plan.move.consent.options:
        copies = ((it.record, it.name) for it in plan.edits if isinstance(it, Copy))
        hazards = await review.copied_secrets(copies, folder)
    else:
        hazards = await exposure_hazards(review.all(plan.copies(), is_moved))
    # A file that a release hides already loses nothing by a new name.
    if not await review.unseen(name for name, _ in plan.copies()):
        hazards += await review.unseen(new_name for _, new_name in plan.copies())
    require_accepted(hazards, plan.move.consent.within(folder))
    withdrawn = (old for old, new in plan.copies() if not any(review.served([new])))
    plan.protects = any(review.served(withdrawn)) or await review.protects()
    buckets = review.config.buckets
    if any(it.object_lock and folder_of(plan.move.source) in (ROOT, it.name) for it in buckets.values()):
        await _check_locks(client, plan, is_moved)
    await fit_to_quota(client, plan, buckets)


async def _check_locks(client: ConfigCalls, plan: Plan, is_moved: Callable[[str], bool]) -> None:
    """Refuse to leave a legal hold behind, and warn of a retention. A lock cannot change its name."""
    request = Versions(plan.move.source, View.LISTED, LIST_MAX_ENTRIES, exact=not plan.move.is_folder)
    async for reply in versions_of(client, request):
        for page in (it for it in reply.versions if it.revision.is_current and is_moved(it.name)):
            if (lock := page.revision.lock) and lock.legal_hold:
                remedy = "release the hold first, and set it again afterwards"
                raise Locked(f"{page.name} has a legal hold, which its new name would lack; {remedy}")
            if lock and lock.retains(reply.now) and not plan.warnings:
                plan.warnings.append(
                    f"locked files such as {page.name} stay stored under their old names until their"
                    " retention ends; their new names get only the bucket's default retention"
                )
