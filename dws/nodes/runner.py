"""One thread's sockets, and the loop that runs a client's operations on them.

What lives here: sending what operations want sent, and bringing them replies,
silence and time. What must not: which operations there are (nodes/client.py),
what they do, and which balancer is asked (dws/client).
"""

import os
import random
import sys
import threading
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final

import zmq

from dws import messages
from dws.client.balancers import AGAIN_S, PING_S, SILENT_S, Balancers
from dws.client.operation import Directory, Operation, Send
from dws.client.upload import PutBatch
from dws.errors import ConfigError, DwsError, Unreachable, WrongThread
from dws.limits import FRAME_MAX_BYTES
from dws.messages import Error, encode
from dws.nodes.endpoints import endpoints_of
from dws.nodes.host_names import Addresses
from dws.nodes.keys import ClientKey
from dws.nodes.observed import ObservedCalls, Observer
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.readiness import Readiness
from patterns.zeromq.sockets import is_readable

_LONGEST_WAIT_S = 0.5
_SILENCE_S = 2.0
#: After so long without any reply a refusal is looked for: at the first question, and later.
_REFUSED_FIRST_S: Final = 0.3
_REFUSED_LATER_S: Final = 2.0
_REFUSED_WITHIN_S: Final = 0.5
#: After so long without any reply balancers' names are looked up.
_NAMES_S: Final = 1.0
#: Replies taken from one socket before the loop's caller may use what they brought.
_REPLIES_A_ROUND = 8


#: Told once, with the seconds that an operation may take, that nothing has answered so far.
OnSilence = Callable[[float], None] | None
#: By which to connect now, if the cluster has keys.
Key = Callable[[], ClientKey] | None

#: The operation that waits for a reply, its tag, and the peer asked; no operation: a look for the leader.
_Tag = tuple[Operation | None, Any, str]

#: Contexts of open runners, and their sockets by way of their Readiness. What is in here the garbage
#: collector leaves alone. It takes the parts of a client that was dropped in any order, and a context that is
#: ended before its sockets are closed waits for them for ever.
_held: Final[set[tuple[Any, Readiness]]] = set()


