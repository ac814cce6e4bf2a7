"""Control records: the small pages that revoke a key, close a bucket or roll back a site.

They must be writable in an emergency, so they need only one web server and may use its reserved space.
"""

from typing import Final

from dws.protocol.limits import INLINE_MAX_BYTES, KIB
from dws.protocol.names import ACME_PREFIX, AUDIT_PREFIX, CONFIG_PREFIX, LOCKS
from dws.protocol.releases import state_name

_FOLDERS: Final = (CONFIG_PREFIX, AUDIT_PREFIX, ACME_PREFIX)
_ENDINGS: Final = (*LOCKS, state_name(""))
#: An upper estimate of what a page adds to a store's log and index.
_RECORD_BYTES: Final = 4 * KIB


def is_control_record(name: str, size_bytes: int) -> bool:
    """Return True for the configuration, its logs, and the state and locks of a site, if they are small."""
    return (name.startswith(_FOLDERS) or name.endswith(_ENDINGS)) and 0 <= size_bytes <= INLINE_MAX_BYTES


def reserve_cost(size_bytes: int, packed_extra: bytes) -> int:
    """Return the bytes of reserved space that a control record is charged."""
    return size_bytes + len(packed_extra) + _RECORD_BYTES
