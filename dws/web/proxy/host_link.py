"""Carries connections between a gateway and the upstreams that only another host can reach.

Both sides use TLS with certificates that they derive from the cluster's node keys. The caller sends a JSON
line with the proxy's key and the upstream's URL, and the other host answers with a line that holds an
`UpstreamReport`. If its state is `up`, all further bytes are those of the connection to the upstream.

A closure alert of TLS passes on the end of one direction, and the caller then closes the connection. If the
upstream fails or its gateway ends, the caller gets a reset, which it cannot take for the end of a body.
"""

import asyncio
import logging
import socket
import ssl
import subprocess
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Final, TypeVar

import msgspec

from dws.auth.keyring import Keyring
from dws.errors import DwsError
from dws.host.etcd.certificates import issue_in_child
from dws.host.roster import Host
from dws.protocol.limits import KIB
from dws.protocol.messages import UP, UpstreamReport
from dws.protocol.roles import NODE
from dws.runtime.files.memory_file import secret_path
from dws.runtime.keepalive import keep_alive
from dws.tenancy.upstreams import Upstream
from dws.web.proxy.connection import (
    CONNECT_TIMEOUT_S,
    Dialer,
    NotConnected,
    UpstreamConnection,
    UpstreamError,
)
from dws.web.server.budget import Claim, SharedBudget
from dws.web.server.connection import NO_LINGER
from dws.web.server.tls import Tls
from patterns.address import Address

_log = logging.getLogger("dws.proxy")

#: An input to the key derivation, so that these certificates are not valid for etcd.
_PURPOSE: Final = "proxies"
_LINE_MAX_BYTES: Final = 4 * KIB
_PART_BYTES: Final = 64 * KIB
#: What a connection counts towards the budget for streams. Most of it is the state of TLS.
_CONNECTION_BYTES: Final = 32 * KIB
#: A replaced gateway exits once no connection has carried bytes for this long.
_QUIET_S: Final = 20.0
_RETRY_S: Final = 5.0
_DELIVERY_CHECK_S: Final = 0.05

_T = TypeVar("_T")
_Contexts = tuple[ssl.SSLContext, ssl.SSLContext]


