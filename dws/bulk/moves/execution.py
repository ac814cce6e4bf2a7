"""Carries out the plan of a move.

Each batch is stored under its new names before its old names are removed. Both steps are conditional, so a
concurrent write is never lost. Guards arrive first and leave last. Wherever a move stops, every file
therefore has at least one name, and is protected under each.
"""

from collections.abc import AsyncIterator

from dws.access.exposure import guarded_prefix
from dws.bulk.moves.plan import MovedFile, Plan, batches_of
from dws.bulk.moves.rules import Move
from dws.errors import Conflict, SourceChanged
from dws.protocol.messages import Record, Span
from dws.protocol.namespace import FILES, Kind
from dws.sdk.calls import ClientCalls
from dws.sdk.inputs.content_types import content_type
from dws.sdk.paging import pages_of


async def run_move(client: ClientCalls, plan: Plan) -> AsyncIterator[list[MovedFile]]:
    """Move the files, and yield each batch that is done. Raises Conflict if a name is written meanwhile."""
    for files in batches_of(plan.guards):
        await _copy(client, plan.move, files)
    for files in plan.batches():
        await _copy(client, plan.move, files)
        await _remove(client, files)
        yield files
    if plan.guards:
        if plan.move.is_folder:
            await _check_only_guards_remain(client, plan.move.source)
        await _remove(client, plan.guards)
        yield plan.guards


async def _copy(client: ClientCalls, move: Move, files: list[MovedFile]) -> None:
    records = {move.new_name(it.name): it.record for it in files}
    try:
        await client.put(
            {name: Span(it.name, it.version, 0, it.size) for name, it in records.items()},
            copies=files[0].record.copies or None,
            conditions={move.new_name(it.name): it.condition for it in files},
            content_types={name: _new_content_type(it, name) for name, it in records.items()},
            modified={name: it.modified for name, it in records.items()},
            expires={name: it.expires for name, it in records.items() if it.expires},
            extras={name: it.extra for name, it in records.items()},
        )
    except SourceChanged as error:
        raise Conflict(f"a file was changed during the move: {error}") from error


def _new_content_type(record: Record, new_name: str) -> str:
    """Let a type that follows from the suffix change with the suffix, and keep any other."""
    return content_type(new_name) if record.content_type == content_type(record.name) else record.content_type


async def _remove(client: ClientCalls, files: list[MovedFile]) -> None:
    versions = {it.name: it.record.version for it in files}
    await client.remove(list(versions), conditions=versions)


async def _check_only_guards_remain(client: ClientCalls, folder: str) -> None:
    async for record in pages_of(client, folder, FILES | {Kind.RELEASE}).records():
        if not guarded_prefix(record.name):
            raise Conflict(f"{record.name} was added during the move, so the old _headers files were kept")
