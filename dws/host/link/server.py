"""The server for the requests of other hosts.

Joins run in a second thread, so that a slow balancer does not make this host look dead.
"""

import logging
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from typing import Final

import msgspec
import zmq

from dws.errors import BadRequest, DwsError, Refused, TryAgain
from dws.host.link.messages import (
    REQUEST_MAX_BYTES,
    Failure,
    Redeem,
    Reply,
    Request,
)
from dws.runtime.endpoints import bind
from patterns.address import Address
from patterns.request_reply import Replier
from patterns.zeromq.curve import Secure
from patterns.zeromq.portable import make_wakeup
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.service import Service
from patterns.zeromq.sockets import make_context, make_socket
from patterns.zeromq.zap import ZapHandler

_log = logging.getLogger("dws.host")

_DECODER: Final[msgspec.json.Decoder[Request]] = msgspec.json.Decoder(Request)
_QUEUE_MAX: Final = 8
_IDLE_WAIT_S: Final = 60.0


class LinkServer:
    """Listens on `address` until it is closed. The constructor raises DwsError if it cannot bind.

    Every CURVE key may connect. `answer` gets each request with the sender's public key, and must check that
    key. It is called in the server's own threads. An `address` in text is the endpoint of a Unix socket, and
    a failure to bind it raises ZMQError. Without `secure`, anyone may connect, and the key is empty.
    """

    def __init__(
        self, address: Address | str, secure: Secure | None, answer: Callable[[Request, bytes], Reply]
    ) -> None:
        self._answer = answer
        self._joins: dict[Future[Reply], tuple[bytes, bytes]] = {}
        with ExitStack() as stack:
            context = stack.enter_context(make_context())
            zap = stack.enter_context(closing(ZapHandler(context, lambda _port, key, _peer: key.decode())))
            socket = make_socket(
                context, zmq.ROUTER, frame_max_bytes=REQUEST_MAX_BYTES, hwm=_QUEUE_MAX, secure=secure
            )
            stack.callback(socket.close)
            if isinstance(address, str):
                socket.bind(address)
            else:
                bind(socket, address.host, address.port)
            self._service = Service(socket, Replier(), self._receive, self._reject, knows_users=bool(secure))
            self._wakeup = stack.enter_context(closing(make_wakeup()))
            self._worker = ThreadPoolExecutor(1, "dws-join")
            stack.callback(self._worker.shutdown, cancel_futures=True)
            self._reactor = Reactor(lambda: None, lambda _now: None, longest_wait_s=_IDLE_WAIT_S)
            stack.callback(self._reactor.close)
            self._reactor.add(zap.socket, zap.drain, _QUEUE_MAX)
            self._reactor.add(socket, self._service.drain, _QUEUE_MAX)
            self._reactor.add(self._wakeup.descriptor, self._finish_joins, 1)
            self._resources = stack.pop_all()
        self._thread = threading.Thread(target=self._reactor.run, name="dws-agent-server", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._reactor.stop()
        self._wakeup.set()
        self._thread.join()
        self._resources.close()

    def _receive(self, peer: bytes, frame: bytes, body: memoryview, _data: zmq.Frame | None) -> None:
        try:
            request = _DECODER.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self._reject(peer, frame, str(error))
            return
        sender = self._service.user.encode()
        if not isinstance(request, Redeem):
            self._reply(peer, frame, lambda: self._answer(request, sender))
        elif len(self._joins) >= _QUEUE_MAX:
            self._reply(peer, frame, lambda: Failure(TryAgain.code, f"{_QUEUE_MAX} other hosts are joining"))
        else:
            join = self._worker.submit(self._answer, request, sender)
            self._joins[join] = peer, frame
            join.add_done_callback(lambda _join: self._wakeup.set())

    def _finish_joins(self, _limit: int) -> None:
        self._wakeup.clear()
        for join in [each for each in self._joins if each.done()]:
            self._reply(*self._joins.pop(join), join.result)

    def _reject(self, peer: bytes, frame: bytes, reason: str) -> None:
        text = f"the agent cannot read the request ({reason}); install the same version of dws on both hosts"
        self._reply(peer, frame, lambda: Failure(BadRequest.code, text))

    def _reply(self, peer: bytes, frame: bytes, answer: Callable[[], Reply]) -> None:
        """Send the result of `answer`, or its error. No request may end the server's thread."""
        try:
            reply = answer()
        except DwsError as error:
            reply = Failure(error.code, str(error))
        except Exception as error:
            _log.exception("a request to the agent failed")
            reply = Failure(Refused.code, f"the agent failed: {error}")
        self._service.reply(peer, frame, msgspec.json.encode(reply))
