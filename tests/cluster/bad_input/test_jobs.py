"""Jobs that are nonsense, or of somebody else than the balancer that a web server follows: none is done."""

import random

import msgpack
import pytest
import zmq

from dws.protocol.limits import FRAME_MAX_BYTES
from dws.protocol.messages import Copy, Drop, Dropped, Ping, ServerRef, encode
from patterns import jobs
from tests.cluster.bad_input.line import DEEP, PAGES, U64_MAX, Sockets, counted, jobs_endpoint, record
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until


def test_malformed_misaddressed_and_old_jobs_are_counted_and_dropped(
    cluster: NodeCluster, sockets: Sockets, realm: bytes, web_1: ServerRef, seed: int
) -> None:
    rng = random.Random(seed)
    pusher = sockets(zmq.PUSH, connect=jobs_endpoint(cluster, "web-1"))
    with cluster.client() as client:
        stats = client.stat(list(PAGES))
    drop = encode(Drop(0, 0, [Dropped(stat.record.name, stat.record.version) for stat in stats if stat]))

    def job(
        body: bytes = drop, to: bytes = realm, epoch: int = 1, life: int = web_1.incarnation, number: int = 0
    ) -> bytes:
        return jobs.HEADER.pack(0xD9, 1, 0, to, epoch, life, number) + body

    def dropped(counter: str, *frames: bytes) -> bool:
        before = counted(cluster, "web-1", counter)
        pusher.send_multipart(frames)
        return bool(until(lambda: counted(cluster, "web-1", counter) > before, f"{counter} has risen"))

    for frames in (
        (b"",),
        (b"x",),
        (job()[:43],),
        (rng.randbytes(100),),
        (b"",) * 1000,
        (b"\xd9\x02" + job()[2:],),
    ):
        assert dropped("malformed jobs", *frames)
    for frame in (
        job(to=bytes(16)), job(to=b"another cluster!"), job(epoch=0), job(epoch=2), job(epoch=U64_MAX),
        job(life=web_1.incarnation - 1), job(life=web_1.incarnation + 1), job(life=0, number=U64_MAX),
    ):  # fmt: skip
        assert dropped("gate not-for-us", frame)
    assert dropped("gate passed", job(number=0))
    assert dropped("gate passed", job(number=0), b"a frame more")
    pusher.send(bytes(FRAME_MAX_BYTES + 1))


@pytest.mark.slow
def test_jobs_with_a_valid_header_but_a_bad_body_or_nonce_are_not_run(
    another: NodeCluster, sockets: Sockets
) -> None:
    """They are not done. But they pass the gate and take its numbers with them, so that the server gets no
    others until its next life."""
    with another.client() as client:
        client.put(PAGES)
        names = [Dropped(stat.record.name, stat.record.version) for stat in client.stat(list(PAGES)) if stat]
    status = another.status()
    incarnation = another.servers()["web-1"].incarnation
    pusher = sockets(zmq.PUSH, connect=jobs_endpoint(another, "web-1"))
    bodies = [
        b"", b"\x91" * DEEP, b"\x91\xa2\xff\xfe", encode(Ping()), b"\x92\xa4drop\xdd\xff\xff\xff\xff",
        encode(Drop(0, 0, [])), msgpack.packb(["drop", 0, 0, [["/a", 1]] * 1001]),
        encode(Copy(0, 0, ServerRef(1, "w", "nonsense", 0), [])),
    ]  # fmt: skip
    good = [
        encode(Drop(7, U64_MAX, names)),
        encode(Copy(7, 0, ServerRef(1, "w", "nonsense", 0), [record("/x", 1)])),
    ]
    for number, body in enumerate(bodies + good, 1000):
        head = jobs.HEADER.pack(0xD9, 1, 0, status.cluster, status.epoch, incarnation, number)
        pusher.send(head + body)
    until(lambda: counted(another, "web-1", "malformed jobs") == len(bodies), "malformed ones are counted")
    until(lambda: counted(another, "web-1", "jobs of another catalog") == len(good), "the others are refused")
    another.check_all_stored(PAGES)
    another.stop("web-1")
    another.start("web-1")
    another.wait_alive()
    with another.client() as client:
        client.put({"/after": b"after"})
    another.check_stored("/after", b"after")
