"""An asyncio request layer that retries balancer requests until the leader replies or they time out."""

import asyncio
import random
import time
from contextlib import suppress
from typing import Any, Final

import zmq
from msgspec import Struct

from dws.client.balancers import PING_S, SILENT_S
from dws.client.operation import Directory
from dws.errors import Unreachable
from dws.protocol import messages
from dws.protocol.messages import Error, Ping, Relay
from dws.sdk.transport.asyncio_rpc import LoopCalls, Replied
from dws.sdk.transport.leader_discovery import LeaderDiscovery, bridge_for
from dws.sdk.transport.trace_hooks import Observer
from patterns.zeromq.curve import Secure

#: The second byte (the tag length) of an encoded Error. Few other replies share it, so few need decoding.
_MAYBE_ERROR: Final = messages.encode(Error("", ""))[1]
#: The minimum delay before a request is retried.
_PAUSE_S: Final = 0.01
#: The reply timeout with a single balancer, and with several, where it must cover a failover.
BALANCER_WITHIN_S: Final = 2.0
TAKEOVER_WITHIN_S: Final = 5.0


class _BalancerRequest(Struct, eq=False):
    """A pending request to the balancer. It is called with its reply, and retries itself if needed."""

    calls: "LeaderCalls"
    endpoint: str
    message: object
    ends_at: float
    replied: Replied
    epoch: int = 0
    """The leader's election term when the request was last sent, or 0 if it was unknown."""

    def __call__(self, body: "memoryview | None", frame: "zmq.Frame | None") -> None:
        calls = self.calls
        if body is not None:
            calls.is_heard = True
        if (body is None or body[1] == _MAYBE_ERROR) and calls.retry_if_needed(self, body):
            return
        calls.waiting -= 1
        self.replied(body, frame)


