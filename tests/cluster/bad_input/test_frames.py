"""Frames and bodies that are no messages, on every ROUTER of a cluster: a typed error or a counted drop."""

import random
from typing import Any

import msgpack
import zmq

from dws.protocol.limits import FRAME_MAX_BYTES
from dws.protocol.messages import Listing, Ping, Pong, encode
from tests.cluster.bad_input.line import DEEP, Line, Sockets, counted
from tests.protocol.test_vectors import SAMPLES
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until

# -- envelopes, on every ROUTER ------------------------------------------------------------

PING = encode(Ping())

WRONG_HEADS: list[tuple[dict[str, Any], str | None]] = [
    ({"version": 2}, "wrong-version"),
    ({"version": 0}, "wrong-version"),
    ({"kind": 0}, "bad-request"),
    ({"kind": 3}, "bad-request"),
    ({"reserved": 1}, "bad-request"),
    ({"realm": b"another cluster!"}, "wrong-cluster"),
    ({"signature": 0xD8}, None),
    ({"signature": 0}, None),
    ({"kind": 2}, None),  # a reply that nobody awaits
]


def test_invalid_header_gets_an_error_reply_or_is_dropped(line: Line) -> None:
    for head, code in WRONG_HEADS:
        reply = line.say(line.frame(PING, **head))
        assert (reply.code if reply else None) == code, head


def test_error_about_another_cluster_says_which_node_has_which_id(line: Line) -> None:
    other = b"another cluster!"
    role, _, ids = line.say(line.frame(PING, realm=other)).text.partition(" belongs to ")
    assert role in ("the balancer", "the web server")
    assert ids == f"cluster {line.realm.hex()}, but the request came from cluster {other.hex()}"


def test_truncated_header_gets_an_error_only_if_it_has_a_request_id(line: Line) -> None:
    for length in (0, 1, 3, 4, 11, 12, 20, 27):
        reply = line.say(line.frame(b"")[:length])
        assert (reply.code if reply else None) == ("bad-request" if length >= 12 else None), length


def test_more_than_one_data_frame_is_dropped(line: Line) -> None:
    for extra in ((b"", b""), (b"", b"", b""), (b"x",) * 5000):
        assert line.say(line.frame(PING), *extra) is None, len(extra)


def test_message_with_a_req_socket_envelope_is_dropped(line: Line) -> None:
    frame = line.frame(PING)
    assert line.say(b"", frame) is None


def test_oversized_frame_affects_only_its_own_connection(
    cluster: NodeCluster, line: Line, sockets: Sockets
) -> None:
    again = sockets(zmq.DEALER, connect=line.socket.last_endpoint)
    line.socket.send(line.frame(bytes(FRAME_MAX_BYTES)))
    other = Line(again, line.realm, line._good)
    assert other.say(b"") is None
    until(lambda: is_answered(line), "the connection is made again")


def is_answered(line: Line) -> bool:
    line.socket.send(line.frame(encode(line._good)))
    return bool(line.socket.poll(200)) and bool(line.socket.recv_multipart())


# -- bodies, on every ROUTER -----------------------------------------------------------------

NO_MESSAGES = [
    b"",
    b"\xc1",
    b"\x90",
    b"\xc0",
    b"\x91",
    b"\x91\xa4pin",
    b"\x91\xa4ping\x00",
    b"\x81\xa4ping\x01",
    b"\x91\x05",
    b"\x91\xc4\x04ping",
    b"\x91\xa2\xff\xfe",
    b"\x91\xa7unknown",
    b"\x91\xa0",
    b"\xdd\xff\xff\xff\xff\xa4ping",
    b"\x91" * DEEP,
    b"\x92\xa4ping" + b"\x91" * DEEP,
    b"\x92\xa4ping" + b"\x81\x01" * DEEP,
    b"\x92\xa4ping\xc7\xff\x01",
    b"\x92\xa6locate\xdd\xff\xff\xff\xff",
    b"\x92\xa6locate\x91\xa2\xff\xfe",
    b"\x92\xa5fetch\xdd\xff\xff\xff\xff",
    b"\x93\xa6stored\x01\x91\x93\x01\xdd\xff\xff\xff\xff",
    msgpack.packb(["locate", ["/a"] * 1001]),
    msgpack.packb(["fetch", [["/a", -1]]]),
    msgpack.packb(["stored", -1, []]),
    encode(Pong("no", 0, 0)),
    encode(Listing([], False)),
    b"\x91\xa5error",
]


def test_malformed_body_is_refused_as_a_bad_request(line: Line) -> None:
    for body in NO_MESSAGES:
        assert line.refusal(body) == "bad-request", body[:12]


def test_malformed_requests_are_counted(cluster: NodeCluster, line: Line) -> None:
    names = {
        ("balancer", "malformed requests"), ("balancer", "clients too-many-frames"),
        ("balancer", "malformed reports"), ("balancer", "servers too-many-frames"),
        ("web-1", "malformed requests"), ("web-1", "pages too-many-frames"),
    }  # fmt: skip
    before = {name: counted(cluster, *name) for name in names}
    line.ask(b"\xc1")
    line.say(line.frame(PING), b"", b"")
    risen = {name for name in names if counted(cluster, *name) > before[name]}
    assert len(risen) == 2


def test_extra_fields_from_a_newer_version_are_ignored(to_clients: Line, to_pages: Line) -> None:
    for line in (to_clients, to_pages):
        later_fields = [{"new": [1, None]}, bytes(FRAME_MAX_BYTES // 2)]
        assert isinstance(line.ask(["ping", False, False, False, *later_fields]), Pong)


def test_node_still_replies_after_random_and_mutated_frames(line: Line, seed: int) -> None:
    """Random bytes, and golden frames with some bytes changed, cut out or put in."""
    rng = random.Random(seed)
    goods = [encode(message) for _, message, _ in SAMPLES]
    frames = []
    for _ in range(500):
        body = bytearray(rng.choice(goods))
        for _ in range(rng.randint(1, 4)):
            at = rng.randrange(len(body) + 1)
            match rng.randrange(4):
                case 0:
                    body[at:at] = rng.randbytes(rng.randint(1, 9))
                case 1:
                    del body[at : at + rng.randint(1, 9)]
                case 2:
                    body[at : at + 1] = rng.randbytes(1)
                case 3:
                    body = bytearray(rng.randbytes(rng.randint(0, 200)))
        head = line.frame(b"")[: rng.choice((28, 28, 28, rng.randint(0, 28)))]
        frames.append(
            [head + body, *(rng.randbytes(rng.randint(0, 99)) for _ in range(rng.choice((0, 1, 2))))]
        )
    for frame in frames:
        line.socket.send_multipart(frame)
    line.socket.send(line.frame(encode(line._good)))
    while line.socket.recv_multipart()[0][4:12] != line.last_id.to_bytes(8):
        pass  # errors, most of them; a good reply that does not come fails the receive
