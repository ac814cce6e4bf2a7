"""The order in which an undo makes its changes."""

from itertools import product

import pytest

from dws.access.guard_files import Stage
from dws.bulk.edits import steps_of
from dws.bulk.undo.plan import UndoChange, fences_for, schedule_of
from dws.protocol.messages import Action, Step
from dws.routing.readers import Readers
from dws.tenancy.config import ClusterConfig

RELEASES = "/s/_dws-releases/"


def stages_of(*arguments) -> list[list[list[Step]]]:
    """Return the batches of each stage of an undo's schedule that has any."""
    schedule = schedule_of(*arguments)
    return list(filter(None, ([steps_of(it) for it in schedule.batches(stage)] for stage in Stage)))


def test_no_intermediate_state_lacks_a_password_or_a_file_of_a_release() -> None:
    in_order = [
        UndoChange(f"{RELEASES}blobs/old", 1, 0, 0),
        UndoChange("/s/new/secret", 0, 2, 0),
        UndoChange("/s/old/_headers", 1, 0, 0),
        UndoChange(f"{RELEASES}state", 1, 2, 0),
        UndoChange("/s/new/_headers", 0, 2, 0),
        UndoChange("/s/old/secret", 1, 0, 0),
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


def test_no_undo_batch_exposes_protected_content_to_new_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.bulk.edits.BATCH_MAX_PAGES", 3)
    contents = {1: b"", 2: b"/*\n Basic-Auth: ann:one", 3: b"/*\n Basic-Auth: bob:two"}
    files = ("/s/_headers", "/s/d/_headers")

    def guards(state: dict[str, int]) -> Readers:
        return Readers(ClusterConfig(), {name: contents[state[name]] for name in files if state[name]})

    for old, new in product(product(range(4), repeat=2), repeat=2):
        then = dict(zip(files, old, strict=True)) | {"/s/d/replaced": 8, "/s/d/removed": 8, "/s/d/added": 0}
        now = dict(zip(files, new, strict=True)) | {"/s/d/replaced": 9, "/s/d/removed": 0, "/s/d/added": 9}
        own = {8: guards(then), 9: guards(now)}
        changes = [UndoChange(it, then[it], now[it], 0) for it in now if then[it] != now[it]]
        for batch in (it for stage in stages_of(changes, {}, (own[9], own[8])) for it in stage):
            assert all(now[step.name] == step.condition for step in batch)
            now |= {step.name: step.version for step in batch}
            for name in (it for it in now if now[it] in own):
                assert own[now[name]].file_password(name) in (None, guards(now).file_password(name)), (
                    old,
                    new,
                )
        assert now == then
