"""The server on an agent's port.

An invited host has no key yet, so every CURVE key may connect, and the key is checked for each request.
Invitations are redeemed in a second thread, so that a slow balancer does not make this host look dead.
"""

import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing
from typing import Final

import msgspec
import zmq
from msgspec.structs import replace

from dws.auth.keyring import ALL, Keyring
from dws.auth.keys import ClusterKeys
from dws.errors import BadRequest, DwsError, NotAllowed, Refused, TryAgain, WrongCluster
from dws.host.directory import HostDirectory
from dws.host.joining.redeem import redeem
from dws.host.link.messages import (
    REQUEST_MAX_BYTES,
    Failure,
    GetRoster,
    Redeem,
    ReplaceKeys,
    Reply,
    Report,
    Request,
    SavedRoster,
    Welcome,
)
from dws.host.report import HostReport
from dws.host.roster import Roster
from dws.host.roster_store import RosterStore
from dws.protocol.roles import NODE
from dws.runtime.endpoints import bind
from patterns.address import Address
from patterns.request_reply import Replier
from patterns.zeromq.reactor import Reactor
from patterns.zeromq.service import Service
from patterns.zeromq.sockets import make_context, make_socket
from patterns.zeromq.zap import ZapHandler

_log = logging.getLogger("dws.host")

_DECODER: Final[msgspec.json.Decoder[Request]] = msgspec.json.Decoder(Request)
_QUEUE_MAX: Final = 8
_IDLE_WAIT_S: Final = 60.0


class AgentServer:
    """Listens on `address` until it is closed. The constructor raises DwsError if it cannot bind.

    `report` and `open_store` are called in the server's own threads. A store is open only during a join.
    """

    def __init__(
        self, directory: HostDirectory, address: Address, report: Callable[[], HostReport],
        open_store: Callable[[], AbstractContextManager[RosterStore]],
    ) -> None:  # fmt: skip
        self._directory = directory
        self._report = report
        self._open_store = open_store
        self._keyring = Keyring(directory.keys)
        self._joins: dict[Future[Roster], tuple[bytes, bytes]] = {}
        with ExitStack() as stack:
            context = stack.enter_context(make_context())
            zap = stack.enter_context(closing(ZapHandler(context, lambda _port, key, _peer: key.decode())))
            socket = make_socket(
                context, zmq.ROUTER, frame_max_bytes=REQUEST_MAX_BYTES, hwm=_QUEUE_MAX,
                secure=self._keyring.listening(ALL),
            )  # fmt: skip
            stack.callback(socket.close)
            bind(socket, address.host, address.port)
            self._service = Service(socket, Replier(), self._receive, self._reject, knows_users=True)
            self._wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            stack.callback(os.close, self._wakeup_fd)
            self._worker = ThreadPoolExecutor(1, "dws-join")
            stack.callback(self._worker.shutdown, cancel_futures=True)
            self._reactor = Reactor(lambda: None, lambda _now: None, longest_wait_s=_IDLE_WAIT_S)
            stack.callback(self._reactor.close)
            self._reactor.add(zap.socket, zap.drain, _QUEUE_MAX)
            self._reactor.add(socket, self._service.drain, _QUEUE_MAX)
            self._reactor.add(self._wakeup_fd, self._finish_joins, 1)
            self._resources = stack.pop_all()
        self._thread = threading.Thread(target=self._reactor.run, name="dws-agent-server", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._reactor.stop()
        os.eventfd_write(self._wakeup_fd, 1)
        self._thread.join()
        self._resources.close()

    def _receive(self, peer: bytes, frame: bytes, body: memoryview, _data: zmq.Frame | None) -> None:
        try:
            request = _DECODER.decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            self._reject(peer, frame, str(error))
            return
        if not isinstance(request, Redeem):
            self._reply(peer, frame, lambda: self._answer_node(request))
        elif len(self._joins) >= _QUEUE_MAX:
            self._reply(peer, frame, lambda: Failure(TryAgain.code, f"{_QUEUE_MAX} other hosts are joining"))
        else:
            join = self._worker.submit(redeem, request, self._open_store)
            self._joins[join] = peer, frame
            join.add_done_callback(lambda _join: os.eventfd_write(self._wakeup_fd, 1))

    def _finish_joins(self, _limit: int) -> None:
        os.eventfd_read(self._wakeup_fd)
        for join in [each for each in self._joins if each.done()]:
            self._finish_join(join)

    def _finish_join(self, join: Future[Roster]) -> None:
        self._reply(*self._joins.pop(join), lambda: Welcome(self._keyring.keys.text(), join.result()))

    def _answer_node(self, request: Request) -> Reply:
        if self._keyring.role_of(self._service.user.encode()) != NODE:
            raise NotAllowed("this request needs the cluster's current key file")
        if isinstance(request, GetRoster):
            return SavedRoster(self._directory.roster())
        report = self._report()
        if isinstance(request, ReplaceKeys):
            keys = ClusterKeys.parse(request.key_file, "the new key file")
            if request.host_id != report.host_id or keys.identity != self._keyring.identity:
                raise WrongCluster("the new key file is meant for another host or another cluster")
            self._keyring.replace(keys)
        return Report(replace(report, keys_fingerprint=self._keyring.keys.fingerprint()))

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
