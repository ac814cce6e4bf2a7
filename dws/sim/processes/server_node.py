"""A simulated web server: it runs the production state machine on a simulated network and disk."""

from collections.abc import Callable
from typing import Any

from dws.client.balancers import Learned
from dws.errors import TryAgain
from dws.protocol import messages
from dws.protocol.effects import Answer, Log
from dws.protocol.messages import Error, Fetch, Read, encode
from dws.sim.environment.disks import PageDisk
from dws.sim.environment.wall_clock import true_time
from dws.sim.processes.balancer_links import SimBalancerLinks, configured_balancers
from dws.sim.processes.nodes import Calls, DiskWriter, Node, NodeEnvironment, SimService
from dws.stores.interface import OpResult
from dws.webserver import events
from dws.webserver.copying import Question
from dws.webserver.events import Written
from dws.webserver.registration import Endpoints
from dws.webserver.span_reading import SpanQuestion
from dws.webserver.webserver import WebServer, range_of
from patterns.address import Address
from patterns.errors import RemoteError
from patterns.heartbeat import Beater
from patterns.request_reply import NO_REALM
from patterns.sim.network import PULL, Frames, Socket

_JOBS_PORT, _PAGES_PORT = 30_000, 10_000


def _transfer_key(tag: object) -> object:
    """Identify the download that sent a read request, so that two downloads of the same bytes are not
    mistaken for one download that repeats its request."""
    if isinstance(tag, SpanQuestion):
        return tag.key, tag.attempt
    return tag.key if isinstance(tag, Question) else None


