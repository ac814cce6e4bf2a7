"""What the tests in this directory say to a running cluster, and with what.

`Line` says anything to one ROUTER. The others are messages that are good but for what a test spoils in them,
and where to send them.
"""

import random
import struct
import time
from collections.abc import Callable
from itertools import count
from typing import Any

import msgpack
import msgspec
import psutil
import zmq
from blake3 import blake3

from dws import __version__
from dws.protocol import messages
from dws.protocol.limits import CHUNK_BYTES, KIB
from dws.protocol.messages import Hello, PutPage, Record, Reserve, encode
from patterns import request_reply
from tests.cluster.actions import unused_endpoint
from tests.support.launcher.launch import NodeCluster

AT_ONCE_S = 5.0
BATCH = b"no such batch id"
NOWHERE = unused_endpoint()
U64_MAX = (1 << 64) - 1

PAGES = {"/a": b"a" * 10, "/b": b"b" * 300 * KIB, "/large": random.Random(1).randbytes(CHUNK_BYTES + 7)}

decode_any_reply = msgspec.msgpack.Decoder(
    messages.BalancerReply | messages.ServerReply | messages.PageReply
).decode

Sockets = Callable[..., "zmq.Socket[bytes]"]

#: Arrays within one another: more than a decoder may follow.
DEEP = 200_000

BAD_NAMES = [
    "a", "/", "//", "/a/", "/a//b", "/.", "/..", "/a/./b", "/a/../b", "/a\0", "/a\n/b", "/\x7f/b",
    "/\x85/b", "/_dws", "/_dws/x", "/" + "x" * 1023 + "y", "/" + "ü" * 600, "", "/" + "x" * 100_000,
]  # fmt: skip


class Line:
    """A DEALER to one ROUTER of the cluster, on which anything can be said.

    After whatever was said a good request is sent. Its reply comes behind the others', since requests of one
    peer are taken in turn; so what has not come by then is not to come.
    """

    def __init__(self, socket: "zmq.Socket[bytes]", realm: bytes, good: Any) -> None:
        self.socket = socket
        self.realm = realm
        self._good = good
        self._ids = count(random.getrandbits(62))

    def frame(self, body: bytes, **head: Any) -> bytes:
        said = {"signature": 0xD7, "version": 1, "kind": 1, "reserved": 0, "realm": self.realm} | head
        self.last_id = next(self._ids)
        return (
            struct.pack(
                ">BBBBQ16s", said["signature"], said["version"], said["kind"], said["reserved"], self.last_id,
                said["realm"],
            )
            + body
        )  # fmt: skip

    def say(self, *frames: bytes, is_request: bool = False) -> Any:
        """Return the reply, or None if there was none. A request that waits for a disk may be overtaken."""
        asked = self.last_id if hasattr(self, "last_id") else None
        self.socket.send_multipart(frames)
        self.socket.send(self.frame(encode(self._good)))
        reply, is_good_answered = None, False
        give_up = time.monotonic() + AT_ONCE_S
        while not is_good_answered or (is_request and reply is None):
            assert self.socket.poll(max(0, 1000 * (give_up - time.monotonic()))), (
                "no answer to a good request"
            )
            frame = self.socket.recv_multipart()[0]
            request_id = int.from_bytes(frame[4:12])
            if request_id == self.last_id:
                assert frame[:4] == b"\xd7\x01\x02\x00"
                is_good_answered = True
                continue
            assert request_id == asked, "a reply to what was no request"
            assert reply is None, "two replies to one request"
            reply = decode_any_reply(frame[request_reply.HEADER_BYTES :])
        return reply

    def ask(self, message: Any, data: bytes | None = None) -> Any:
        """What is answered to a message, a list of raw fields, or raw bytes."""
        if isinstance(message, list):
            message = msgpack.packb(message)
        elif not isinstance(message, bytes):
            message = encode(message)
        return self.say(self.frame(message), *(() if data is None else (data,)), is_request=True)

    def refusal(self, message: Any, data: bytes | None = None) -> str:
        """The code of the error with which it is answered."""
        reply = self.ask(message, data)
        assert isinstance(reply, messages.Error), reply
        assert reply.text
        return reply.code


def counted(cluster: NodeCluster, where: str, counter: str) -> float:
    """The balancer's or a web server's counter."""
    with cluster.client() as client:
        counters: Any = client.status().counters if where == "balancer" else client.node_stats(where).counters
        return float(counters.get(counter, 0))


def jobs_endpoint(cluster: NodeCluster, name: str) -> str:
    """Only the balancer is told it: the other port on which the process listens."""
    node = cluster.nodes[name]
    listening = [
        each.laddr.port for each in psutil.Process(node.pid).net_connections("tcp") if each.status == "LISTEN"
    ]
    (port,) = [port for port in listening if not node.endpoint.endswith(f":{port}")]
    return f"tcp://127.0.0.1:{port}"


def put_page(name: str = "/new", size: int = 1, digest: bytes = b"") -> PutPage:
    return PutPage(name, size, digest)


def reserve(*pages: PutPage, epoch: int = 1, copies: int = 2, deadline_s: float = 5.0) -> Reserve:
    return Reserve(random.randbytes(16), epoch, list(pages), copies, deadline_s)


def record(name: str, version: int, body: bytes = b"x") -> Record:
    return Record(name, version, BATCH, len(body), blake3(body).digest(), b"", "", 0.0, 1)


def hello(**fields: Any) -> Hello:
    """Of a new server that has nothing; nobody listens where it says."""
    said: dict[str, Any] = {
        "server": random.randbytes(16), "name": f"stranger-{random.getrandbits(32):x}",
        "incarnation": 1 << 32, "pages_endpoint": NOWHERE, "jobs_endpoint": NOWHERE,
        "http_endpoint": "", "cluster": b"", "start_epoch": 0, "start_nonce": 0, "decision": 0, "number": 0,
        "pages": 0, "bytes_stored": 0, "bytes_free": 0, "dws_version": __version__,
    }  # fmt: skip
    return Hello(**said | fields)


def following(said: Hello, welcome: messages.Welcome) -> Hello:
    """What it says next: it has taken the welcome."""
    return msgspec.structs.replace(
        said, cluster=welcome.cluster, start_epoch=welcome.epoch, start_nonce=welcome.nonce
    )
