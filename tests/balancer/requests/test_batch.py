"""A batch's states: the table allows what it says, and an error about another tells the batch's story."""

import pytest

from dws.balancer.requests.batch import DECIDING, OPEN, TRANSITIONS, VISIBLE, Batch
from dws.protocol.names import make_version
from patterns.errors import LocalError

EVENTS = sorted({event for _, event in TRANSITIONS})


def batch(state: str = OPEN) -> Batch:
    return Batch(b"1" * 16, make_version(1, 7), {}, {}, [], 2, 30.0, state=state)


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("state", sorted({state for state, _ in TRANSITIONS} | set(TRANSITIONS.values())))
def test_batch_follows_the_transition_table_or_raises(state: str, event: str) -> None:
    one = batch(state)
    if (state, event) in TRANSITIONS:
        one.step(event)
        assert one.state == TRANSITIONS[state, event]
    else:
        with pytest.raises(LocalError, match=f"{event!r} in state {state}"):
            one.step(event)
        assert one.state == state


def test_invalid_transition_error_includes_the_batch_id_and_history() -> None:
    one = batch()
    one.step("enough copies")
    one.step("persisted")
    text = r"batch 31313131, 1\.7: unexpected event 'abort' in state visible"
    with pytest.raises(LocalError, match=text) as error:
        one.step("abort")
    assert error.value.history == (
        f"{OPEN} --enough copies--> {DECIDING}",
        f"{DECIDING} --persisted--> {VISIBLE}",
    )
