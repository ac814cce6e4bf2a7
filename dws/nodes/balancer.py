"""The balancer's process: sockets, threads and clock around dws.balancer.

What lives here: carrying out effects and bringing events. What must not: any
decision, and where decisions become durable (decision_log.py, shared_log.py). The
loop's thread owns all sockets.
"""

import gc
import logging
import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import zmq
from msgspec import Struct

from dws import messages
from dws.balancer.apps import AppRegistry
from dws.balancer.balancer import Balancer
from dws.balancer.effects import Ask, Connect, Disconnect, Persist, Push, Rebuilt
from dws.balancer.events import (
    Answered,
    Beaten,
    ClientAsked,
    LinkDown,
    LinkUp,
    ServerAsked,
    Tick,
    Unanswered,
)
from dws.balancer.rebuild import Rebuild
from dws.balancer.relays import CLIENTS, RELAYED, SERVERS, WHICH_BITS, Passed, Relays, encoded
from dws.balancer.standby import Standby, Warm
from dws.config import Config
from dws.effects import Answer, Log
from dws.errors import BadRequest, Refused, TryAgain
from dws.limits import FRAME_MAX_BYTES, SERVERS_MAX
from dws.messages import (
    AppBeat,
    AppHello,
    Apps,
    CatalogData,
    Drain,
    Error,
    Forget,
    Hello,
    Locate,
    Maintained,
    NodeStats,
    ReadCatalog,
    Relay,
    Relayed,
    Resume,
    Status,
    encode,
)
from dws.nodes.bad_frames import refuse
from dws.nodes.decision_log import DecisionLog, Handle, OwnLog, Used
from dws.nodes.endpoints import (
    SERVERS_OFFSET,
    advertised,
    announce,
    bind_in_a_row,
    with_offset,
    withdraw,
)
from dws.nodes.guard import Guard
from dws.nodes.keyring import ALL, NODES
from dws.nodes.own_process import OwnProcess
from dws.stores.catalog_rebuild import write_rebuilt
from dws.stores.catalog_store import LmdbCatalogStore
from dws.stores.etcd import NO_PEERS
from dws.stores.interface import Decision
from patterns.errors import RemoteError
from patterns.heartbeat import parse
from patterns.request_reply import HEADER_BYTES, NO_REALM, Replier, Requester
from patterns.zeromq import interrupts
from patterns.zeromq.calls import Calls
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.service import Service
from patterns.zeromq.sockets import Monitor, make_socket

if TYPE_CHECKING:
    from dws.nodes.recording import RecordSettings
    from dws.recording.recorder import Recorder

_log = logging.getLogger("dws.balancer")

_ROUND_ANSWERS = 64
_ONLY_ONE = Error(Refused.code, "this balancer shares its catalog with no other")
#: A PUSH, both ends of its monitor, a DEALER.
_SOCKETS_A_SERVER = 4
_SOCKETS_MORE = 64

#: Makes the node's log, from what it needs of the node, and the endpoint for clients.
MakeLog = Callable[["zmq.Context[zmq.Socket[bytes]]", Handle, Used, str], DecisionLog]


class BalancerSettings(Struct):
    data: Path
    bind: str = "127.0.0.1"
    port: int = 5600
    advertise: str = ""
    config: Config = Config()
    rebuild: bool = False
    record: "RecordSettings | None" = None
    keys: Path | None = None
    peers: str = ""
    name: str = ""


def serve(settings: BalancerSettings) -> int:
    """Run until SIGINT, SIGTERM or SIGHUP. Raises DwsError if it cannot start."""
    if settings.peers not in ("", NO_PEERS):
        from dws.nodes.one_of_several import serve_one_of_several

        return serve_one_of_several(settings)
    host = advertised(settings.bind, settings.advertise) if settings.advertise else settings.bind
    try:
        if settings.rebuild and not _rebuild(settings, host):
            return 0
        store = LmdbCatalogStore(settings.data, leaves_peers=settings.peers == NO_PEERS)
        try:
            return _serve(settings, store, host)
        finally:
            store.close()
    finally:
        withdraw(settings.data)


