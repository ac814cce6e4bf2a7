"""What becomes of each frame that reaches a balancer, whether it leads, stands by or rebuilds its catalog.

What lives here: which request is refused, answered at once, passed on to the leader, or made an event for the
machine behind; and the registry of apps, which outlasts a change of that machine. What must not: sockets and
clocks. The real process and the simulated one both carry out what this returns, and decide nothing.

A request gets one reply, except for hellos that this balancer must not answer: their senders repeat them.

No lease outlives the time for which a leader may answer, so the next one need not wait. A balancer that is
started again has no such proof, and its catalog may have decisions that holders were never told: it holds
back clients' requests until all leases of its last life are over.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from msgspec import Struct

from dws import messages
from dws.balancer.apps import AppRegistry
from dws.balancer.balancer import Balancer
from dws.balancer.events import Answered, Beaten, ClientAsked, ServerAsked, Unanswered
from dws.balancer.rebuild import Rebuild
from dws.balancer.standby import Standby
from dws.effects import Answer, Effect
from dws.errors import BadRequest, Refused, TryAgain
from dws.limits import LEASE_MAX_S, MIB
from dws.messages import (
    AppBeat,
    AppHello,
    Apps,
    CatalogData,
    Drain,
    Error,
    Forget,
    Hello,
    Hold,
    Locate,
    Maintained,
    NodeStats,
    Ping,
    ReadCatalog,
    Relay,
    Relayed,
    RelayReply,
    Resume,
    Status,
    encode,
)
from patterns.errors import RemoteError
from patterns.heartbeat import parse
from patterns.request_reply import HEADER_BYTES, Replier

#: The two ports for requests.
CLIENTS, SERVERS = 0, 1
#: A request's route is its port, or this one: a client's request that another balancer has passed on to the
#: port for servers. The route is in the lowest bits of a token, and the port in the lowest bit of the route.
_RELAYED: Final = 3
_ROUTE_BITS: Final = 2

#: Requests that are held back after a start, with what each takes beside its frame.
_HELD_BACK_BYTES: Final = 16 * MIB
_REQUEST_BYTES: Final = 500
_STARTING: Final = Error(TryAgain.code, "this balancer has just started, and too many requests wait", 0.1)

_TEXT_MAX: Final = 500
_ONLY_ONE: Final = Error(Refused.code, "this balancer shares its catalog with no other")

Machine = Balancer | Rebuild | Standby

#: Requests that are passed on at once, with what each takes beside its bytes.
RELAYED_BYTES: Final = 16 << 20
_HEAD_BYTES: Final = 500
#: How long an answer is awaited at most, whatever the client says. No request of this release waits as long.
RELAYED_S: Final = 10.0


class Passed(Struct, frozen=True):
    """A request that is on its way to the balancer that leads. leader: its clients' endpoint."""

    leader: str
    size_bytes: int
    within_s: float


class Relays:
    """Bounds the requests that a balancer which does not lead passes on for clients.

    The leader passes nothing on, so nothing goes in a circle. Each client gets one answer: that of the
    leader, or an Error with an empty `leader` if none came in time.
    """

    def __init__(self) -> None:
        self._on_the_way_bytes = 0

    def begin(self, relay: Relay, leader: str) -> Passed | Error:
        """Either it is to be passed on, and `end` to be called in the time that is told; or its client gets
        the error."""
        size_bytes = len(relay.request) + _HEAD_BYTES
        if self._on_the_way_bytes + size_bytes > RELAYED_BYTES:
            text = f"this balancer passes on too much already: over {RELAYED_BYTES >> 20} MiB"
            return Error(TryAgain.code, text, 0.1)
        self._on_the_way_bytes += size_bytes
        return Passed(leader, size_bytes, min(relay.within_s, RELAYED_S))

    def end(self, passed: Passed, body: Any) -> bytes:
        """What the client gets. body: the leader's reply; None: there came none."""
        self._on_the_way_bytes -= passed.size_bytes
        try:
            answer = None if body is None else messages.decode_server_reply(body)
        except messages.MalformedMessage:
            answer = None
        if type(answer) is RelayReply:
            return answer.reply
        # Or it is of the release before, and takes no such requests.
        text = f"{passed.leader}, which leads, gives this balancer no answer either"
        return encode(Error(TryAgain.code, text, 0.1, leader=""))


class Reply(Effect):
    """Send a frame, and data if there is any, to a peer of a port. message: what the frame says, if this
    balancer is its author."""

    port: int
    peer: Any
    frame: bytes
    message: object = None
    data: bytes | None = None


class PassOn(Effect):
    """Send a body to the leader's port for servers, and call `relayed` with this effect within the time."""

    body: bytes
    passed: Passed
    peer: Any
    header: bytes


