"""Whether another web server answers this one, as the balancer asks."""

from typing import Any

import pytest

from dws.protocol.messages import Copy, Error, Fetched, Ping, Pong, Reach, Reached, ServerRef
from dws.webserver.events import JobCame, PeerAnswered, PeerUnanswered
from tests.balancer.desk import record
from tests.webserver.test_webserver import NONCE, Bench

OTHER = ServerRef(2, "web-2", "tcp://web-2:1", 7)


def ask(bench: Bench) -> tuple[int, Any]:
    """The token of the question, and what the other server is asked."""
    token = bench.ask(Reach(bench.store.identity.incarnation, OTHER))
    return token, bench.asked.pop()


@pytest.mark.parametrize(
    ("answer", "reached"),
    [
        (Pong("web-2", 0, 1, 7), True),
        (Pong("web-2", 0, 1, 8), False),  # another life of it
        (Pong("balancer", 0, 1), False),
        (Error("wrong-cluster", "?"), False),
        (None, False),
    ],
)
def test_reach_reports_whether_the_expected_peer_responded(answer: Any, reached: bool) -> None:
    bench = Bench()
    token, question = ask(bench)
    assert question.endpoint == OTHER.endpoint and question.message == Ping()
    assert token not in bench.answers
    event = PeerAnswered(question.tag, answer, memoryview(b"")) if answer else PeerUnanswered(question.tag)
    bench.happen(event)
    assert bench.answers[token] == Reached(reached)


def test_reach_request_for_another_incarnation_is_refused_as_stale() -> None:
    bench = Bench()
    assert bench.get(Reach(bench.store.identity.incarnation + 1, OTHER)).code == "stale"
    assert not bench.asked


def test_peer_that_sends_copy_data_is_reachable_despite_a_ping_timeout() -> None:
    bench = Bench()
    bench.follow()
    pages = [record("/a", 7), record("/b", 7)]
    bench.happen(JobCame(Copy(NONCE, 15, OTHER, pages)))
    (fetch,) = bench.asked
    token, question = ask(bench)
    bench.happen(PeerAnswered(fetch.tag, Fetched([5, 5]), memoryview(b"bytesbytes")))
    bench.happen(PeerUnanswered(question.tag))
    assert bench.answers[token] == Reached(True)
    token, question = ask(bench)
    bench.happen(PeerUnanswered(question.tag))
    assert bench.answers[token] == Reached(False), "what came before the question says nothing"
