"""Converts the simulator's client calls into operations for the linearizability checker."""

from collections.abc import Mapping
from typing import Literal

from msgspec.structs import replace

from dws.sim.consistency.operations import HistoryOp
from dws.sim.environment.observer import (
    CONFLICT,
    CRASHED,
    DONE,
    GET,
    MISSING,
    PUT,
    REMOVE,
    STREAM,
    ClientCall,
)
from dws.stores.interface import Decision

Truth = Mapping[str, int]


def to_operation(
    call: ClientCall,
    decision: Decision | None,
    before: Truth,
    moments: list[dict[str, int]],
    contents: Mapping[tuple[str, int], bytes],
) -> HistoryOp | None:
    """Convert a client call for the linearizability checker. Return None if it read and changed nothing.

    Args:
        decision: The commit that a put or removal caused. It is needed even if the client got no response,
            because other clients may have read the written version.
        before: The version of each page just before that commit.
        moments: Every state of the catalog (page name → version) that the call could have seen.
        contents: The bytes of each page version.
    """
    if call.kind not in (GET, STREAM, PUT, REMOVE):
        return None
    if call.kind in (GET, STREAM):
        reads = _versions_read(call, moments, contents)
        # A read that allows staleness may be linearized before its request was sent.
        since_s = call.began - call.max_stale_s
        return HistoryOp("get", call.client, since_s, call.ended, "ok", reads) if reads else None
    kind: Literal["put", "remove"] = "put" if call.kind == PUT else "remove"
    if call.outcome == CONFLICT:
        return HistoryOp(kind, call.client, call.began, call.ended, "failed", unlike=call.conditions)
    if decision is None:
        return None
    writes = {record.name: decision.version for record in decision.puts}
    reads = {name: before.get(name, 0) for name in call.pages.keys() - writes.keys()} | call.conditions
    writes |= dict.fromkeys(decision.removes, 0)
    if call.outcome == DONE:
        return HistoryOp(kind, call.client, call.began, call.ended, "ok", reads, writes)
    died_s = call.ended if call.outcome == CRASHED else None
    return HistoryOp(kind, call.client, call.began, None, "unknown", reads, writes, died_s=died_s)


def without_pages(operation: HistoryOp, names: set[str]) -> HistoryOp:
    """Return a copy of `operation` without its reads and writes of the pages in `names`.

    The checker needs each version to come from one put, which does not hold once a version is restored.
    """

    def others(pages: dict[str, int]) -> dict[str, int]:
        return {name: version for name, version in pages.items() if name not in names}

    unlike = operation.unlike if names.isdisjoint(operation.unlike) else {}
    return replace(operation, reads=others(operation.reads), writes=others(operation.writes), unlike=unlike)


def _versions_read(
    call: ClientCall, moments: list[dict[str, int]], contents: Mapping[tuple[str, int], bytes]
) -> dict[str, int]:
    """Work out which version of each page a simulated read returned. If the reply named no version, identify
    it by its content, and omit the page unless exactly one version has that content."""
    if call.outcome == MISSING and len(call.names) == 1:
        return {call.names[0]: 0}
    if call.outcome != DONE:
        return {}
    reads = dict(call.versions)
    for name in call.got.keys() - reads.keys():
        fitting = {
            version
            for moment in moments
            if (version := moment.get(name, 0)) and contents.get((name, version)) == call.got[name]
        }
        if len(fitting) == 1:
            reads[name] = fitting.pop()
    return reads
