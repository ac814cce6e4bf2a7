"""Carries Raft messages to this host's etcd member from members whose new address it does not know yet.

etcd needs a majority to change a member's address, so it is stuck once all members have moved. Its own
remedy, --force-new-cluster, drops the log beyond the saved commit index, which after a power cut includes
acknowledged writes. The relay instead does what the member would do with the right address: it reads the
stream of messages that the other member has for it. etcd then elects a leader as usual, and each host updates
its own address, which ends the relay.

The requests are those of etcd's package `rafthttp`, which are the same in all versions 3.x.
"""

import logging
import re
import ssl
import threading
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from typing import Final

import msgspec
from msgspec import Struct, field

from dws.errors import DwsError
from dws.host.directory import HostDirectory
from dws.host.etcd.member import peer_url
from dws.host.etcd.seats import own_entry, peers_of
from dws.host.roster import Host, Roster
from dws.stores.etcd.address import parse_etcd_address
from dws.stores.etcd.connection import Done, MemberLink, tls_context

_log = logging.getLogger("dws.host")

_POLL_S: Final = 2.0
#: etcd sends a keepalive on an idle stream at least three times within this time.
_TIMEOUT_S: Final = 5.0
_LENGTH_BYTES: Final = 8
_TLS_RECORD_BYTES: Final = 16 << 10
_MESSAGE_MAX_BYTES: Final = 16 << 20
#: A keepalive is a heartbeat (field 1 is 8) without a recipient (field 2 is 0 or absent).
_KEEPALIVE: Final = re.compile(rb"\x08\x08(\x10\x00|\Z)")
_PROPOSAL: Final = b"\x08\x02"
_CLUSTER_ID: Final = "X-Etcd-Cluster-ID"


class _Peer(Struct, frozen=True):
    id: int
    name: str = ""
    urls: tuple[str, ...] = field(default=(), name="peerURLs")
    is_learner: bool = field(default=False, name="isLearner")


class Relay:
    """Keeps one thread for each voter that this host's member expects at a former address."""

    def __init__(self, directory: HostDirectory) -> None:
        self._directory = directory
        self._streams: dict[str, threading.Thread] = {}

    def step(self) -> float:
        """Open missing streams and update this member's address. Return the pause until the next step."""
        self._streams = {url: thread for url, thread in self._streams.items() if thread.is_alive()}
        try:
            roster = self._directory.roster()
            own = own_entry(self._directory, roster) if roster else None
            if roster and own and own.seat and any(it.moves and it.seat for it in roster.hosts):
                self._reconnect(roster, own)
        except (DwsError, OSError, HTTPException, msgspec.DecodeError) as error:
            # The balancers and `dws doctor` already report a member that does not respond.
            _log.debug("cannot update the addresses of the etcd members yet: %s", error)
        return _POLL_S

    def _reconnect(self, roster: Roster, own: Host) -> None:
        cluster = parse_etcd_address(peers_of(self._directory, roster))
        tls = tls_context(cluster)
        # Unlike the client port, the peer port answers without a majority.
        with closing(_connect(own, tls)) as connection:
            response = _get(connection, "/members", {})
            by_name = {it.name: it for it in msgspec.json.decode(response.read(), type=list[_Peer])}
        peers = {it: by_name[it.seat.id] for it in roster.hosts if it.seat and it.seat.id in by_name}
        if (own_peer := peers.pop(own, None)) is None:
            return
        for host, peer in peers.items():
            if (url := peer_url(host)) not in (*peer.urls, *self._streams):
                headers = {
                    _CLUSTER_ID: response.getheader(_CLUSTER_ID, ""), "X-Raft-To": f"{peer.id:x}",
                    "X-Server-Version": own.etcd_version,
                }  # fmt: skip
                arguments = host, own, own_peer.id, headers, tls
                self._streams[url] = threading.Thread(None, _carry, "dws-etcd-relay", arguments, daemon=True)
                self._streams[url].start()
        if peer_url(own) not in own_peer.urls and not own_peer.is_learner:
            with closing(MemberLink(own.etcd_client, cluster)) as link:
                body = {"ID": str(own_peer.id), "peerURLs": [peer_url(own)]}
                link.call("cluster/member/update", body, Done, _TIMEOUT_S, _TIMEOUT_S)
            _log.info("etcd knows this host's new address")


def _carry(source: Host, own: Host, own_id: int, headers: dict[str, str], tls: ssl.SSLContext) -> None:
    """Copy messages until the stream ends. The source ends it as soon as the member opens its own."""
    # A proposal blocks its connection until the member has a leader, so heartbeats must not wait behind it.
    reader, proposals, others = (_connect(host, tls) for host in (source, own, own))
    try:
        with closing(reader), closing(proposals), closing(others):
            stream = _get(reader, f"/raft/stream/message/{own_id:x}", headers)
            _log.info("relaying etcd's messages from %s until etcd knows that address", source.address)
            while 0 < (size_bytes := int.from_bytes(stream.read(_LENGTH_BYTES))) <= _MESSAGE_MAX_BYTES:
                message = stream.read(size_bytes)
                if len(message) == size_bytes and not _KEEPALIVE.match(message):
                    _deliver(proposals if message.startswith(_PROPOSAL) else others, headers, message)
    except (OSError, HTTPException) as error:
        _log.debug("the relay of etcd's messages from %s has ended: %s", source.address, error)


def _connect(host: Host, tls: ssl.SSLContext) -> HTTPSConnection:
    return HTTPSConnection(host.etcd_peer.host, host.etcd_peer.port, timeout=_TIMEOUT_S, context=tls)


def _deliver(target: HTTPSConnection, headers: dict[str, str], message: bytes) -> None:
    """Send a message without waiting for the response, to keep up on a busy host. Raft repeats lost ones."""
    if target.sock:
        _discard_responses(target)
    fields = headers | {"Host": "etcd", "Content-Length": str(len(message))}
    head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    target.send(f"POST /raft HTTP/1.1\r\n{head}\r\n".encode() + message)


def _discard_responses(target: HTTPSConnection) -> None:
    target.sock.setblocking(False)
    try:
        while target.sock.recv(_TLS_RECORD_BYTES):
            pass
    except ssl.SSLWantReadError:
        target.sock.settimeout(_TIMEOUT_S)
    else:
        target.close()  # etcd ends idle connections, and the next message opens a new one


def _get(connection: HTTPSConnection, path: str, headers: dict[str, str]) -> HTTPResponse:
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    if response.status != HTTPStatus.OK:
        raise HTTPException(f"{path} returned status {response.status}")
    return response