class HostLink:
    """Connects to the upstreams of other hosts, and accepts those hosts' connections to this host's.

    `connect_own` opens the connection to a local upstream, given a proxy's key and the upstream's URL.
    """

    def __init__(
        self, keyring: Keyring, host_id: str, dialer: Dialer, budget: SharedBudget,
        connect_own: Callable[[str, str], Awaitable[UpstreamConnection]],
    ) -> None:  # fmt: skip
        self._keyring = keyring
        self._host_id = host_id
        self._dialer = dialer
        self._budget = budget
        self._connect_own = connect_own
        self._issued: tuple[tuple[bytes, ...], asyncio.Task[_Contexts]] | None = None
        self._listening: tuple[object, asyncio.Task[None]] | None = None
        self._served: set[asyncio.Task[None]] = set()
        self._active_at = 0.0

    async def connect(self, host: Host, key: str, url: str) -> UpstreamConnection:
        """Return a connection to another host's upstream. Raises NotConnected."""
        try:
            address, (tls, _) = Upstream("https", str(host.proxy_link)), await self._contexts()
            connection = await self._dialer.connect_with(address, lambda *_: "", tls, _tls_name(host.id))
        except NotConnected as error:
            raise NotConnected(f"its host is unreachable at {host.proxy_link}: {error}") from None
        try:
            connection.write(msgspec.json.encode((key, url)) + b"\n")
            report = await _read_line(connection, UpstreamReport)
            if report.state != UP:
                raise NotConnected(report.text, report.state)
        except BaseException:
            connection.abort()
            raise
        return connection

    def listen_at(self, address: Address | None) -> None:
        """Accept other hosts at this address, with the current keys, or nowhere. Call this regularly."""
        wanted = address and (address, self._secrets())
        # After a change of the keys, the port stays open until the new certificates are ready.
        if self._listening and self._listening[0] != wanted and (not wanted or self._issuing().done()):
            self._listening[1].cancel()
            self._listening = None
        if address is not None and self._listening is None:
            self._listening = wanted, asyncio.create_task(self._listen(address))

    def is_busy(self) -> bool:
        return bool(self._served) and monotonic() < self._active_at + _QUIET_S

    def close(self) -> None:
        self.listen_at(None)
        for task in self._served:
            task.cancel()

    def _secrets(self) -> tuple[bytes, ...]:
        """Return the node key that this host uses, and then the others that a key rotation still accepts."""
        accepted = (it.pair(NODE).secret for it in self._keyring.secrets())
        return tuple(dict.fromkeys((self._keyring.key().pair.secret, *accepted)))

    def _issuing(self) -> asyncio.Task[_Contexts]:
        secrets = self._secrets()
        if self._issued is None or self._issued[0] != secrets:
            self._issued = secrets, asyncio.create_task(asyncio.to_thread(_issue, secrets, self._host_id))
        return self._issued[1]

    async def _contexts(self) -> _Contexts:
        """Return the TLS contexts for connecting and for listening. Raises NotConnected."""
        try:
            return await asyncio.shield(self._issuing())
        except (DwsError, OSError, subprocess.TimeoutExpired) as error:
            self._issued = None
            raise NotConnected(str(error)) from None

    async def _listen(self, address: Address) -> None:
        loop, logged = asyncio.get_running_loop(), ""
        while True:
            try:
                accept = partial(self._accept, (await self._contexts())[1])
                # A gateway's successor listens before its predecessor has stopped.
                server = await loop.create_server(accept, address.host, address.port, reuse_port=True)
            except (OSError, NotConnected) as error:
                if logged != str(error):
                    _log.error("other hosts cannot reach this host's upstreams at %s: %s", address, error)
                logged = str(error)
                await asyncio.sleep(_RETRY_S)
            else:
                with closing(server):
                    await loop.create_future()

    def _accept(self, context: ssl.SSLContext) -> UpstreamConnection:
        def on_open(transport: asyncio.BaseTransport) -> None:
            keep_alive(its_socket := transport.get_extra_info("socket"))
            its_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, NO_LINGER)
            self._served.add(task := asyncio.create_task(self._serve(peer)))
            task.add_done_callback(self._served.discard)
            task.add_done_callback(lambda _: peer.abort())
            peer.on_close = task.cancel

        peer = self._dialer.new_connection(Tls(context))
        peer.on_open = on_open
        return peer

    async def _serve(self, peer: UpstreamConnection) -> None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await peer.handshake()
        except OSError as error:
            _log.debug("TLS with another host failed: %r", error)
            return
        self._active_at = monotonic()
        with Claim(self._budget, 0, "other hosts") as claim:
            try:
                key, url = await _read_line(peer, tuple[str, str])
                if not claim.try_add(_CONNECTION_BYTES):
                    raise NotConnected("the gateway of its host has no memory left for another connection")
                upstream = await self._connect_own(key, url)
            except NotConnected as error:
                peer.write(msgspec.json.encode(error.report) + b"\n")
                await asyncio.sleep(CONNECT_TIMEOUT_S)  # the caller closes first
                return
            peer.write(msgspec.json.encode(UpstreamReport(UP)) + b"\n")
            requests = asyncio.create_task(self._copy(peer, upstream))
            try:
                is_complete = await self._copy(upstream, peer)
                upstream.abort()
                # The reset must not discard output, which may hold a whole response.
                await asyncio.sleep(inf if is_complete else _DELIVERY_CHECK_S)
                while peer.has_pending_output():
                    await asyncio.sleep(_DELIVERY_CHECK_S)
            finally:
                requests.cancel()
                upstream.abort()

    async def _copy(self, source: UpstreamConnection, target: UpstreamConnection) -> bool:
        """Pass on the input and its end. Return False if the source has failed instead."""
        with suppress(UpstreamError):
            while part := await source.read(_PART_BYTES):
                self._active_at = monotonic()
                target.write(part)
                del part
                await target.drained()
            target.end_output()
            return True
        return False


async def _read_line(connection: UpstreamConnection, kind: type[_T]) -> _T:
    """Read and decode one line of the handshake. Raises NotConnected."""
    line = b""
    try:
        async with asyncio.timeout(2 * CONNECT_TIMEOUT_S):
            while b"\n" not in line and len(line) < _LINE_MAX_BYTES:
                line += await connection.read(_LINE_MAX_BYTES) or b"\n"
        return msgspec.json.decode(line, type=kind)
    except (TimeoutError, UpstreamError, msgspec.DecodeError):
        raise NotConnected("the gateway of its host gave no valid answer") from None


def _tls_name(host_id: str) -> str:
    return f"{host_id}.hosts.dws"


def _issue(secrets: tuple[bytes, ...], host_id: str) -> _Contexts:
    issued = [issue_in_child(secret, _PURPOSE, _tls_name(host_id)) for secret in secrets]
    contexts = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with secret_path(issued[0][1].encode()) as own_pair:
        for context in contexts:
            context.minimum_version, context.verify_mode = ssl.TLSVersion.TLSv1_3, ssl.CERT_REQUIRED
            context.load_verify_locations(cadata="".join(authority for authority, _ in issued))
            context.load_cert_chain(own_pair)
    return contexts