class Front:
    """repliers: of the two ports. table: as of AppRegistry."""

    def __init__(self, machine: Machine, repliers: Sequence[Replier[Any]], table: int, now: float) -> None:
        self.apps = AppRegistry(now, table)
        self.key_refusal: Callable[[str, Any], Error | None] | None = None
        """If there are keys: why a user may not send a message."""
        self.log_refusal: Callable[[], Error | None] | None = None
        """If there are other balancers: why this one may not answer clients now."""
        self.grant: Callable[[float], float] = lambda lease_s: lease_s
        """If there are other balancers: shortens a lease to the time for which this one may answer."""
        self.read_catalog: Callable[[ReadCatalog], tuple[CatalogData | Error, bytes]] | None = None
        """If there are other balancers: gives them a piece of the catalog."""
        self.forget_balancer: Callable[[str], Maintained | Error | None] = lambda name: None
        """Gives up one of several balancers; None: none has that name."""
        self._repliers = repliers
        self._relays = Relays()
        self._old_leases_until = now + LEASE_MAX_S
        self._held_back: list[Callable[[float], Reply | ClientAsked | ServerAsked | None]] = []
        self._held_back_bytes = 0
        self.take(machine)

    def take(self, machine: Machine) -> None:
        """From now on this machine decides."""
        self.machine = machine
        self.locate: Callable[[Locate, float], Any] = machine.locate
        """Answers lookups; a recorder puts itself in between."""
        self.apps.leads = isinstance(machine, Balancer)
        if isinstance(machine, Balancer):
            machine.apps = self.apps.status

    # -- clients -----------------------------------------------------------------------------------

    def client_asked(
        self, peer: Any, frame: bytes, body: bytes | memoryview, user: str, now: float
    ) -> Reply | PassOn | ClientAsked | ServerAsked | None:
        """user: the owner of the client's key, if there are keys."""
        message = self._client_request(body)
        if type(message) is Relay:
            relay, message = message, self._unwrap(message, user)
            if type(message) is Passed:
                return PassOn(encode(Relayed(relay.request, user)), message, peer, frame[:HEADER_BYTES])
        return self._serve(CLIENTS, peer, frame, message, user, now)

    def relayed(self, asked: PassOn, body: bytes | memoryview | None) -> Reply:
        """The leader's answer has come, or none has."""
        answer = self._relays.end(asked.passed, body)
        return Reply(CLIENTS, asked.peer, self._repliers[CLIENTS].reply(asked.header, answer))

    def _client_request(self, body: bytes | memoryview) -> Any:
        """What is asked; an Error if it is nothing that this balancer can read."""
        try:
            return messages.decode_client_request(body)
        except messages.MalformedMessage as error:
            self.machine.counters["malformed requests"] += 1
            text = f"no request that the balancer's port for clients takes: {error}"
            return Error(BadRequest.code, text[:_TEXT_MAX])

    def _unwrap(self, relay: Relay, user: str) -> Any:
        """Passed if another balancer leads, else the request inside; or an Error."""
        if self.key_refusal is not None and (refusal := self.key_refusal(user, relay)):
            return refusal
        if self.log_refusal is not None and (away := self.log_refusal()) and away.leader:
            return self._relays.begin(relay, away.leader)
        return self._client_request(relay.request)

    def _serve(
        self, route: int, peer: Any, frame: bytes, message: Any, user: str, now: float
    ) -> Reply | ClientAsked | ServerAsked | None:
        """None: it is held back, and comes of a later `poll`."""
        if now < self._old_leases_until and self._awaits_old_leases(message):
            self._held_back_bytes += len(frame) + _REQUEST_BYTES
            if self._held_back_bytes > _HELD_BACK_BYTES:
                return self._reply(route, peer, frame, _STARTING)
            self._held_back.append(partial(self._serve, route, peer, frame, message, user))
            return None
        answer = message if type(message) is Error else self._answer_now(message, user, now)
        if answer is None:
            return self._defer(route, peer, frame, message)
        return self._reply(route, peer, frame, answer)

    def _awaits_old_leases(self, message: Any) -> bool:
        inherits = isinstance(self.machine, Balancer) and self.machine.inherits_leases
        return inherits and not isinstance(message, Error | Ping | Status | NodeStats | Apps)

    def _answer_now(self, message: Any, user: str, now: float) -> Any:
        """None: the machine will have an answer."""
        if self.key_refusal is not None and (refusal := self.key_refusal(user, message)):
            return refusal
        if self.log_refusal is not None and (refusal := self.log_refusal()) and not self._is_report(message):
            return refusal
        if type(message) is Locate:
            return self.locate(message, now)
        if type(message) is Hold and message.lease_s:
            # In the event, so that a recording has it. Cut to nothing it would say that the holder has none.
            message.lease_s = self.grant(message.lease_s)
            return None if message.lease_s > 0 else Error(TryAgain.code, "this leader's time is over", 0.1)
        if type(message) is Relay:
            return Error(BadRequest.code, "what is to be relayed is to be relayed again")
        return self._about_others(message, now)

    def _is_report(self, message: Any) -> bool:
        """A leader that has lost touch with the log still says how it is: operators need that most then."""
        return isinstance(message, Status | NodeStats) and isinstance(self.machine, Balancer)

    def _about_others(self, message: Any, now: float) -> Any:
        """A leader's answer to what is about apps or other balancers; None for anything else."""
        if not isinstance(self.machine, Balancer):
            return None
        if type(message) is Apps:
            return self.apps.told(message, now, self.machine.catalog.reservations)
        if not isinstance(message, Drain | Resume | Forget):
            return None
        # Apps and balancers may be called anything: a web server of the same name comes first.
        if message.number or any(each.name == message.server for each in self.machine.members.by_id.values()):
            return None
        if isinstance(message, Forget):
            return self.forget_balancer(message.server)
        return self.apps.maintain(message, now) if self.apps.knows(message.server) else None

    # -- web servers, apps and other balancers -------------------------------------------------------

    def server_asked(
        self, peer: Any, frame: bytes, body: bytes | memoryview, now: float
    ) -> Reply | ClientAsked | ServerAsked | None:
        try:
            message = messages.decode_server_request(body)
        except messages.MalformedMessage as error:
            self.machine.counters["malformed reports"] += 1
            takes = "the balancer's port for web servers (clients use the one before it)"
            text = f"no request for {takes}: {error}"
            return self._reply(SERVERS, peer, frame, Error(BadRequest.code, text[:_TEXT_MAX]))
        match message:
            case AppHello():
                welcome = self.apps.hello(message, now)
                # Only the leader knows what is drained.
                return self._reply(SERVERS, peer, frame, welcome) if self.apps.leads else None
            case ReadCatalog():
                answer, data = self.read_catalog(message) if self.read_catalog else (_ONLY_ONE, b"")
                return self._reply(SERVERS, peer, frame, answer, data)
            case Relayed():
                request = self._client_request(message.request)
                return self._serve(_RELAYED, peer, frame, request, message.user, now)
            case Hello() if self._is_out_of_touch():
                # The hello of a server that follows the next leader would prove this catalog an old copy.
                return None
        return self._defer(SERVERS, peer, frame, message)

    def _is_out_of_touch(self) -> bool:
        """Whether another balancer may have taken over from this leader."""
        return isinstance(self.machine, Balancer) and bool(self.log_refusal and self.log_refusal())

    def beaten(self, frame: bytes, now: float) -> Beaten | None:
        """The event, if it is the heartbeat of one of this cluster's web servers."""
        try:
            realm, peer, incarnation, sequence, body = parse(frame)
            if realm != self._repliers[SERVERS].realm:
                # Also the first beats of a new server, which knows no cluster yet.
                self.machine.counters["beats of another cluster"] += 1
                return None
            beat = messages.decode_any_beat(body)
        except (RemoteError, *messages.MalformedMessage):
            self.machine.counters["malformed beats"] += 1
            return None
        if isinstance(beat, AppBeat):
            self.apps.beat(peer, incarnation, sequence, beat, now)
            return None
        return Beaten(peer, incarnation, sequence, beat)

    def answered(self, tag: Any, body: bytes | memoryview) -> Answered | Unanswered:
        """A web server has replied to the machine's Ask."""
        try:
            return Answered(tag, messages.decode_page_reply(body))
        except messages.MalformedMessage:
            self.machine.counters["malformed answers"] += 1
            return Unanswered(tag)

    def poll(self, now: float) -> list[Reply | ClientAsked | ServerAsked]:
        """To be called with each Tick of the machine, after the heartbeats that wait. Returns what comes
        of requests that were held back."""
        self.apps.poll(now)
        if now < self._old_leases_until:
            return []
        held_back, self._held_back = self._held_back, []
        return [step for serve in held_back if (step := serve(now))]

    # -- replies -----------------------------------------------------------------------------------

    def resolve(self, answer: Answer) -> Reply:
        """The machine has answered a request that was deferred."""
        token, route = divmod(answer.token, 1 << _ROUTE_BITS)
        peer, frame = self._repliers[route & 1].resolve(token, _encoded(route, answer.message))
        return Reply(route & 1, peer, frame, answer.message)

    def _defer(self, route: int, peer: Any, frame: bytes, message: Any) -> Reply | ClientAsked | ServerAsked:
        try:
            token = self._repliers[route & 1].defer(peer, frame) << _ROUTE_BITS | route
        except RemoteError as error:
            return self._reply(route, peer, frame, Error(TryAgain.code, error.text, 0.1))
        return ServerAsked(token, message) if route == SERVERS else ClientAsked(token, message)

    def _reply(self, route: int, peer: Any, frame: bytes, answer: Any, data: bytes | None = None) -> Reply:
        port = route & 1
        return Reply(port, peer, self._repliers[port].reply(frame, _encoded(route, answer)), answer, data)


def _encoded(route: int, answer: Any) -> bytes:
    """Another balancer gives its client what is inside a RelayReply."""
    body = encode(answer)
    return encode(RelayReply(body)) if route == _RELAYED else body
