"""Finds the files of a move and checks all of them, so that a refused move has changed nothing."""

from collections.abc import AsyncIterator, Callable

from dws.access.exposure import Transition, guarded_prefix
from dws.bulk.moves import rules
from dws.bulk.moves.plan import MovedFile, Plan
from dws.bulk.moves.rules import Move, Option
from dws.errors import Conflict, NotFound, OverBound, Refused
from dws.primitives.grouping import grouped
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import ABSENT, Record
from dws.protocol.names import folders_above, site_of
from dws.protocol.namespace import FILES, OBJECTS, Kind, kind_of
from dws.sdk.config_calls import ConfigCalls
from dws.sdk.paging import pages_of
from dws.sdk.stored_guards import GuardReader
from dws.tenancy.config import ClusterConfig, quota_of
from dws.tenancy.history import folder_of, history_of
from dws.tenancy.records import ROOT


async def plan_move(
    client: ConfigCalls, move: Move, *, on_file: Callable[[str, str], None], max_files: int | None = None
) -> Plan:
    """Return the plan of a move, or raise the reason why it is refused.

    `on_file` is called with the old and the new name of each file, and may raise to refuse the move.
    """
    rules.check_names(move)
    plan = Plan(move)
    async for records in _sources(client, move):
        for record in records:
            if kind_of(record.name) is Kind.RELEASE:
                remedy = "deploy it to the new folder instead"
                raise Refused(f"{site_of(record.name)}/ is a deployed site, which cannot be moved; {remedy}")
            on_file(record.name, move.new_name(record.name))
        targets = await client.stat(move.new_name(it.name) for it in records)
        for record, target in zip(records, targets, strict=True):
            condition = rules.target_condition(move, record, target.record if target else None)
            plan.add(MovedFile(record, condition))
        if max_files is not None and plan.count > max_files:
            raise OverBound(f"{move.source} has more than {max_files:,} files; move its folders one by one")
    if not plan.count:
        raise NotFound(f"no such file or folder: {move.source.removesuffix('/')}")
    config = await client._config()
    rules.check_config(move, config)
    await _check_target(client, move)
    if Option.ALLOW_PUBLIC not in move.options:
        await _check_exposure(client, plan, config)
    await _check_quota(client, plan, config)
    return plan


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


async def _check_exposure(client: ConfigCalls, plan: Plan, config: ClusterConfig) -> None:
    move = plan.move
    apps = await client._app_paths("")
    leaving = {it.name: ABSENT for it in plan.guards}
    arriving = {move.new_name(it.name): it.record for it in plan.guards}
    origins = {(name, it.version): it.name for name, it in arriving.items()}
    changes = leaving | {name: it.version for name, it in arriving.items()}
    reader = GuardReader(client, config.buckets, origins)
    async for names in _affected(client, plan):
        now = await reader.current_above([*names, *names.values()])
        guards = Transition(await reader.read(now), await reader.read(now | changes))
        for name, new_name in names.items():
            if reason := rules.exposure(config, guards, apps, name, new_name):
                move.require(Option.ALLOW_PUBLIC, reason)


async def _affected(client: ConfigCalls, plan: Plan) -> AsyncIterator[dict[str, str]]:
    """Yield groups of the pages whose protection a move can change, each with its name after the move."""
    move = plan.move
    for files in grouped(plan, LIST_MAX_ENTRIES):
        yield {it.name: move.new_name(it.name) for it in files}
    if not plan.guards:
        return
    # Pages that stay can lose a guard, or come under a nearer one with other passwords.
    folders = [move.target] if move.is_folder else map(guarded_prefix, (move.source, move.target))
    for folder in filter(None, folders):
        async for listing in pages_of(client, folder, FILES | {Kind.RELEASE}):
            yield {it.name: it.name for it in listing.records if not move.includes(it.name)}


async def _check_quota(client: ConfigCalls, plan: Plan, config: ClusterConfig) -> None:
    folder = folder_of(plan.move.target)
    if folder == ROOT or not (quota_bytes := quota_of(config.buckets, folder)):
        return
    [usage] = await client._usage_of([folder])
    keeps_growing = folder != folder_of(plan.move.source) or history_of(config.buckets, folder).keeps_versions
    needed_bytes = plan.size_bytes if keeps_growing else plan.peak_bytes()
    rules.check_quota(plan.move, needed_bytes, max(0, quota_bytes - usage.charged_bytes))