def _serve(settings: BalancerSettings, store: LmdbCatalogStore, host: str) -> int:
    head = store.head
    now = time.monotonic()
    machine, recorder = make_machine(settings, store, now)

    def commit(decisions: Sequence[Decision]) -> list[int]:
        store.commit(decisions, head.epoch)
        return [decision.number for decision in decisions]

    log = own_log(commit, store.rest)
    node = BalancerNode(settings, machine, host, head.cluster, log, recorder)
    machine.counted_elsewhere = node.counters
    pages = len(machine.catalog.pages)
    text = f"cluster {head.cluster.hex()[:8]}, epoch {head.epoch}, {pages} pages"
    try:
        node.run(text)
    finally:
        node.close()
    return 0


def make_machine(
    settings: BalancerSettings, store: LmdbCatalogStore, now: float, warm: Warm | None = None
) -> "tuple[Balancer, Recorder | None]":
    """Of one that is to be recorded only the catalog is known when it begins, as `dws sim replay` has it."""
    if settings.record is not None:
        from dws.nodes.recording import recorded_balancer

        recorded = recorded_balancer(settings.record, store, settings.config, now)
        if recorded is not None:
            return recorded
    rng = random.Random()
    records = warm or store.load()
    machine = Balancer(store.head, records, store.outcome, store.knows_start, settings.config, rng, now)
    return machine, None


def _rebuild(settings: BalancerSettings, host: str) -> bool:
    """Gather what the servers hold and write a new catalog of it. False if it was interrupted."""
    epoch, expected = 0, []
    if LmdbCatalogStore.exists(settings.data):
        old = LmdbCatalogStore(settings.data)
        epoch, expected = old.head.epoch, old.head.servers
        old.close()
    machine = Rebuild(epoch, expected, settings.config, os.urandom(16), time.monotonic())
    node = BalancerNode(settings, machine, host, NO_REALM, own_log(lambda decisions: []))
    # The balancer that follows is to be found where this was announced.
    settings.port = int(node.endpoint.rpartition(":")[2])
    try:
        node.run("waiting for web servers to rebuild the catalog from")
    finally:
        node.close()
    rebuilt = node.rebuilt
    if rebuilt is None:
        _log.warning("the rebuild was ended before it was complete: nothing was changed")
        return False
    kept = write_rebuilt(
        settings.data, rebuilt.cluster, rebuilt.epoch, rebuilt.servers, rebuilt.records,
        decision=rebuilt.decision, starts=rebuilt.starts,
    )  # fmt: skip
    _log.info("the catalog is rebuilt%s", f"; the old one is kept as {kept}" if kept else "")
    return True


def own_log(
    commit: Callable[[Sequence[Decision]], Sequence[int]], rest: Callable[[], float | None] = lambda: None
) -> MakeLog:
    """commit: makes decisions durable, in the writer's thread. rest: as of Writer."""
    return lambda context, handle, used, endpoint: OwnLog(context, commit, handle, used, rest)


class _Link:
    """The sockets to one server: PUSH for jobs, watched; its DEALER is one of the calls' links."""

    def __init__(self, push: "zmq.Socket[bytes]", monitor: Monitor, pages_endpoint: str) -> None:
        self.push = push
        self.monitor = monitor
        self.pages_endpoint = pages_endpoint