class ServerNode(Node):
    """A simulated web server. Its disk survives restarts; `server_name` changes when the disk is lost."""

    machine: WebServer

    def __init__(self, world: NodeEnvironment, number: int, disk: PageDisk) -> None:
        super().__init__(world, f"web-{number}")
        self.disk = disk
        self.server_name = self.name
        self.host_name = world.topology.host(number)
        self.place = world.topology.first_place(number)
        self._number = number
        self._starts = 0
        self._learned = Learned()
        self._perform_by: dict[type[Any], Callable[[Any], None]] = {
            Answer: self._do_answer,
            events.AnswerData: self._do_answer_data,
            events.Report: self._do_report,
            events.AskPeer: self._do_ask_peer,
            events.Write: self._do_write,
            events.Inspect: self._do_inspect,
            events.Load: lambda effect: self.host.after(self.world.fsync_s(self) / 4, self._load, effect),
            events.Publish: self._do_publish,
            Log: lambda effect: self.world.note(self.server_name, effect.level, effect.text),
        }

    def begin(self) -> None:
        world = self.world
        self._starts += 1
        self.disk.is_cold = (world.seed + self._starts) % 2 == 0
        if self._starts > 1:
            self.disk.restart()
            if (place := world.topology.next_place(self.place)) != self.place:
                world.note(self.name, "", f"moves to {place}")
                self.place = place
        port = world.topology.port_offset(self._number, self._starts)
        pages, jobs = (Address(self.host_name, first + port).endpoint for first in (_PAGES_PORT, _JOBS_PORT))
        self.endpoints = Endpoints(pages, jobs, place=self.place)
        configured = configured_balancers(world, self._number)
        self.machine = WebServer(
            self.server_name, self.disk, self.endpoints, world.config, self.now, len(configured)
        )
        identity = self.disk.identity
        realm = identity.cluster or NO_REALM
        self.service = SimService(self, pages, self._on_page_request, realm)
        self._jobs = Socket(self.host, PULL, world.hwm)
        self._jobs.on_message = self._job_came
        self._jobs.bind(jobs)
        self._beater = Beater(realm, identity.server, identity.incarnation)
        self.calls = Calls(self, self._answered, realm)
        self.balancers = SimBalancerLinks(self, self.calls, configured, self._learned, self.handle)
        self.writer: DiskWriter[events.Write, OpResult] = DiskWriter(
            self,
            events.write_classes(world.config.write_queue_bytes),
            events.WRITE_BATCH_BYTES,
            lambda writes: self.disk.write([write.op for write in writes]),
            self._sync,
            lambda write, result: self.handle(Written(write.tag, result)),
        )

    def ended(self) -> None:
        self.disk.crash()
        self._learned = self.balancers.known.learned

    def wake_at(self) -> float:
        return min(self.machine.wake_at(), self.calls.wake_at(), self.balancers.wake_at())

    def woken(self) -> None:
        self.balancers.woken()
        for asked in self.calls.expire(self.now, self.machine.hoped_until):
            self.handle(events.unanswered(asked))
        if self.now >= self.machine.wake_at():
            # In the other runs, the balancer has to notice a wrong clock by itself.
            is_witness = self.world.has_wall_clock and self.world.seed % 3 == 0
            figures = events.ProcessMetrics(quarantined=len(self.disk.aside))
            self.handle(events.Tick(figures, true_time(self.now) if is_witness else 0.0))

    def handle(self, event: Any) -> None:
        perform = self._perform_by
        for effect in self.machine.handle(event, self.now):
            perform[type(effect)](effect)
        self.world.touched(self.machine)

    def _on_page_request(self, peer: int, frame: bytes, body: memoryview, data: Any) -> None:
        message = messages.decode_page_request(body)
        if isinstance(message, Fetch):
            fetched, payload = self.machine.fetch(message)
            self.service.reply(peer, frame, encode(fetched), payload)
        elif isinstance(message, Read):
            answer, payload = self.machine.read(message)
            self.service.reply(peer, frame, encode(answer), payload)
        else:
            try:
                token = self.service.replier.defer(peer, frame)
            except RemoteError as error:
                self.service.reply(peer, frame, encode(Error(TryAgain.code, error.text, 0.1)))
                return
            self.handle(events.PeerAsked(peer.to_bytes(4, "big"), token, message, data))

    def _job_came(self, peer: int, frames: Frames) -> None:
        body = self.machine.gate.accept(frames[0])
        if body is not None:
            self.world.observer.let_through(self, frames[0])
            self.handle(events.JobCame(messages.decode_job(body)))
            self.arm()

    def _answered(self, asked: events.Report | events.AskPeer, body: memoryview, data: memoryview) -> None:
        self.handle(events.answered(asked, body, data))

    def _do_answer(self, effect: Answer) -> None:
        self.service.send(*self.service.replier.resolve(effect.token, encode(effect.message)))

    def _do_answer_data(self, effect: events.AnswerData) -> None:
        peer, frame = self.service.replier.resolve(effect.token, encode(effect.message))
        self.service.send(peer, frame, effect.data)

    def _do_report(self, effect: events.Report) -> None:
        deadline = self.now + effect.timeout_s
        endpoint = self.balancers.endpoints.get(effect.balancer, "")
        self.calls.call(endpoint, encode(effect.message), effect, deadline)

    def _do_ask_peer(self, effect: events.AskPeer) -> None:
        deadline = self.now + effect.timeout_s
        asker = _transfer_key(effect.tag)
        self.calls.call(effect.endpoint, encode(effect.message), effect, deadline, asker=asker)

    def _do_write(self, effect: events.Write) -> None:
        if not self.writer.submit(effect.kind, effect, max(1, effect.cost_bytes)):
            self.handle(Written(effect.tag, OpResult(None, TryAgain.code, "the disk write queue is full")))

    def _do_inspect(self, effect: events.Inspect) -> None:
        # Production inspects pages in a separate thread, so only the disk delays it.
        self.host.after(self.world.fsync_s(self) / 4, self._inspect, effect)

    def _inspect(self, effect: events.Inspect) -> None:
        self.handle(events.Inspected(effect.tag, self.disk.check(effect.parts)))
        self.arm()

    def _load(self, effect: events.Load) -> None:
        self.handle(events.Loaded(effect.tag, self.disk.read(*range_of(effect.read))))
        self.arm()

    def _do_publish(self, effect: events.Publish) -> None:
        cluster = self.disk.identity.cluster
        if cluster and self._beater.realm != cluster:
            self._beater.realm = self.service.replier.realm = self.calls.requester.realm = cluster
        self.balancers.publish(self._beater.beat(encode(effect.beat)))

    def _sync(self, writes: list[events.Write]) -> list[OpResult]:
        results = self.disk.sync()
        self.world.observer.server_committed(self, [write.op for write in writes], results)
        return results
