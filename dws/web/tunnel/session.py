"""One open tunnel. It checks and forwards each request, and returns the replies.

The access key is checked against the current configuration before every request, and several times a second
in between. So no request that arrives after a revocation is forwarded.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from websockets.frames import CloseCode

from dws.access.tunnel_rules import checked_request
from dws.client.tunnel import PING_EVERY_S, Envelope
from dws.errors import BadRequest, DwsError, OverBound, TryAgain, Unreachable, WrongCluster
from dws.protocol.error_table import report_of
from dws.protocol.messages import Error, encode
from dws.web.base.link import ClusterLink
from dws.web.server.budget import Claim
from dws.web.server.headers import HttpError
from dws.web.server.writer import ClientGone
from dws.web.tunnel.forwarder import Forwarder
from dws.web.tunnel.memory import SMALL_BYTES, Window, expected_reply_bytes
from dws.web.tunnel.websocket import EnvelopeSocket
from patterns.errors import RemoteError
from patterns.request_reply import HEADER_BYTES, Replier

_log = logging.getLogger("dws.http.tunnel")

_CHECKS_PER_PING: Final = 5
_RETRY_S: Final = 0.2
#: The memory of a queued reply's Python objects.
_OVERHEAD_BYTES: Final = 1024
_NO_MEMORY: Final = encode(Error(TryAgain.code, "the gateway has no memory left for this reply", _RETRY_S))


class TunnelSession:
    """`check_key` returns the access key's name in the audit log, or raises HttpError if it is invalid.

    `log_failure` gets the HTTP status and the reason of each refusal.
    """

    def __init__(
        self, link: ClusterLink, forwarder: Forwarder, socket: EnvelopeSocket, check_key: Callable[[], str],
        log_failure: Callable[[int, str], None] = lambda status, reason: None,
    ) -> None:  # fmt: skip
        self._log_failure = log_failure
        self._watch = link.watch
        self._forwarder = forwarder
        self._socket = socket
        self._check_key = check_key
        self._replier: Replier[None] = Replier(link.calls.cluster)
        self._window = Window(link.transfers.requests)
        self._replies: asyncio.Queue[tuple[Envelope, Claim]] = asyncio.Queue()  # limited by the window
        self._has_ended = False

    async def run(self) -> None:
        """Serve the tunnel until the client leaves, its key is no longer valid, or the gateway stops."""
        try:
            async with asyncio.TaskGroup() as tasks:
                for loop in (self._forward_requests, self._return_replies, self._watch_key, self._ping):
                    tasks.create_task(loop())
        except* (ClientGone, HttpError, DwsError, RemoteError) as errors:
            code, reason = _close_for(error := errors.exceptions[0])
            if isinstance(error, HttpError):
                self._log_failure(error.status, f"the tunnel was closed: {error.reason}")
            elif isinstance(error, DwsError):
                self._log_failure(report_of(error).http_status, f"the tunnel was closed: {error}")
            _log.debug("closing a tunnel: %s", reason)
            self._socket.close(code, reason)
        finally:
            self._has_ended = True
            while not self._replies.empty():
                self._replies.get_nowait()[1].release()

    async def _watch_key(self) -> None:
        while True:
            await asyncio.sleep(PING_EVERY_S / _CHECKS_PER_PING)
            await self._watch.recent()
            self._check_key()

    async def _ping(self) -> None:
        while True:
            await asyncio.sleep(PING_EVERY_S)
            self._socket.ping()

    async def _forward_requests(self) -> None:
        while True:
            size_bytes = await self._socket.next_size_bytes()
            await self._window.wait_for_room()
            with self._window.new_claim() as claim:
                await self._window.wait_for(claim, size_bytes + SMALL_BYTES)
                await self._forward(await self._socket.receive(), claim)

    async def _forward(self, envelope: Envelope, claim: Claim) -> None:
        """Forward a request or refuse it. In both cases, its reply takes over the claim."""
        body = self._replier.receive(envelope.frame)
        reply = partial(self._reply, envelope.endpoint, envelope.frame[:HEADER_BYTES])
        config = await self._watch.current()
        author = self._check_key()
        try:
            if not self._replier.realm_matches(envelope.frame):
                raise WrongCluster("the gateway now serves another cluster; connect again")
            endpoint, is_for_balancer = await self._forwarder.resolve(envelope.endpoint)
            request = checked_request(
                body, author, time.time(), is_for_balancer=is_for_balancer, records=config.records
            )
            await self._window.wait_for(claim, expected_reply_bytes(request))
        except Unreachable:
            raise
        except DwsError as error:
            self._log_failure(report_of(error).http_status, f"a request in the tunnel was refused: {error}")
            reply(claim.moved(), encode(Error.of(error, _RETRY_S if isinstance(error, TryAgain) else 0.0)))
            return
        held = claim.moved()
        self._forwarder.send(
            endpoint, request, None if envelope.data is None else bytes(envelope.data),
            is_large=envelope.size_bytes > SMALL_BYTES,
            on_reply=partial(reply, held), on_overdue=partial(self._window.release, held),
        )  # fmt: skip

    def _reply(
        self, endpoint: str, header: bytes, claim: Claim, body: bytes | memoryview,
        data: memoryview | None = None,
    ) -> None:  # fmt: skip
        if not self._has_ended:
            for each_body, each_data in ((bytes(body), data), (_NO_MEMORY, None)):
                envelope = Envelope(endpoint, self._replier.reply(header, each_body), each_data)
                if self._window.try_resize(claim, envelope.size_bytes + _OVERHEAD_BYTES):
                    self._replies.put_nowait((envelope, claim))
                    return
        self._window.release(claim)

    async def _return_replies(self) -> None:
        while True:
            await self._send(*await self._replies.get())

    async def _send(self, envelope: Envelope, claim: Claim) -> None:
        try:
            await self._socket.send(envelope)
        finally:
            self._window.release(claim)


def _close_for(error: Exception) -> tuple[CloseCode, str]:
    if isinstance(error, HttpError):
        return CloseCode.POLICY_VIOLATION, error.text
    if isinstance(error, OverBound):
        return CloseCode.MESSAGE_TOO_BIG, str(error)
    if isinstance(error, BadRequest | RemoteError):
        return CloseCode.UNSUPPORTED_DATA, str(error)
    if isinstance(error, ClientGone):
        return CloseCode.GOING_AWAY, "the gateway is stopping, or the client is silent"
    return CloseCode.TRY_AGAIN_LATER, str(error)
