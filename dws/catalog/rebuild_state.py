"""Keeps a rebuilt catalog's RebuildState up to date, on disk and in the balancer's memory.

Its tombstones stop a web server that returns late from bringing back what was deleted after the rebuild.
"""

from typing import Final

from msgspec.structs import replace

from dws.protocol.names import page_key, record_hash
from dws.protocol.temporary_pages import is_temporary
from dws.stores.interface import Decision, RebuildState

#: The state is rewritten whole with each deletion, so it must stay small.
TOMBSTONES_MAX: Final = 5_000
#: A rebuild raises the catalog change number by this much, past any that an offline server may have seen.
DECISION_STEP: Final = 1 << 32


def tombstone(name: str, version: int = 0) -> int:
    """Return the tombstone for a purged version, or by default for the removal of a page."""
    return record_hash(page_key(name), version)


def affects_state(decision: Decision) -> bool:
    deletes = bool(decision.removes) or any(change.purged for change in decision.history)
    return deletes or decision.reopens or decision.unconfirmed is not None


def state_after(state: RebuildState, decision: Decision) -> RebuildState:
    """Return the state after a catalog update."""
    if decision.reopens:
        state = replace(state, awaited_stamp=b"")
    if decision.unconfirmed is not None:
        state = replace(state, unconfirmed=tuple(decision.unconfirmed))
    if state.tombstones is None or not affects_state(decision):
        return state
    added = {tombstone(name) for name in decision.removes if not is_temporary(name)}
    for name, change in decision.page_changes():
        added.update(tombstone(name, version) for version in change.purged if version < state.first_version)
    if added <= state.tombstones:
        return state
    tombstones = state.tombstones | added
    return replace(state, tombstones=tombstones if len(tombstones) <= TOMBSTONES_MAX else None)
