"""An event loop's requests, of which those to the balancer go to the one that leads.

What lives here: what an event loop adds to leader_search.py: a question that is kept until the
leader has answered it, or its time is over. What must not: which balancer is asked next, and what the
questions are.
"""

import asyncio
import random
import time
from contextlib import suppress
from typing import Any, Final

import zmq

from dws import messages
from dws.client.balancers import PING_S, SILENT_S
from dws.client.operation import Directory
from dws.errors import Unreachable
from dws.messages import Error, Ping, Relay
from dws.nodes.leader_search import LeaderSearch
from dws.nodes.loop_calls import LoopCalls, Replied
from dws.nodes.observed import Observer
from patterns.zeromq.curve import Secure

#: The second byte of an encoded Error, and of few other messages: the length of its tag.
_MAYBE_ERROR: Final = messages.encode(Error("", ""))[1]
#: Before a question is repeated, at least.
_PAUSE_S: Final = 0.01
#: How long an answer is awaited, and how long if it may have to come from another balancer.
BALANCER_WITHIN_S: Final = 2.0
TAKEOVER_WITHIN_S: Final = 5.0


class _Question:
    """One to the balancer. It is called with its reply, as any `Replied`."""

    __slots__ = ("_calls", "endpoint", "ends_at", "message", "replied")

    def __init__(
        self, calls: "LeaderCalls", endpoint: str, message: Any, ends_at: float, replied: Replied
    ) -> None:
        self._calls = calls
        self.endpoint = endpoint
        self.message = message
        self.ends_at = ends_at
        self.replied = replied

    def __call__(self, body: "memoryview | None", frame: "zmq.Frame | None") -> None:
        calls = self._calls
        if body is not None:
            calls.is_heard = True
        if (body is None or body[1] == _MAYBE_ERROR) and calls.asks_again(self, body):
            return
        calls.waiting -= 1
        self.replied(body, frame)


class LeaderCalls(LoopCalls):
    """As LoopCalls. balancer: its clients' endpoint; of several, with commas. What is sent to just this text
    goes to the one that leads.

    directory: what the whole process knows of the cluster. max_stale_s, place: as there.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        balancer: str,
        secure: Secure | None = None,
        max_stale_s: float = 0.0,
        place: str = "",
        *,
        context: "zmq.Context[zmq.Socket[bytes]] | None" = None,
        rng: random.Random | None = None,
        observer: Observer | None = None,
    ) -> None:
        # First: what these refuse leaves no context behind.
        self.directory = Directory(max_stale_s, place)
        self.balancers = LeaderSearch(balancer, self.directory)
        super().__init__(loop, context, secure=secure, rng=rng, observer=observer)
        self._balancer = balancer
        self.waiting = 0
        """Questions that have no answer yet."""
        self.is_heard = False
        """Whether the balancer has answered since that was looked at last."""
        self._heard_at = 0.0
        self._closed = False

    @property
    def balancer(self) -> str:
        """The one that is asked now."""
        return self.balancers.asked

    @property
    def patience_s(self) -> float:
        """For what a visitor waits for: another balancer may be about to lead."""
        return TAKEOVER_WITHIN_S if self.balancers.others else BALANCER_WITHIN_S

    def send(
        self, endpoint: str, message: Any, timeout_s: float, replied: Replied, data: bytes | None = None
    ) -> None:
        if endpoint != self._balancer:
            super().send(endpoint, message, timeout_s, replied, data)
            return
        now = time.monotonic()
        question = _Question(self, self.balancers.asked, message, now + timeout_s, replied)
        self._ask(question, now)
        if not self.waiting:
            # So far there was nothing to hear.
            self.is_heard = True
        self.waiting += 1

    #: To just that endpoint, and never again: for operations, which know what is safe to repeat.
    send_once = LoopCalls.send

    def hasten(self, endpoint: str) -> None:
        """This balancer will not answer. Meant are requests whose `Replied` names it as its `endpoint`."""
        self._calls.requester.hasten(lambda replied: getattr(replied, "endpoint", "") == endpoint)

    def _silence_text(self, endpoint: str, waited_s: float) -> str:
        why = self.balancers.why_leaderless if endpoint == self._balancer else ""
        return (
            f"no balancer leads, or it gives no answer: {why}"
            if why
            else super()._silence_text(endpoint, waited_s)
        )

    def close(self) -> None:
        self._closed = True
        super().close()

    # -- questions ---------------------------------------------------------------------------------

    def asks_again(self, question: _Question, body: "memoryview | None") -> bool:
        """Whether a question goes on: it got no reply, or one that may be an error."""
        now = time.monotonic()
        if body is None:
            if now < question.ends_at:
                # Another one leads since.
                self._ask_again(question)
                return True
            self.balancers.late()
            return False
        pause_s = self._told(question.endpoint, body)
        if not pause_s or now + pause_s >= question.ends_at:
            return False
        self.loop.call_later(pause_s, self._ask_again, question)
        return True

    def _ask_again(self, question: _Question) -> None:
        if self._closed:
            return
        question.endpoint = self.balancers.asked
        try:
            self._ask(question, time.monotonic())
        except Unreachable:
            question.ends_at = 0.0
            question(None, None)

    def _ask(self, question: _Question, now: float) -> None:
        for endpoint, look in self.balancers.looks_back(now):
            self._look(endpoint, look)
        left_s = question.ends_at - now
        message = self.balancers.wrapped(question.message, left_s)
        super().send(question.endpoint, message, left_s, question)

    # -- the leader ----------------------------------------------------------------------------------

    def _expire(self) -> None:
        now = time.monotonic()
        if self.is_heard:
            self.is_heard = False
            self._heard_at = now
        if self.waiting and now >= self._heard_at + SILENT_S:
            for endpoint, look in self.balancers.search(self._heard_at, now):
                self._look(endpoint, look)
        super()._expire()

    def _look(self, endpoint: str, look: Ping | Relay) -> None:
        def answered(body: "memoryview | None", _: "zmq.Frame | None") -> None:
            if body is not None:
                self._told(endpoint, body, look)

        # Over the bound of requests there are too many questions already.
        with suppress(Unreachable):
            super().send(endpoint, look, PING_S, answered)

    def _told(self, endpoint: str, body: memoryview, look: Ping | Relay | None = None) -> float:
        """Take in which balancer is said to lead. Returns when to ask again, if a better answer is near."""
        try:
            answer = messages.decode_reply(body)
        except messages.MalformedMessage:
            return 0.0
        if left := self.balancers.told(endpoint, answer, look, time.monotonic()):
            self.hasten(left)
        if type(answer) is not Error:
            return 0.0
        if answer.leader is None:
            # One that has begun to lead a moment ago may have to wait for web servers.
            return answer.retry_s if self.balancers.others else 0.0
        return max(_PAUSE_S, answer.retry_s)
