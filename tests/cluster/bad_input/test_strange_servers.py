"""Web servers that say a hello which cannot be, answer with nonsense, or are too many."""

import time
from typing import Any

import pytest
import zmq

from dws.protocol import messages
from dws.protocol.limits import MANIFEST_BUCKETS, SERVERS_MAX
from dws.protocol.messages import Manifest, ManifestPage, Pong, Stored, Sums, SumsAre, encode
from patterns import request_reply
from tests.cluster.bad_input.line import (
    DEEP,
    PAGES,
    U64_MAX,
    Line,
    Sockets,
    counted,
    following,
    hello,
    record,
)
from tests.support.launcher.launch import NodeCluster


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"cluster": b"another cluster!"}, "wrong-cluster"),
        ({"cluster": b"short"}, "wrong-cluster"),
        ({"cluster": "ours", "start_epoch": 1, "start_nonce": 1}, "behind"),
        ({"cluster": "ours", "start_epoch": (1 << 28) - 1, "start_nonce": U64_MAX}, "behind"),
        ({"decision": U64_MAX}, "behind"),
        ({"pages": 1}, "refused"),
        ({"name": "web-1"}, "refused"),
        ({"name": ""}, "bad-request"),
        ({"start_epoch": 1 << 28}, "bad-request"),
        ({"server": bytes(17)}, "bad-request"),
        *(
            ({which: endpoint}, "bad-request")
            for which in ("pages_endpoint", "jobs_endpoint")
            for endpoint in (
                "", "nonsense", "tcp://", "tcp://host", "tcp://host:port", "tcp://:1", "tcp://*:1",
                "ipc:///tmp/x", "inproc://x", "tcp://host:1/x", "tcp://ho st:1", "tcp://host:1\n", "http://host:1",
                "tcp://host:123456", "x" * 1025,
            )
        ),
    ],
    ids=str,
)  # fmt: skip
def test_invalid_hello_is_refused_with_its_error_code(
    to_servers: Line, realm: bytes, fields: dict[str, Any], code: str
) -> None:
    ours = {"cluster": realm} if fields.get("cluster") == "ours" else {}
    assert to_servers.refusal(hello(**fields | ours)) == code


class Liar:
    """A server that says hello like any other, and then answers with nonsense."""

    def __init__(self, sockets: Sockets, line: Line) -> None:
        self.router = sockets(zmq.ROUTER, bind="tcp://127.0.0.1:*")
        self.pull = sockets(zmq.PULL, bind="tcp://127.0.0.1:*")
        self.hello = hello(
            name="liar",
            server=b"a lying server!!",
            incarnation=time.time_ns(),
            pages_endpoint=self.router.last_endpoint.decode().rstrip("\0"),
            jobs_endpoint=self.pull.last_endpoint.decode().rstrip("\0"),
        )
        offered = line.ask(self.hello)
        self.welcome = line.ask(following(self.hello, offered))

    def asked(self, kind: type[Any]) -> tuple[bytes, bytes, Any]:
        """(routing id, request frame, message) of the next question of this kind."""
        while True:
            peer, frame = self.router.recv_multipart()
            message = messages.decode_page_request(frame[request_reply.HEADER_BYTES :])
            if isinstance(message, kind):
                return peer, frame, message

    def reply(self, peer: bytes, frame: bytes, body: bytes) -> None:
        reply = request_reply.Replier[bytes](self.welcome.cluster).reply(frame, body)
        self.router.send_multipart((peer, reply))


def test_server_with_malformed_replies_stays_in_the_joining_state(
    cluster: NodeCluster, sockets: Sockets, to_servers: Line
) -> None:
    before = {
        name: counted(cluster, "balancer", name)
        for name in ("malformed answers", "replies unawaited", "calls malformed")
    }
    liar = Liar(sockets, to_servers)
    assert isinstance(liar.welcome, messages.Welcome)
    for body in (
        b"",
        b"\x91" * DEEP,
        b"\x91\xa2\xff\xfe",
        encode(SumsAre(0, [1])),
        encode(Pong("", 0, 0)),
        encode(ManifestPage(0, [], b"")),
        b"\x93\xa8sums-are\x00\xdd\xff\xff\xff\xff",
    ):
        liar.reply(*liar.asked(Sums)[:2], body)
    # An answer that can be read; the questions that follow from it are answered with nonsense too.
    peer, frame, _ = liar.asked(Sums)
    liar.reply(peer, frame, encode(SumsAre(U64_MAX, [1] * MANIFEST_BUCKETS)))
    liar.reply(peer, frame, encode(SumsAre(U64_MAX, [1] * MANIFEST_BUCKETS)))
    liar.router.send_multipart((peer, b"", b"", b""))
    liar.router.send_multipart((peer, frame))
    peer, frame, question = liar.asked(Manifest)
    strange = [record("/a", U64_MAX), record("no name", 0), record("/b", 1)]
    liar.reply(peer, frame, encode(ManifestPage(question.bucket, strange, b"\1")))
    while not question.after:  # first pages of the next buckets, which were asked for ahead
        peer, frame, question = liar.asked(Manifest)
    assert question.after == b"\1"
    liar.reply(peer, frame, encode(ManifestPage(question.bucket, [], b"\1")))
    liar.asked(Sums)  # it compares anew
    assert cluster.servers()["liar"].state == "joining"
    assert all(counted(cluster, "balancer", name) > number for name, number in before.items())
    # An earlier life of a server that is known.
    earlier = hello(name="liar", server=liar.hello.server, incarnation=liar.hello.incarnation - 1)
    assert to_servers.refusal(earlier) == "stale"


@pytest.mark.slow
def test_cluster_keeps_working_when_the_server_limit_is_reached(
    another: NodeCluster, sockets: Sockets
) -> None:
    """Each is given sockets, and a number for ever: those of the catalog are used up, and that is all."""
    dealer = sockets(zmq.DEALER, connect=f"tcp://127.0.0.1:{another.port + 1}")
    line = Line(dealer, another.status().cluster, Stored(U64_MAX, []))
    for number in range(SERVERS_MAX - 2):
        stranger = hello(name=f"stranger-{number}")
        assert isinstance(line.ask(following(stranger, line.ask(stranger))), messages.Welcome)
    assert line.refusal(hello()) == "over-bound"
    with another.client() as client:
        assert len(client.status().servers) == SERVERS_MAX
        client.put(PAGES)
    another.kill("web-2")
    another.wait_state("web-2", "dead")
    another.start("web-2")
    another.wait_alive("web-1", "web-2")
    another.check_all_stored(PAGES)
