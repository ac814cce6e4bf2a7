"""The order in which a balancer on a full disk stops accepting writes."""

import pytest

from dws.balancer.requests.catalog_room import has_room
from dws.protocol.limits import MIB
from dws.protocol.messages import Action, PutPage, Remove, RemovePage, Reserve, Revise, Step

BATCH = bytes(16)
WRITES = {
    "upload": Reserve(BATCH, 1, [PutPage("/a", 1, bytes(32))], 0, 1.0),
    "removal": Remove(BATCH, 1, [RemovePage("/a")], 1.0),
    "key": Reserve(BATCH, 1, [PutPage("/_dws/config/keys/key", 1, bytes(32))], 0, 1.0),
    "purge": Revise(BATCH, 1, [Step(Action.PURGE, "/a", 1)], 1.0, 0),
}


@pytest.mark.parametrize(
    ("left_mib", "file_mib", "accepted"),
    [
        (8, 16, "upload removal key purge"),
        (7, 16, "removal key purge"),
        (3, 16, "key purge"),
        (1, 16, "purge"),
        (48, 4000, "upload removal key purge"),
    ],
)
def test_uploads_stop_first_and_purges_continue(left_mib: int, file_mib: int, accepted: str) -> None:
    fitting = [kind for kind, write in WRITES.items() if has_room(write, left_mib * MIB, file_mib * MIB)]
    assert fitting == accepted.split()