class Runner:
    """balancer: its clients' endpoint; of several, with commas. rng: for request ids. observer: told of every
    message. key: see Key. max_stale_s, place: as of Directory.

    One that is dropped without `close` is closed then, with a ResourceWarning, as files and sockets are.
    """

    closed = True  # until there is something to close

    def __init__(
        self,
        balancer: str,
        context: "zmq.Context[zmq.Socket[bytes]] | None",
        rng: random.Random,
        observer: Observer | None = None,
        on_silence: OnSilence = None,
        key: "Key" = None,
        max_stale_s: float = 0.0,
        place: str = "",
    ) -> None:
        self.directory = Directory(max_stale_s, place)
        self._on_silence = on_silence
        self._balancer = balancer
        endpoints = endpoints_of(balancer)
        self._balancers = Balancers(endpoints, self.directory)
        self._addresses = Addresses(endpoints)
        self._owner = os.getpid(), threading.get_ident()
        self._owns_context = context is None
        self._context = context or zmq.Context()
        self._readiness = Readiness()
        self._key = key
        self._calls = self._make_calls(rng.getrandbits(63), observer)
        _held.add((self._context, self._readiness))
        self.closed = False
        self._running: set[Operation] = set()
        self._tick_at = inf
        """No running operation wants a tick before."""
        self._heard_at = 0.0
        self._look_at = inf
        """Then there has been silence for so long that it may be a refusal, or another balancer leads."""
        self._looked_at = 0.0
        self._refused_at = 0.0
        """No refusal is looked for before."""
        self._patience_s = SILENT_S if self._balancers.others else _REFUSED_LATER_S
        """The silence after which it is looked into."""

    def _make_calls(self, first_id: int, observer: Observer | None) -> Calls[_Tag]:
        # Nothing in here knows this object: it would live until the garbage collector comes.
        context, told, used = self._context, partial(_socket_changed, self._readiness), self._readiness.used
        key = self._key
        secure = None if key is None else lambda socket: key().secure(socket)
        if observer is not None:
            return ObservedCalls(
                observer, context, first_id, told, frame_max_bytes=FRAME_MAX_BYTES, used=used, secure=secure
            )
        requester: Requester[_Tag] = Requester(first_id, learn_realm=True)
        return Calls(context, requester, told, frame_max_bytes=FRAME_MAX_BYTES, used=used, secure=secure)

    @property
    def leader(self) -> str:
        return self._balancers.endpoint

    @property
    def relay(self) -> str:
        return self._balancers.relay

    def __contains__(self, operation: Operation) -> bool:
        return operation in self._running

    def __del__(self, is_ending: Callable[[], bool] = sys.is_finalizing) -> None:
        # With the process all is freed, and this module's names may be gone by then.
        if not self.closed and not is_ending():
            try:
                text = f"unclosed client of {self._balancer}"
                warnings.warn(text, ResourceWarning, stacklevel=2, source=self)
            finally:
                self.close()

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            self._calls.close()
            self._readiness.close()
            if self._owns_context:
                self._context.term()
            _held.discard((self._context, self._readiness))

    def check_usable(self) -> None:
        """Raises WrongThread, in a process that was forked too: there libzmq's own threads are missing, and
        nothing would ever come. DwsError once it is closed."""
        if (os.getpid(), threading.get_ident()) != self._owner:
            raise WrongThread(
                "a client belongs to the thread that made it, and to its process: call dws.connect in yours"
            )
        if self.closed:
            raise DwsError("the client is closed")

    def forget(self, operation: Operation) -> None:
        """Run it no further; what comes for it is dropped."""
        self._running.discard(operation)
        operation.let_go()

    def run(self, operation: Operation, tell: Callable[[], None] = lambda: None) -> Any:
        """tell: called whenever something may have come."""
        self.begin(operation)
        try:
            while not operation.finished:
                self.pump()
                tell()
        finally:
            self.forget(operation)
        self.raise_if_failed(operation)
        return operation.result

    def begin(self, operation: Operation) -> None:
        self.check_usable()
        now = time.monotonic()
        operation.began = now
        if not self._running:
            self._look_at = now + (self._patience_s if self._heard_at else _REFUSED_FIRST_S)
        self._running.add(operation)
        self._go_on(operation, operation.start(now))

    def pump(self) -> None:
        """Wait for something to happen, and let all running operations know."""
        now = time.monotonic()
        if now > self._look_at + _LONGEST_WAIT_S:
            # The caller was elsewhere, and nobody listened: that was no silence.
            self._look_at = now + self._patience_s
        wake_at = min(now + _LONGEST_WAIT_S, self._tick_at, self._look_at)
        expiry = self._calls.requester.wake_at()
        if expiry is not None:
            wake_at = min(wake_at, expiry)
        is_drained = True
        for socket in self._readiness.wait(max(0.0, wake_at - now)):
            is_drained &= self._receive(socket)
        now = time.monotonic()
        if now >= self._look_at:
            self._look_into_silence(now)
        # Replies first, then silence: what waits in a queue is no silence.
        for _, (operation, tag, endpoint) in self._expired(now) if is_drained else ():
            if operation in self._running:
                if endpoint == self._balancers.asked:
                    self._late(now)
                self._go_on(operation, operation.unanswered(tag, now))
        if now >= self._tick_at:
            self._tick_all()
        if self._on_silence is not None:
            self._mind_silence(now, self._on_silence)

    def _expired(self, now: float) -> list[tuple[int, _Tag]]:
        def hoped_until(asked: _Tag) -> float:
            operation, tag, _ = asked
            if operation is None or operation not in self._running:
                return 0.0
            return operation.hoped_until(tag)

        return self._calls.requester.expire(now, hoped_until)

    def _late(self, now: float) -> None:
        """The balancer has left a request unanswered, whichever other peer was heard."""
        self._balancers.late()
        if self._balancers.others or self._addresses.named:
            self._look_at = min(self._look_at, now)

    def _look_into_silence(self, now: float) -> None:
        """Another balancer may lead, or this key may be refused: libzmq tells of neither."""
        balancers = self._balancers
        if now >= self._heard_at + _NAMES_S:
            balancers.know(self._addresses.look_up(now))
        others = balancers.others
        for endpoint, look in balancers.looks():
            self._look(endpoint, look, now)
        # A client with others to ask hears first what they say.
        is_alone = not others or self._heard_at < self._looked_at
        self._looked_at = now
        if is_alone and now >= self._heard_at + _REFUSED_LATER_S and now >= self._refused_at:
            self._look_for_refusal()
            self._refused_at = time.monotonic() + _REFUSED_LATER_S
        self._patience_s = SILENT_S if others else _REFUSED_LATER_S
        is_more_to_come = others or self._addresses.are_coming
        self._look_at = time.monotonic() + (AGAIN_S if is_more_to_come else _REFUSED_LATER_S)

    def _look(self, endpoint: str, look: Any, now: float) -> None:
        self._calls.call(endpoint, encode(look), (None, look, endpoint), now + PING_S)

    def _look_for_refusal(self) -> None:
        """libzmq does not tell of one: it looks as if nobody was there. An operation that has heard of the
        balancer already may have taken effect, and goes on until its deadline."""
        from dws.nodes.key_mismatch import refusal

        key = self._key() if self._key else None
        endpoints = [self._balancers.endpoint, *self._balancers.others]
        error = refusal(",".join(endpoints), key, _REFUSED_WITHIN_S)
        if error is not None:
            for endpoint in endpoints:
                # Its socket may have given up.
                self._calls.drop(endpoint)
            for operation in [each for each in self._running if each.began >= self._heard_at]:
                operation.fail(error)
                self._running.discard(operation)

    def _mind_silence(self, now: float, tell: Callable[[float], None]) -> None:
        # A copy: an open page that the garbage collector takes meanwhile leaves the set.
        for operation in list(self._running):
            if now - operation.began >= _SILENCE_S:
                self._on_silence = None
                tell(operation.ends_at - operation.began)
                return

    def _tick_all(self) -> None:
        self._tick_at = inf
        try:
            for operation in list(self._running):
                self._go_on(operation, [])
        except BaseException:
            # Those that had not their turn yet still want it.
            self._tick_at = 0.0
            raise

    def _receive(self, socket: Any) -> bool:
        """Take some replies; whether none is left. Each may ask for more, which may be here as soon: so
        the caller must get its turn to take what arrived, or it piles up."""
        for _ in range(_REPLIES_A_ROUND):
            received = self._calls.receive(socket)
            if received is None:
                # Either none is left, or there were many that nobody awaits.
                self._readiness.used(socket)
                return True
            (operation, tag, endpoint), body, frame = received
            if operation in self._running:
                self._on_silence = None
                data = frame.buffer if frame is not None else b""
                now = self._heard_at = time.monotonic()
                self._look_at = now + self._patience_s
                try:
                    message = messages.decode_reply(body)
                except messages.MalformedMessage:
                    self._go_on(operation, operation.unanswered(tag, now))
                else:
                    if type(message) is Error and message.leader is not None:
                        self._told_of_leader(endpoint, message)
                        # Also of a client that was given one balancer alone, which is another one.
                        self._patience_s = SILENT_S if self._balancers.others else _REFUSED_LATER_S
                        self._look_at = now + self._patience_s
                    self._go_on(operation, operation.answered(tag, message, data, now))
            elif operation is None:
                self._heard_at = time.monotonic()
                with suppress(*messages.MalformedMessage):
                    self._told_of_leader(endpoint, messages.decode_reply(body), tag)
            if not is_readable(socket):
                self._readiness.seen_empty(socket)
                return True
        self._readiness.used(socket)
        return False

    def _told_of_leader(self, endpoint: str, answer: Any, look: Any = None) -> None:
        balancers = self._balancers
        if type(answer) is Error and answer.leader == "":
            balancers.know(self._addresses.look_up(time.monotonic()))
        silent = balancers.asked
        if balancers.answered(endpoint, answer, look):
            self._calls.requester.hasten(lambda tag: tag[2] == silent)

    def _go_on(self, operation: Operation, sends: Sequence[Send]) -> None:
        """Send what it wants sent, and let it know the time after that: to read what is sent may take long.
        The others need not know before they want to."""
        if sends:
            self._send(operation, sends)
        if not operation.finished:
            late_sends = operation.tick(time.monotonic())
            if late_sends:
                self._send(operation, late_sends)
            self._tick_at = min(self._tick_at, operation.wake_at())
        if operation.finished:
            self._running.discard(operation)

    def _send(self, operation: Operation, sends: Sequence[Send]) -> None:
        now = time.monotonic()
        for endpoint, look in self._balancers.looks_back(now):
            self._look(endpoint, look, now)
        for send in sends:
            message = send.message
            if send.server == 0:
                endpoint = self._balancers.asked
                message = self._balancers.wrapped(message, send.timeout_s)
            elif send.server in self.directory.servers:
                endpoint = self.directory.servers[send.server].endpoint
            else:
                self._send(operation, operation.unanswered(send.tag, now))
                continue
            deadline = now + send.timeout_s
            tag = (operation, send.tag, endpoint)
            try:
                self._calls.call(endpoint, encode(message), tag, deadline, send.data)
            except zmq.ZMQError as error:
                if send.server == 0:
                    raise ConfigError(f"cannot connect to {endpoint!r}: {error}") from None
                self._send(operation, operation.unanswered(send.tag, now))

    def abandon(self, operation: PutBatch) -> None:
        """Tell the balancer that nobody waits for this batch any more, without waiting for its answer."""
        if not operation.finished:
            operation.fail(DwsError("given up"))
            self._send(operation, operation.abort())
        self._running.discard(operation)

    def raise_if_failed(self, operation: Operation) -> None:
        error = operation.error
        if isinstance(error, Unreachable):
            raise Unreachable(self._no_answer(time.monotonic() - operation.began))
        if error is not None:
            raise error

    def _no_answer(self, tried_s: float) -> str:
        if self._balancers.others_stand_by:
            said = self._balancers.why_leaderless
            text = f"no balancer leads at {self._balancer}, or it gives no answer: tried for {tried_s:.0f} s"
            return f"{text}; one of them says: {said}" if said else text
        if "," in self._balancer:
            return f"no answer from {self._balancer} for {tried_s:.0f} s: is a balancer running there?"
        return f"no answer from the balancer at {self._balancer} for {tried_s:.0f} s: is it running there?"


def _socket_changed(readiness: Readiness, socket: Any, added: bool) -> None:
    if added:
        readiness.add(socket, is_told=True)
    else:
        readiness.remove(socket)
