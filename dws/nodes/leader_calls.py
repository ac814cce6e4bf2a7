"""Requests from an event loop, with balancer requests retried until the leader replies or they time out."""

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

#: The second byte (the tag length) of an encoded Error. Few other replies share it, so few need decoding.
_MAYBE_ERROR: Final = messages.encode(Error("", ""))[1]
#: The minimum delay before a request is retried.
_PAUSE_S: Final = 0.01
#: The reply timeout with a single balancer, and with several, where it must cover a failover.
BALANCER_WITHIN_S: Final = 2.0
TAKEOVER_WITHIN_S: Final = 5.0


class _Question:
    """A pending balancer request, which is also the `Replied` callback for its reply."""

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
    """A LoopCalls that sends each request addressed to `balancer` to the current leader.

    `balancer` is one endpoint, or several separated by commas. `max_stale_s` and `place` configure
    `directory`, the view of the cluster that the whole process shares.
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
        # Validate the arguments first, so that an error does not leak a ZeroMQ context.
        self.directory = Directory(max_stale_s, place)
        self.balancers = LeaderSearch(balancer, self.directory)
        super().__init__(loop, context, secure=secure, rng=rng, observer=observer)
        self._balancer = balancer
        self.waiting = 0
        """The number of balancer requests that have no reply yet."""
        self.is_heard = False
        """True if the balancer has replied since the last timer check."""
        self._heard_at = 0.0
        self._closed = False

    @property
    def balancer(self) -> str:
        """The endpoint that balancer requests currently go to."""
        return self.balancers.asked

    @property
    def patience_s(self) -> float:
        """The timeout for balancer requests. With several balancers, it allows time for a failover."""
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
            # No reply was expected until now, so measure the balancer's silence from here.
            self.is_heard = True
        self.waiting += 1

    #: Sends to exactly the given endpoint and never retries. Operations decide themselves what to retry.
    send_once = LoopCalls.send

    def hasten(self, endpoint: str) -> None:
        """Make pending requests time out now if their callback's `endpoint` is this balancer."""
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

    def asks_again(self, question: _Question, body: "memoryview | None") -> bool:
        """Retry a request that got no reply or a possible error, if appropriate. Return True if retried."""
        now = time.monotonic()
        if body is None:
            if now < question.ends_at:
                # The request expired early because the leader changed.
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

        # Skip the probe if the limit on pending requests has been reached.
        with suppress(Unreachable):
            super().send(endpoint, look, PING_S, answered)

    def _told(self, endpoint: str, body: memoryview, look: Ping | Relay | None = None) -> float:
        """Update the known leader from a reply. Return the retry delay, or 0 if a retry would not help."""
        try:
            answer = messages.decode_reply(body)
        except messages.MalformedMessage:
            return 0.0
        if left := self.balancers.told(endpoint, answer, look, time.monotonic()):
            self.hasten(left)
        if type(answer) is not Error:
            return 0.0
        if answer.leader is None:
            # A newly elected leader may still be waiting for the web servers to register.
            return answer.retry_s if self.balancers.others else 0.0
        return max(_PAUSE_S, answer.retry_s)
