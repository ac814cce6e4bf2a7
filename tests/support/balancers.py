"""Balancers as clients see them: one leads, others stand by, and any may be silent."""

import threading
from typing import Self

import zmq

from dws.client.balancers import SURVEY
from dws.protocol.limits import FRAME_MAX_BYTES
from dws.protocol.messages import BalancersAre, Error, Pong, Relay, decode_client_request, encode
from patterns.request_reply import Replier
from patterns.zeromq.service import Service
from patterns.zeromq.sockets import make_socket

EPOCH = 7
_POLL_MS = 20


class AnyBalancer:
    """leader: whom it names; empty: nobody; None: it is silent, as a machine that is switched off.
    leads_after: so many requests, and from then on it leads, and answers each with a Pong. relays: it gets
    such answers of the one that it names, for whoever wants that."""

    def __init__(
        self, leader: str | None = "", *, leads_after: float = float("inf"), relays: bool = False
    ) -> None:
        self.leader = leader
        self.relays = relays
        self.leads_after = leads_after
        self.asked = 0
        self.incarnation = 0
        """If set, surveys get a reply. They never count as requests."""
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._router = make_socket(self._context, zmq.ROUTER, frame_max_bytes=FRAME_MAX_BYTES)
        port = self._router.bind_to_random_port("tcp://127.0.0.1")
        self.endpoint = f"tcp://127.0.0.1:{port}"
        self._service = Service(self._router, Replier(), self._answer, lambda *_: None)
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        self._thread.join()
        self._router.close(0)
        self._context.term()

    def _run(self) -> None:
        while not self._ends.is_set():
            if self._router.poll(_POLL_MS):
                self._service.drain(100)

    def _answer(self, peer: bytes, request: bytes, body: memoryview, _data: object) -> None:
        if body == encode(SURVEY):
            if self.incarnation:
                listing = BalancersAre(bytes(16), self.endpoint, self.incarnation, True, [self.endpoint])
                self._service.reply(peer, request, encode(listing))
            return
        self.asked += 1
        is_relayed = self.relays and isinstance(decode_client_request(body), Relay)
        if self.asked > self.leads_after or is_relayed:
            self._service.reply(peer, request, encode(Pong("balancer", 0, EPOCH)))
        elif self.leader is not None:
            pause_s = 0.01 if self.leader else 0.1
            error = Error("try-again", "this balancer stands by", pause_s, leader=self.leader)
            self._service.reply(peer, request, encode(error))
