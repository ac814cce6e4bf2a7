"""Endpoints to bind and connect to, and the types of the fixtures in conftest.py."""

from collections.abc import Callable
from typing import Any

import zmq

from patterns.easy import JobQueue, Worker

ANY_PORT = "tcp://127.0.0.1:*"

Socket = zmq.Socket[bytes]
Make = Callable[..., Socket]
Address = Callable[[], str]
Until = Callable[..., None]


def bound(socket: Socket, address: str) -> str:
    """Bind the socket, and return the endpoint to connect to."""
    socket.bind(address)
    return socket.getsockopt_string(zmq.LAST_ENDPOINT)


def worker_of(queue: JobQueue, *tasks: Callable[..., Any], **options: Any) -> Worker:
    worker = Worker(queue.endpoint, **options)
    for task in tasks:
        assert worker.task(task) is task
    return worker
