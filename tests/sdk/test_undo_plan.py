"""The order in which an undo makes its changes."""

from dws.protocol.messages import Action
from dws.sdk.undo_plan import UndoChange, fences_for, stages_of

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
    [[[fence, *steps]]] = stages_of(changes, dict.fromkeys(fences_for(changes), 7))
    assert (fence.action, fence.name, fence.condition) == (Action.CHECK, f"{RELEASES}fence", 7)
    assert [(it.name, it.version, it.condition) for it in steps] == [
        (it.name, it.version, it.current) for it in in_order
    ]


def test_a_large_undo_finishes_each_stage_first_and_keeps_its_batches_small() -> None:
    blobs = [UndoChange(f"/{number}/_dws-releases/blobs/0", 1, 0, 0) for number in range(600)]
    pages = [UndoChange(f"/s/{number:01000}", 1, 0, 0) for number in range(150)]
    stages = stages_of(
        [*pages, UndoChange("/s/_headers", 1, 0, 0), *blobs], dict.fromkeys(fences_for(blobs), 7)
    )
    assert [[len(batch) for batch in stage] for stage in stages] == [[1_000, 200], [1], [100, 50]]
