"""Which writes a single balancer accepts while its catalog lives on the space that it has reserved.

Uploads stop first. Removals stop later, because they can add history. Purges make room, so they continue.
"""

from typing import Final

from dws.errors import Full
from dws.protocol.capacity import is_control_record
from dws.protocol.limits import MIB
from dws.protocol.messages import Action, Error, Remove, Reserve, Revise

Write = Reserve | Remove | Revise

#: Uploads leave half of the catalog's file free, up to this much. Removals leave half of that, and control
#: records a quarter.
_KEPT_MAX_BYTES: Final = 48 * MIB
NO_ROOM: Final = Error(
    Full.code,
    "the balancer's disk is full; delete other files on that disk, or enlarge it. Old versions also take"
    " space there, which `dws history NAME --purge` frees",
)


def has_room(write: Write, left_bytes: int, file_bytes: int) -> bool:
    """Return True if a catalog whose file has `file_bytes` may accept a write with `left_bytes` to spare."""
    kept_bytes = min(file_bytes // 2, _KEPT_MAX_BYTES)
    if isinstance(write, Reserve):
        is_control = all(is_control_record(page.name, page.size) for page in write.pages)
        return left_bytes >= (kept_bytes // 4 if is_control else kept_bytes)
    if isinstance(write, Revise) and all(step.action in (Action.PURGE, Action.CHECK) for step in write.steps):
        return True
    return left_bytes >= kept_bytes // 2
