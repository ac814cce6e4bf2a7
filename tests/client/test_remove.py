"""Removing pages, from the first question to the outcome."""

from dws import errors
from dws.client.upload import RemovePages
from dws.protocol.messages import ANY, Abort, Await, Error, Outcome, Ping, Pong, Remove
from tests.client.upload_by_hand import VERSION, Hand


def rm(*names: str, deadline_s: float = 30.0, **conditions: int) -> Hand:
    return Hand(RemovePages, dict.fromkeys(names, ANY) | conditions, deadline_s=deadline_s)


def test_a_removal_is_one_request_and_tells_how_many_there_were() -> None:
    hand = rm("/a", "/b")
    hand.answer(Ping, Pong("balancer", 0, 3))
    request = hand.next(Remove).message
    assert (request.epoch, [page.name for page in request.pages]) == (3, ["/a", "/b"])
    hand.answer(Remove, Outcome("visible", VERSION, 0, 0, names=["/b"]))
    assert hand.operation.result == 1


def test_a_removal_says_what_it_knew_of_and_that_it_still_waits() -> None:
    hand = rm("/a")
    hand.answer(Ping, Pong("balancer", 0, 3, decision=17))
    assert hand.next(Remove).message.decision == 17
    hand.answer(Remove, Outcome("open", VERSION, 0, 0, asked=19))
    assert hand.next(Await).message.asked == 19
    hand.outcome("visible", names=[])
    assert hand.operation.result == 1


def test_a_removal_without_an_answer_is_sent_again_as_the_same() -> None:
    hand = rm("/a")
    hand.answer(Ping, Pong("balancer", 0, 3))
    first = hand.silence(Remove)
    assert hand.next(Remove).message.batch == first.batch


def test_a_removal_that_nobody_answers_is_unknown() -> None:
    hand = rm("/a", deadline_s=3.0)
    hand.answer(Ping, Pong("balancer", 0, 3))
    for _ in range(3):
        hand.silence(Remove)
    assert hand.error is errors.OutcomeUnknown


def test_a_removal_outlives_the_end_of_an_epoch() -> None:
    hand = rm("/a")
    hand.answer(Ping, Pong("balancer", 0, 3))
    hand.answer(Remove, Error("stale", "the epoch is 4"))
    hand.outcome("never", text="no such batch")
    hand.answer(Ping, Pong("balancer", 0, 4))
    hand.answer(Ping, Pong("balancer", 0, 4))
    assert hand.next(Remove).message.batch == hand.ids[1]


def test_a_removal_that_is_to_come_again_does_not_ask_for_an_outcome_first() -> None:
    """It was not taken in: asked for, it would be told never."""
    hand = rm("/a")
    hand.answer(Ping, Pong("balancer", 0, 3))
    hand.answer(Remove, Error("try-again", "too many requests await an answer", 0.1))
    assert not hand.sent
    hand.wait(0.2)
    assert hand.kinds() == ["Remove"]


def test_a_removal_that_was_put_off_until_its_deadline_says_by_what() -> None:
    hand = rm("/a", deadline_s=1.0)
    hand.answer(Ping, Pong("balancer", 0, 3))
    hand.answer(Remove, Error("try-again", "nobody has vouched for the catalog", 5.0))
    hand.wait(1.1)
    hand.answer(Abort, Outcome("never", 0, 0, 0, text="no such batch"))
    assert hand.error is errors.NeverStored
    assert str(hand.operation.error) == "no such batch; last error: nobody has vouched for the catalog"


def test_a_removal_that_nobody_waits_for_any_more_is_not_sent() -> None:
    hand = rm("/a")
    hand.operation.is_wanted = lambda: False
    hand.answer(Ping, Pong("balancer", 0, 3))
    assert hand.error is errors.NeverStored and Remove.__name__ not in hand.kinds()