class BalancerNode:
    """machine: the Balancer, or the Rebuild or Standby that comes before it on the same sockets.

    cluster: the realm of all frames.
    recorder: what the machine is to be driven through, if it is recorded.
    """

    def __init__(
        self,
        settings: BalancerSettings,
        machine: Balancer | Rebuild | Standby,
        host: str,
        cluster: bytes,
        make_log: MakeLog,
        recorder: "Recorder | None" = None,
    ) -> None:
        config = settings.config
        self._apps = AppRegistry(time.monotonic(), random.getrandbits(62) + 1)
        self._take_machine(machine, recorder)
        self.rebuilt: Rebuilt | None = None
        self._settings = settings
        self.cluster = cluster
        self.read_catalog: Callable[[ReadCatalog], tuple[CatalogData | Error, bytes]] | None = None
        """Answers other balancers, if there are others."""
        self.forget_balancer: Callable[[str], Maintained | Error | None] = lambda name: None
        """Answers whoever gives up one of several balancers; None: none has that name."""
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, _SOCKETS_A_SERVER * SERVERS_MAX + _SOCKETS_MORE)
        try:
            self._guard = guard = Guard(self._context, settings.keys)
            for_all, for_nodes = guard.listening(ALL), guard.listening(NODES)
            clients = make_socket(self._context, zmq.ROUTER, frame_max_bytes=FRAME_MAX_BYTES, secure=for_all)
            servers = make_socket(
                self._context, zmq.ROUTER, frame_max_bytes=FRAME_MAX_BYTES, secure=for_nodes
            )
            self._beats = make_socket(
                self._context, zmq.SUB, frame_max_bytes=FRAME_MAX_BYTES, hwm=10_000, secure=for_nodes
            )
            self._beats.setsockopt(zmq.SUBSCRIBE, b"")
            port = bind_in_a_row([clients, servers, self._beats], settings.bind, settings.port)
        except BaseException:
            self._context.destroy(0)
            raise
        self._keyring = guard.keyring
        self.endpoint = f"tcp://{host}:{port}"
        self._reactor = Reactor(self._wake_at, self._on_round)
        guard.attend(self._reactor)
        used = self._reactor.used
        self._services = (
            Service(
                clients, Replier(cluster), self._client_asked, self._refuse_client, used,
                knows_users=guard.keyring is not None, to_req=b"",
            ),
            Service(servers, Replier(cluster), self._server_asked, self._refuse_server, used, to_req=b""),
        )  # fmt: skip
        requester: Requester[tuple[object, Any]] = Requester(random.getrandbits(63), cluster)
        self._calls: Calls[tuple[object, Any]] = Calls(
            self._context, requester, self._socket_changed, frame_max_bytes=FRAME_MAX_BYTES, used=used,
            secure=guard.connecting,
        )  # fmt: skip
        self.counters: dict[str, Mapping[str, int]] = {
            "clients": self._services[CLIENTS].counters,
            "servers": self._services[SERVERS].counters,
            "calls": self._calls.counters,
            "replies": requester.counters,
            "process": OwnProcess(),
        }
        """What the sockets counted, for reports."""
        self._relays = Relays()
        self._links: dict[int, _Link] = {}
        self._log = make_log(self._context, self.handle, used, self.endpoint)
        self._refusal = self._log.refusal
        self._reactor.add(self._beats, self._drain_beats, config.round_beats, is_told=True)
        self._reactor.add(servers, self._services[SERVERS].drain, config.round_servers, is_told=True)
        self._log.attend(self._reactor)
        self._reactor.add(clients, self._services[CLIENTS].drain, config.round_clients, is_told=True)
        self._perform_by: dict[type[Any], Callable[[Any], None]] = {
            Answer: self._do_answer,
            Push: self._do_push,
            Ask: self._do_ask,
            Persist: lambda effect: self._log.submit(effect.decision),
            Connect: self._do_connect,
            Disconnect: lambda effect: self._unlink(effect.server),
            Rebuilt: self._do_rebuilt,
            Log: lambda effect: _log.log(logging.getLevelName(effect.level.upper()), effect.text),
        }

    def _take_machine(self, machine: Balancer | Rebuild | Standby, recorder: "Recorder | None") -> None:
        self.machine = machine
        self._recorder = recorder
        self._handle_in = (recorder or machine).handle
        self._locate = (recorder or machine).locate
        self._apps.leads = isinstance(machine, Balancer)
        if isinstance(machine, Balancer):
            machine.apps = self._apps.status

    def replace(self, machine: Balancer | Standby, recorder: "Recorder | None", cluster: bytes) -> None:
        """From now on another machine decides, on the same sockets. What the one before has asked for is
        dropped."""
        for number in list(self._links):
            self._unlink(number)
        self.join(cluster)
        self._take_machine(machine, recorder)

    def join(self, cluster: bytes) -> None:
        """From now on this is the realm of all frames."""
        self.cluster = cluster
        for service in self._services:
            service.replier.realm = cluster
        self._calls.requester.realm = cluster

    def stop(self) -> None:
        self._reactor.stop()

    def run(self, text: str) -> None:
        interrupts.take(lambda *_: self._reactor.stop())
        announce(self._settings.data, "balancer", "balancer", self.endpoint)
        _log.info("balancer at %s: %s", self.endpoint, text)
        self._guard.warn(self._settings.bind)
        gc.freeze()
        self._reactor.run()
        _log.info("balancer stops")

    def close(self) -> None:
        """Finish writing what was decided, then let go of everything, also if that failed."""
        try:
            self._log.close()
        finally:
            for number in list(self._links):
                self._unlink(number)
            self._calls.close()
            for service in self._services:
                service.socket.close(0)
            self._beats.close(0)
            self._guard.close()
            self._reactor.close()
            self._context.term()
        if self._recorder is not None:
            self._recorder.end("the node was stopped")

    # -- events in -----------------------------------------------------------------------------

    def _client_asked(self, peer: bytes, frame: bytes, body: memoryview, data: Any) -> None:
        message, user = self._client_request(body), self._services[CLIENTS].user
        if type(message) is Relay:
            self._relay(message, user, peer, frame)
        else:
            self._answer(CLIENTS, message, user, peer, frame)

    def _client_request(self, body: bytes | memoryview) -> Any:
        """What is asked; an Error if it is nothing that this balancer can read."""
        try:
            return messages.decode_client_request(body)
        except messages.MalformedMessage as error:
            self.machine.counters["malformed requests"] += 1
            text = f"no request that the balancer's port for clients takes: {error}"
            return Error(BadRequest.code, text[:500])

    def _relay(self, relay: Relay, user: str, peer: bytes, frame: bytes) -> None:
        """Pass it on to the balancer that leads; without another one it is a request like any other."""
        refusal = self._keyring.refusal(user, relay) if self._keyring is not None else None
        away = self._refusal() if self._refusal is not None else None
        if refusal is None and away is not None and away.leader:
            passed = self._relays.begin(relay, away.leader)
            if isinstance(passed, Passed):
                body, asked = encode(Relayed(relay.request, user)), (peer, frame[:HEADER_BYTES], passed)
                deadline = time.monotonic() + passed.within_s
                self._calls.call(
                    with_offset(away.leader, SERVERS_OFFSET), body, (self._relays, asked), deadline
                )
                return
            refusal = passed
        self._answer(CLIENTS, refusal or self._client_request(relay.request), user, peer, frame)

    def _relayed(self, asked: tuple[bytes, bytes, Passed], body: memoryview | None) -> None:
        """The leader's answer has come, or none has."""
        peer, frame, passed = asked
        self._services[CLIENTS].reply(peer, frame, self._relays.end(passed, body))

    def _answer(self, which: int, message: Any, user: str, peer: bytes, frame: bytes) -> None:
        """user: whose key it is, of whoever asks first, if there are keys."""
        answer = message if type(message) is Error else self._answer_now(message, user)
        if answer is None:
            self._defer(which, peer, frame, message)
        else:
            self._services[which & 1].reply(peer, frame, encoded(which, answer))

    def _answer_now(self, message: Any, user: str) -> Any:
        """None: the machine will have an answer."""
        if self._keyring is not None and (refusal := self._keyring.refusal(user, message)):
            return refusal
        if self._refusal is not None and (refused := self._refusal()) and not self._may_ask(message):
            return refused
        if type(message) is Locate:
            return self._locate(message, time.monotonic())
        if type(message) is Relay:
            return Error(BadRequest.code, "what is to be relayed is to be relayed again")
        return self._asked_of_others(message) if isinstance(self.machine, Balancer) else None

    def _asked_of_others(self, message: Any) -> Any:
        """The answer to what is about apps or other balancers; None: this is not."""
        if type(message) is Apps:
            return self._apps.told(message, time.monotonic())
        if not isinstance(message, Drain | Resume | Forget) or self._is_of_server(message):
            return None
        if isinstance(message, Forget):
            return self.forget_balancer(message.server)
        return self._apps.maintain(message, time.monotonic()) if self._apps.knows(message.server) else None

    def _is_of_server(self, message: Drain | Resume | Forget) -> bool:
        """Apps and balancers may be called anything: that must not keep a web server from being meant."""
        assert isinstance(self.machine, Balancer)
        servers = self.machine.members.by_id.values()
        return bool(message.number) or any(server.name == message.server for server in servers)

    def _may_ask(self, message: Any) -> bool:
        """How a leader is that has lost touch with the others' log people want to know most of all."""
        return isinstance(message, Status | NodeStats) and isinstance(self.machine, Balancer)

    def _server_asked(self, peer: bytes, frame: bytes, body: memoryview, data: Any) -> None:
        try:
            message = messages.decode_server_request(body)
        except messages.MalformedMessage as error:
            self.machine.counters["malformed reports"] += 1
            takes = "the balancer's port for web servers (clients use the one before it)"
            text = f"no request for {takes}: {error}"
            self._services[SERVERS].reply(peer, frame, encode(Error(BadRequest.code, text[:500])))
            return
        if type(message) is AppHello:
            welcome = self._apps.hello(message, time.monotonic())
            if self._apps.leads:
                # What is drained only that one knows.
                self._services[SERVERS].reply(peer, frame, encode(welcome))
        elif type(message) is ReadCatalog:
            answer, data = self.read_catalog(message) if self.read_catalog else (_ONLY_ONE, b"")
            self._services[SERVERS].reply(peer, frame, encode(answer), data)
        elif type(message) is Relayed:
            self._answer(RELAYED, self._client_request(message.request), message.user, peer, frame)
        elif not self._is_out_of_touch(message):
            self._defer(SERVERS, peer, frame, message)

    def _is_out_of_touch(self, message: Any) -> bool:
        """Whether this leader may not have heard that another one leads: to it, servers that were told so
        would prove that its catalog is an old copy. They say hello again."""
        return (
            isinstance(message, Hello)
            and isinstance(self.machine, Balancer)
            and self._refusal is not None
            and self._refusal() is not None
        )

    def _defer(self, which: int, peer: bytes, frame: bytes, message: Any) -> None:
        service = self._services[which & 1]
        try:
            token = service.replier.defer(peer, frame) << WHICH_BITS | which
        except RemoteError as error:
            service.reply(peer, frame, encoded(which, Error(TryAgain.code, error.text, 0.1)))
            return
        event = ServerAsked(token, message) if which == SERVERS else ClientAsked(token, message)
        self.handle(event)

    def _refuse_client(self, peer: bytes, frame: bytes, reason: str) -> None:
        self.machine.counters[f"refused clients: {reason}"] += 1
        refuse(self._services[CLIENTS], peer, frame, reason)

    def _refuse_server(self, peer: bytes, frame: bytes, reason: str) -> None:
        self.machine.counters[f"refused servers: {reason}"] += 1
        refuse(self._services[SERVERS], peer, frame, reason)

    def _drain_beats(self, limit: int) -> None:
        for _ in range(limit):
            try:
                frame = self._beats.recv(zmq.NOBLOCK)
            except zmq.Again:
                return
            while self._beats.getsockopt(zmq.RCVMORE):
                self._beats.recv()
            try:
                realm, peer, incarnation, sequence, body = parse(frame)
                if realm != self.cluster:
                    # Also the first beats of a new server, which knows no cluster yet.
                    self.machine.counters["beats of another cluster"] += 1
                    continue
                beat = messages.decode_any_beat(body)
            except (RemoteError, *messages.MalformedMessage):
                self.machine.counters["malformed beats"] += 1
                continue
            if isinstance(beat, AppBeat):
                self._apps.beat(peer, incarnation, sequence, beat, time.monotonic())
            else:
                self.handle(Beaten(peer, incarnation, sequence, beat))

    def _drain_calls(self, socket: "zmq.Socket[bytes]", limit: int) -> None:
        for _ in range(limit):
            received = self._calls.receive(socket)
            if received is None:
                return
            (asker, tag), body, _ = received
            if asker is self._relays:
                self._relayed(tag, body)
            if asker is not self.machine:
                continue
            try:
                self.handle(Answered(tag, messages.decode_page_reply(body)))
            except messages.MalformedMessage:
                self.machine.counters["malformed answers"] += 1
                self.handle(Unanswered(tag))

    def _drain_monitor(self, number: int) -> None:
        link = self._links.get(number)
        for came_up in link.monitor.drain() if link else []:
            self.handle(LinkUp(number) if came_up else LinkDown(number))

    def handle(self, event: Any) -> None:
        perform = self._perform_by
        for effect in self._handle_in(event, time.monotonic()):
            perform[type(effect)](effect)

    def _on_round(self, now: float) -> None:
        self._guard.refresh()
        for _, (asker, tag) in self._calls.requester.expire(now):
            if asker is self.machine:
                self.handle(Unanswered(tag))
            elif asker is self._relays:
                self._relayed(tag, None)
        self._log.on_round()
        if now >= self.machine.wake_at():
            # Before any silence is judged.
            self._drain_beats(self._settings.config.round_beats)
            self._reactor.used(self._beats)
            self._apps.poll(now)
            is_ordering = isinstance(self.machine, Balancer) and self.machine.listings.is_ordering
            self.handle(Tick(time.time()))
            if is_ordering:
                # Else the collector would look at all names that were put in order, a million in one go.
                gc.freeze()

    def _wake_at(self) -> float:
        wake_at = self.machine.wake_at()
        others = self._calls.requester.wake_at(), self._log.wake_at()
        return min([wake_at, *(each for each in others if each is not None)])

    # -- effects out ------------------------------------------------------------------------------

    def _do_answer(self, effect: Answer) -> None:
        service = self._services[effect.token & 1]
        body = encoded(effect.token & RELAYED, effect.message)
        service.send(*service.replier.resolve(effect.token >> WHICH_BITS, body))

    def _do_push(self, effect: Push) -> None:
        link = self._links.get(effect.server)
        try:
            if link is not None:
                link.push.send(effect.frame, zmq.NOBLOCK)
        except zmq.Again:
            # Its queue is full; the job is issued again when it is overdue.
            self.machine.counters["jobs not pushed"] += 1

    def _do_ask(self, effect: Ask) -> None:
        link = self._links.get(effect.server)
        deadline = time.monotonic() + effect.timeout_s
        if link is None:
            # Nobody to send it to: it expires like any other that is not answered.
            self._calls.requester.request(b"", (self.machine, effect.tag), deadline)
            return
        self._calls.call(link.pages_endpoint, encode(effect.message), (self.machine, effect.tag), deadline)

    def _do_rebuilt(self, effect: Rebuilt) -> None:
        self.rebuilt = effect
        self._reactor.stop()

    def _do_connect(self, effect: Connect) -> None:
        self._unlink(effect.server)
        try:
            self._link(effect)
        except zmq.ZMQError as error:
            # No endpoint, or too many sockets: this server cannot be used, the others can.
            self.machine.counters["servers not connected"] += 1
            _log.error("cannot connect to server %d: %s", effect.server, error)

    def _link(self, effect: Connect) -> None:
        self._calls.link(effect.pages_endpoint)
        push = make_socket(
            self._context, zmq.PUSH, frame_max_bytes=FRAME_MAX_BYTES, secure=self._guard.connecting
        )
        monitor = None
        try:
            monitor = Monitor(push)
            push.connect(effect.jobs_endpoint)
        except zmq.ZMQError:
            if monitor is not None:
                monitor.close()
            push.close(0)
            raise
        self._links[effect.server] = _Link(push, monitor, effect.pages_endpoint)
        self._reactor.add(monitor.socket, lambda _: self._drain_monitor(effect.server), 1, is_told=True)

    def _unlink(self, number: int) -> None:
        link = self._links.pop(number, None)
        if link is not None:
            self._reactor.remove(link.monitor.socket)
            link.monitor.close()
            link.push.close(0)
            self._calls.drop(link.pages_endpoint)

    def _socket_changed(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        if added:
            drain = partial(self._drain_calls, socket)
            self._reactor.add(socket, drain, _ROUND_ANSWERS, is_told=True)
        else:
            self._reactor.remove(socket)
