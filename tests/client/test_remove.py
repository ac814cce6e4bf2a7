"""Removing pages, from the first question to the outcome."""

from dws import errors
from dws.client.upload import RemovePages
from dws.protocol.messages import ANY, Abort, Await, Error, Outcome, Ping, Pong, Remove
from tests.client.upload_by_hand import VERSION, Hand


def rm(*names: str, deadline_s: float = 30.0) -> Hand:
    """Return a removal that has learned epoch 3 and sent its request."""
    hand = Hand(RemovePages, dict.fromkeys(names, ANY), deadline_s=deadline_s)
    hand.answer(Ping, Pong("balancer", 0, 3))
    return hand


def test_removal_sends_one_request_and_returns_the_removed_count() -> None:
    hand = rm("/a", "/b")
    request = hand.next(Remove).message
    assert (request.epoch, [page.name for page in request.pages]) == (3, ["/a", "/b"])
    hand.answer(Remove, Outcome("visible", VERSION, 0, 0, names=["/b"]))
    assert hand.operation.result == 1


def test_removal_sends_its_known_decision_and_confirms_that_it_waits() -> None:
    hand = Hand(RemovePages, {"/a": ANY})
    hand.answer(Ping, Pong("balancer", 0, 3, decision=17))
    assert hand.next(Remove).message.decision == 17
    hand.answer(Remove, Outcome("open", VERSION, 0, 0, asked=19))
    assert hand.next(Await).message.asked == 19
    hand.outcome("visible", names=[])
    assert hand.operation.result == 1


def test_unanswered_removal_is_retried_with_the_same_batch_id() -> None:
    hand = rm("/a")
    first = hand.silence(Remove)
    assert hand.next(Remove).message.batch == first.batch


def test_unanswered_removal_fails_with_outcome_unknown() -> None:
    hand = rm("/a", deadline_s=3.0)
    for _ in range(3):
        hand.silence(Remove)
    assert hand.error is errors.OutcomeUnknown


def test_removal_is_retried_with_a_new_batch_id_after_an_epoch_change() -> None:
    hand = rm("/a")
    hand.answer(Remove, Error("stale", "the epoch is 4"))
    hand.outcome("never", text="no such batch")
    hand.answer(Ping, Pong("balancer", 0, 4))
    hand.answer(Ping, Pong("balancer", 0, 4))
    assert hand.next(Remove).message.batch == hand.ids[1]


def test_removal_is_resent_after_try_again_without_an_outcome_query() -> None:
    """It was not taken in: asked for, it would be told never."""
    hand = rm("/a")
    hand.answer(Remove, Error("try-again", "too many requests await an answer", 0.1))
    assert not hand.sent
    hand.wait(0.2)
    assert hand.kinds() == ["Remove"]


def test_removal_that_times_out_reports_the_last_error() -> None:
    hand = rm("/a", deadline_s=1.0)
    hand.answer(Remove, Error("try-again", "nobody has vouched for the catalog", 5.0))
    hand.wait(1.1)
    hand.answer(Abort, Outcome("never", 0, 0, 0, text="no such batch"))
    assert hand.error is errors.NeverStored
    assert str(hand.operation.error) == "no such batch; last error: nobody has vouched for the catalog"


def test_cancelled_removal_is_not_sent() -> None:
    hand = Hand(RemovePages, {"/a": ANY})
    hand.operation.is_wanted = lambda: False
    hand.answer(Ping, Pong("balancer", 0, 3))
    assert hand.error is errors.NeverStored and Remove.__name__ not in hand.kinds()
