"""The order in which an undo makes its changes."""

from dws.messages import Action
from dws.sdk.undo_plan import UndoChange, batches_of, fences_for

RELEASES = "/s/_dws-releases/"


def test_no_intermediate_state_lacks_a_password_or_a_file_of_a_release() -> None:
    in_order = [
        UndoChange(f"{RELEASES}blobs/old", 1, 0, 0),
        UndoChange("/s/new/secret", 0, 2, 0),
        UndoChange(f"{RELEASES}state", 1, 2, 0),
        UndoChange("/s/old/_headers", 1, 0, 0),
        UndoChange("/s/old/secret", 1, 0, 0),
        UndoChange("/s/new/_headers", 0, 2, 0),
        UndoChange(f"{RELEASES}blobs/new", 0, 2, 0),
    ]
    changes = sorted(in_order, key=lambda change: change.name)
    [(count, [fence, *steps])] = batches_of(changes, dict.fromkeys(fences_for(changes), 7))
    assert (fence.action, fence.name, fence.condition) == (Action.CHECK, f"{RELEASES}fence", 7)
    assert count == 7
    assert [(it.name, it.version, it.condition) for it in steps] == [
        (it.name, it.version, it.current) for it in in_order
    ]