class LeaderCalls(LoopCalls):
    """An asyncio request sender that redirects balancer requests to whichever balancer currently leads.

    `balancer` lists the balancers' endpoints, separated by commas; use the same string to address the leader.
    `max_stale_s` (read staleness limit) and `place` (this process's location) apply to the whole process.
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
        token: str | None = None,
    ) -> None:
        # Validate the arguments first, so that an error does not leak a ZeroMQ context.
        self.directory = Directory(max_stale_s, place)
        bridge = bridge_for(balancer, token, has_key=secure is not None)
        self.balancers = LeaderDiscovery(balancer, self.directory, bridge)
        super().__init__(loop, context, secure=secure, rng=rng, observer=observer, bridge=bridge)
        self._balancer = balancer
        self.waiting = 0
        """The number of balancer requests that have no reply yet."""
        self.is_heard = False
        """True if the balancer has replied since the last periodic check for timeouts."""
        self._heard_at = 0.0
        self._incarnation = self._epoch = 0
        self._closed = False

    @property
    def balancer(self) -> str:
        """The endpoint that balancer requests currently go to."""
        return self.balancers.asked

    @property
    def patience_s(self) -> float:
        """The timeout for balancer requests. It is longer if the leader may move, to outlast a failover."""
        return TAKEOVER_WITHIN_S if self.balancers.may_move else BALANCER_WITHIN_S

    def send(
        self, endpoint: str, message: Any, timeout_s: float, replied: Replied, data: bytes | None = None
    ) -> None:
        if endpoint != self._balancer:
            super().send(endpoint, message, timeout_s, replied, data)
            return
        now = time.monotonic()
        pending = _BalancerRequest(self, self.balancers.asked, message, now + timeout_s, replied)
        self._send_to_leader(pending, now)
        if not self.waiting:
            # No reply was expected until now, so measure the balancer's silence from here.
            self.is_heard = True
        self.waiting += 1

    #: Sends to exactly the given endpoint and never retries. Operations decide themselves what to retry.
    send_once = LoopCalls.send

    def hasten(self, endpoint: str) -> None:
        """Make the pending requests to the balancer at `endpoint` time out now, so that they are resent."""
        self._calls.requester.hasten(lambda replied: getattr(replied, "endpoint", "") == endpoint)

    def _silence_text(self, endpoint: str, waited_s: float) -> str:
        why = self.balancers.why_leaderless if endpoint == self._balancer else ""
        return (
            f"no leading balancer, or it is not responding: {why}"
            if why
            else super()._silence_text(endpoint, waited_s)
        )

    def close(self) -> None:
        self._closed = True
        super().close()

    def retry_if_needed(self, pending: _BalancerRequest, body: "memoryview | None") -> bool:
        """Resend a request after a leader change or a temporary error. Return True if it is resent."""
        now = time.monotonic()
        if body is None:
            if now < pending.ends_at:
                # The request expired early because the leader changed or restarted.
                self._resend(pending)
                return True
            self.balancers.late()
            return False
        pause_s = self._update_leader(pending.endpoint, body)
        if not pause_s or now + pause_s >= pending.ends_at:
            return False
        self.loop.call_later(pause_s, self._resend, pending)
        return True

    def _resend(self, pending: _BalancerRequest) -> None:
        if self._closed:
            return
        pending.endpoint = self.balancers.asked
        try:
            self._send_to_leader(pending, time.monotonic())
        except Unreachable:
            pending.ends_at = 0.0
            pending(None, None)

    def _send_to_leader(self, pending: _BalancerRequest, now: float) -> None:
        for endpoint, probe in self.balancers.due_probes(now):
            self._send_probe(endpoint, probe)
        pending.epoch = self.directory.epoch
        left_s = pending.ends_at - now
        message = self.balancers.wrapped(pending.message, left_s)
        super().send(pending.endpoint, message, left_s, pending)

    def _expire(self) -> None:
        now = time.monotonic()
        if self.is_heard:
            self.is_heard = False
            self._heard_at = now
        if self.waiting and now >= self._heard_at + SILENT_S:
            probes = self.balancers.search(self._heard_at, now) + self.balancers.due_probes(now)
            for endpoint, probe in probes:
                self._send_probe(endpoint, probe)
        if self._incarnation != self.balancers.incarnation:
            if self._incarnation:
                # A restart loses the pending requests. Operations resend theirs after a short timeout.
                self._calls.requester.hasten(lambda replied: type(replied) is _BalancerRequest)
            self._incarnation = self.balancers.incarnation
        if self._epoch != self.directory.epoch:
            self._epoch = self.directory.epoch
            # A standby that has forwarded a request to the old leader keeps waiting for that leader's reply.
            self._calls.requester.hasten(
                lambda replied: type(replied) is _BalancerRequest and 0 < replied.epoch < self._epoch
            )
        super()._expire()

    def _send_probe(self, endpoint: str, probe: Ping | Relay) -> None:
        def answered(body: "memoryview | None", _: "zmq.Frame | None") -> None:
            if body is not None:
                self._update_leader(endpoint, body, probe)

        # Skip the probe if the limit on pending requests has been reached.
        with suppress(Unreachable):
            super().send(endpoint, probe, PING_S, answered)

    def _update_leader(self, endpoint: str, body: memoryview, probe: Ping | Relay | None = None) -> float:
        """Update the known leader from a reply. Return the retry delay, or 0 if a retry would not help."""
        try:
            answer = messages.decode_reply(body)
        except messages.MalformedMessage:
            return 0.0
        if left := self.balancers.told(endpoint, answer, probe, time.monotonic()):
            self.hasten(left)
        for forgotten in self.balancers.take_forgotten() - {endpoint}:
            self.drop(forgotten)
        if type(answer) is not Error:
            return 0.0
        if answer.leader is None:
            # A newly elected leader may still be waiting for the web servers to register.
            return answer.retry_s if self.balancers.may_move else 0.0
        return max(_PAUSE_S, answer.retry_s)
