"""A service that replies with the request in upper case.

Run it from the checkout:  python -m examples.capitals tcp://127.0.0.1:5555
Call it from Python with patterns/zeromq/calls.py, or from Node.js with examples/ask.mjs.
"""

import sys

import zmq

from patterns.request_reply import Replier
from patterns.zeromq import interrupts
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.service import Service
from patterns.zeromq.sockets import make_socket


def answer(peer: bytes, request: bytes, body: memoryview, _data: "zmq.Frame | None") -> None:
    service.reply(peer, request, bytes(body).upper())


if __name__ == "__main__":
    interrupts.begin()  # exit cleanly on Ctrl-C
    socket = make_socket(zmq.Context(), zmq.ROUTER, frame_max_bytes=1_000_000)
    socket.bind(sys.argv[1])
    service = Service(socket, Replier(), answer, refuse=print)
    loop = Reactor(wake_at=lambda: None, on_round=lambda _now: None)
    loop.add(socket, service.drain, 100)
    print(f"listening on {socket.last_endpoint.decode()}", flush=True)
    loop.run()
