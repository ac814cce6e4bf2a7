"""A process of an app that knows the protocol from the documents alone: pyzmq and msgpack, nothing of dws.

It answers with the request's method, path and body: a short answer at once, a long one in parts.
"""

import secrets
import struct
import threading
import time
from typing import Any, Self

import msgpack
import zmq

HEAD = struct.Struct(">4BQ16s")
BEAT = struct.Struct(">BBH16s16sQQ")
PART_BYTES = 100_000
ANSWER_S = 0.2

#: Connection and number of a request.
Call = tuple[bytes, int]


class RawApp:
    """balancer: its clients' endpoint."""

    def __init__(self, balancer: str, name: str, prefix: str, app: str = "raw") -> None:
        host, _, port = balancer.rpartition(":")
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._context.linger = 0
        self._router = self._context.socket(zmq.ROUTER)
        endpoint = f"tcp://127.0.0.1:{self._router.bind_to_random_port('tcp://127.0.0.1')}"
        self._servers = self._context.socket(zmq.DEALER)
        self._servers.connect(f"{host}:{int(port) + 1}")
        self._heartbeats = self._context.socket(zmq.PUB)
        self._heartbeats.connect(f"{host}:{int(port) + 2}")
        self._peer, self._realm, self._sequence, self._served = secrets.token_bytes(16), bytes(16), 0, 0
        self._hello = [self._peer, app, name, prefix, endpoint, 8, time.time()]
        self.welcome: list[Any] = []
        """The last answer of the balancer."""
        self._talks: list[tuple[bytes, bytes, float]] = []
        """Connection and frame of those that are owed an answer, and when they get it at the latest."""
        self._items: dict[bytes, list[list[Any]]] = {}
        """What each connection is to be told."""
        self._answers: dict[Call, bytes] = {}
        """Of each request, what is there and was not sent: it begins with method and path."""
        self._incomplete: set[Call] = set()
        """Requests of which more of the body follows."""
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        self._thread.join()
        self._context.destroy()

    def _run(self) -> None:
        hello_at = 0.0
        while not self._ends.is_set():
            if time.monotonic() >= hello_at:
                hello_at = time.monotonic() + 1.0
                self._tell()
            if self._servers.poll(0):
                frame = self._servers.recv_multipart()[0]
                self._realm, self.welcome = frame[12:28], msgpack.unpackb(frame[28:])
            if self._router.poll(20):
                peer, frame, *_ = self._router.recv_multipart()
                self._talks.append((peer, frame, time.monotonic() + ANSWER_S))
                _, items, *_ = msgpack.unpackb(frame[28:])
                for tag, call, *fields in items:
                    self._asked(tag, (peer, call), fields)
            self._answer_talks()

    def _tell(self) -> None:
        is_drained = self.welcome[:2] == ["app-welcome", True]
        hello = msgpack.packb(["app-hello", *self._hello, is_drained])
        self._servers.send(HEAD.pack(0xD7, 1, 1, 0, secrets.randbits(63), bytes(16)) + hello)
        if any(self._realm):
            self._sequence += 1
            head = BEAT.pack(0xD8, 1, 0, self._realm, self._peer, 1, self._sequence)
            beat = ["app-beat", len(self._answers), self._served, 0, 0, 0.0, [], 0.0]
            self._heartbeats.send(head + msgpack.packb(beat))

    def _answer_talks(self) -> None:
        waiting, self._talks = self._talks, []
        for peer, frame, due_at in waiting:
            items = self._items.pop(peer, [])
            if items or time.monotonic() >= due_at:
                head = HEAD.pack(0xD7, 1, 2, 0, int.from_bytes(frame[4:12]), self._realm)
                others = sum(other != peer for other, _ in self._answers)
                self._router.send_multipart([peer, head + msgpack.packb(["app-told", items, others])])
            else:
                self._talks.append((peer, frame, due_at))

    def _say(self, tag: str, call: Call, *fields: Any) -> None:
        self._items.setdefault(call[0], []).append([tag, call[1], *fields])

    def _asked(self, tag: str, call: Call, fields: list[Any]) -> None:
        if tag == "app-request":
            method, _, _, _, _, path, _, _, _, data, more, hold, *_ = fields
            self._answers[call] = f"{method} {path}\n".encode() + data
            if more:
                self._incomplete.add(call)
            if hold:
                self._say("app-held", call)
            else:
                self._begin_answer(call)
        elif tag == "app-go":
            if call not in self._answers:
                self._say("app-refused", call)
            elif call not in self._incomplete:
                self._begin_answer(call)
        elif tag == "app-body":
            data, more = fields
            self._say("app-taken", call)
            if call in self._incomplete:
                self._answers[call] += data
                if not more:
                    self._incomplete.remove(call)
                    self._begin_answer(call)
        elif tag == "app-next":
            is_known = call in self._answers
            self._say("app-part", call, *self._part(call), not is_known)
        else:
            assert tag == "app-leave"
            self._answers.pop(call, None)
            self._incomplete.discard(call)

    def _begin_answer(self, call: Call) -> None:
        self._served += 1
        self._say("app-head", call, 200, [["content-type", "text/plain"]], *self._part(call))

    def _part(self, call: Call) -> tuple[bytes, bool]:
        """The next part of the answer, and whether more follows."""
        answer = self._answers.pop(call, b"")
        part, rest = answer[:PART_BYTES], answer[PART_BYTES:]
        if rest:
            self._answers[call] = rest
        return part, bool(rest)
