"""A client of the protocol without retries, caches or a choice of replicas."""

import random
import time
from typing import Any, Self

import zmq

from dws.auth.keys import ClientKey
from dws.protocol import messages
from dws.protocol.limits import CHUNK_BYTES, FRAME_MAX_BYTES
from dws.protocol.messages import Read, ReadData
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls


class Wire:
    """Sends one request at a time to any node."""

    def __init__(self, key: ClientKey | None = None) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._poller = zmq.Poller()
        requester: Requester[None] = Requester(random.getrandbits(63), learn_realm=True)
        secure = key.secure if key else None
        self._calls = Calls(
            self._context, requester, self._changed, frame_max_bytes=FRAME_MAX_BYTES, secure=secure
        )

    def ask(self, endpoint: str, message: Any, data: bytes | None = None, within_s: float = 10.0) -> Any:
        return self.ask_data(endpoint, message, data, within_s)[0]

    def ask_data(
        self, endpoint: str, message: Any, data: bytes | None = None, within_s: float = 10.0
    ) -> tuple[Any, bytes]:
        """Return the reply's message and data frame, or raise TimeoutError."""
        give_up = time.monotonic() + within_s
        self._calls.call(endpoint, messages.encode(message), None, give_up, data)
        while (left_s := give_up - time.monotonic()) > 0:
            for ready, _ in self._poller.poll(int(left_s * 1000) + 1):
                received = self._calls.receive(ready)
                if received is not None:
                    _, body, frame = received
                    return messages.decode_reply(body), frame.bytes if frame is not None else b""
        self._calls.requester.expire(time.monotonic())
        raise TimeoutError(f"{endpoint} did not answer {type(message).__name__} in {within_s:g} s")

    def page(self, endpoint: str, record: messages.Record) -> bytes | None:
        """Return this server's copy of a page, or None if it has none."""
        parts, have = [], 0
        while have < record.size or not parts:
            reply, data = self.ask_data(endpoint, Read(record.name, record.version, have, CHUNK_BYTES))
            if not isinstance(reply, ReadData):
                return None
            parts.append(data)
            have += len(data)
        return b"".join(parts)

    def _changed(self, changed: "zmq.Socket[bytes]", added: bool) -> None:
        if added:
            self._poller.register(changed, zmq.POLLIN)
        else:
            self._poller.unregister(changed)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._calls.close()
        self._context.term()
