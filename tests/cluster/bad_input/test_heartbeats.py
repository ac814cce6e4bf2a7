"""Heartbeats that are nonsense, of another cluster, or of nobody: counted and dropped."""

import math
import random
from typing import Any

import msgpack
import zmq

from dws.protocol.limits import FRAME_MAX_BYTES
from dws.protocol.messages import Beat, Ping, encode
from patterns import heartbeat
from tests.cluster.bad_input.line import DEEP, U64_MAX, Sockets, counted
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until

BEAT = Beat(
    number=0, sums_digest=0, served=0, failed=0, waiting=0, service_s=0.0, workers=1, bytes_stored=0,
    bytes_free=0, pages=0, visits=0, visits_last=0, period_left_s=0.0, cpu_share=0.0, bytes_sent=0,
    last_write_age_s=-1.0, last_read_age_s=-1.0,
)  # fmt: skip


def beats_with(**fields: Any) -> bytes:
    values = {name: getattr(BEAT, name) for name in BEAT.__struct_fields__} | fields
    return msgpack.packb(["beat", *values.values()])


def test_invalid_heartbeats_are_counted_and_dropped(
    cluster: NodeCluster, sockets: Sockets, realm: bytes, seed: int
) -> None:
    rng = random.Random(seed)
    publisher = sockets(zmq.PUB, connect=f"tcp://127.0.0.1:{cluster.port + 2}", SNDHWM=0)
    stranger, good = b"nobody knows me!", encode(BEAT)

    def beat(
        body: bytes = good, cluster_id: bytes = realm, peer: bytes = stranger, first: int = 0xD8
    ) -> bytes:
        return heartbeat.HEADER.pack(first, 1, 0, cluster_id, peer, 1, U64_MAX) + body

    def dropped(counter: str, *frames: bytes) -> bool:
        before = counted(cluster, "balancer", counter)
        publisher.send_multipart(frames)
        return bool(until(lambda: counted(cluster, "balancer", counter) > before, f"{counter} has risen"))

    # The first one proves that the subscription stands.
    before = counted(cluster, "balancer", "malformed beats")
    while counted(cluster, "balancer", "malformed beats") == before:
        publisher.send(b"")
    malformed = [
        (b"",), (b"\xd8",), (beat()[:51],), (beat(first=0xD7),), (beat(b""),), (beat(b"\x91" * DEEP),),
        (beat(b"\x91\xa2\xff\xfe"),), (beat(encode(Ping())),), (b"",) * 1000, (rng.randbytes(200),),
        (beat(rng.randbytes(200)),), (beat(beats_with(service_s=math.nan)),),
        (beat(beats_with(service_s=math.inf)),), (beat(beats_with(service_s=-1.0)),),
        (beat(beats_with(workers=0)),), (beat(beats_with(workers=1 << 20)),), (beat(beats_with(served=-1)),),
        (beat(beats_with(cpu_share=1e9)),), (beat(beats_with(period_left_s=math.nan)),),
        (beat(beats_with(bytes_free=1.5)),), (beat(beats_with(sums_digest=-1)),),
    ]  # fmt: skip
    for frames in malformed:
        assert dropped("malformed beats", *frames)
    assert dropped("beats of another cluster", beat(cluster_id=bytes(16)))
    assert dropped("heartbeat stranger", beat())
    assert dropped("heartbeat stranger", beat(), b"a frame more")
    publisher.send(bytes(FRAME_MAX_BYTES + 1))
