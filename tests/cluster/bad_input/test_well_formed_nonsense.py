"""Well-formed nonsense on all sockets of a cluster at once: no node ends, and no page is lost."""

import random
from collections.abc import Callable
from typing import Any

import pytest
import zmq
from blake3 import blake3

from dws.protocol import messages
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import (
    Abort,
    Await,
    Beat,
    Change,
    Commit,
    CommitPage,
    Copy,
    CopyFailed,
    Digests,
    Drop,
    Dropped,
    Fetch,
    List,
    Locate,
    Manifest,
    Ping,
    PutPage,
    Read,
    Record,
    Remove,
    RemovePage,
    Reserve,
    ServerRef,
    Stage,
    StagePart,
    Stat,
    Stored,
    Unstage,
    encode,
)
from dws.protocol.names import make_version
from patterns import heartbeat, jobs, request_reply
from tests.cluster.bad_input.line import (
    NOWHERE,
    PAGES,
    U64_MAX,
    Line,
    Sockets,
    decode_any_reply,
    following,
    hello,
    jobs_endpoint,
)
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until


class Nonsense:
    """Messages whose every field is possible, drawn so that they often hit upon batches, versions, lives and
    pages that there are. Only pages of PAGES are never named where that would rightly remove them."""

    def __init__(
        self, rng: random.Random, pages: list[Record], lives: list[int], welcome: messages.Welcome
    ) -> None:
        self._rng = rng
        self._welcome = welcome
        self._ids = [rng.randbytes(16) for _ in range(5)] + [page.batch for page in pages]
        self._versions = (
            [page.version for page in pages] + [make_version(1, n) for n in range(30)] + [0, U64_MAX]
        )
        self._lives = [*lives, *lives, 0, 1 << 32, U64_MAX]
        self._others = ["/n", "/x/y", "/ü", "/" + "z" * 1000]
        self._digests = [page.digest for page in pages] + [blake3(bytes(n)).digest() for n in (0, 1, 300_000)]

    def __getattr__(self, pool: str) -> Any:
        """`one.version`, `one.life`, …: any of them."""
        values = {
            "id": self._ids, "version": self._versions, "life": self._lives, "other": self._others,
            "name": [*PAGES, *self._others, "no name"], "digest": self._digests, "condition": [-1, 0, 1],
            "number": [0, 1, 2, self._rng.randrange(99), self._rng.getrandbits(64), U64_MAX],
            "server": [1, 2, 3, self._rng.randrange(65_536)], "few": range(1, 4), "seconds": [0.0, 0.1, 3.0],
            "offset": [0, 0, CHUNK_BYTES, 5, 1 << 36], "size": [0, 1, 300_000, CHUNK_BYTES],
        }[pool]  # fmt: skip
        return self._rng.choice(values)

    def some(self, make: Callable[[], Any]) -> list[Any]:
        return [make() for _ in range(self.few)]

    def record(self) -> Record:
        return Record(self.name, self.version, self.id, self.size, self.digest, b"", "", 0.0, 1)

    def to_clients(self) -> Any:
        one = self
        return self._rng.choice((
            lambda: Locate(one.some(lambda: one.name), one.number, one.some(lambda: one.server)),
            lambda: Reserve(
                one.id, self._rng.choice((0, 1, 1, 1)),
                one.some(lambda: PutPage(one.name, one.size, one.digest, one.condition)),
                one.few, one.seconds,
            ),
            lambda: Await(one.id, one.number, 0.0),
            lambda: Abort(one.id),
            lambda: Remove(one.id, 1, one.some(lambda: RemovePage(one.other, one.condition)), one.seconds),
            lambda: List(one.name, one.name, one.few),
            lambda: Stat([one.name]),
            messages.Status,
        ))()  # fmt: skip

    def to_servers(self) -> Any:
        one = self
        drops = self.some(lambda: Dropped(one.name, one.version))
        return self._rng.choice((
            lambda: Stored(one.life, [Change(one.number, one.some(one.record), drops)]),
            lambda: CopyFailed(one.life, one.id, one.version, "no"),
            lambda: following(
                hello(
                    server=b"a fuzzing server", name="fuzzer", incarnation=one.number,
                    pages_endpoint=self._rng.choice((NOWHERE, "tcp://-:99999", "tcp://_:0")),
                ),
                self._welcome,
            ),
        ))()  # fmt: skip

    def to_pages(self) -> Any:
        one = self
        return self._rng.choice((
            lambda: Stage(
                one.id, one.version, one.life, one.some(lambda: StagePart(one.few, one.offset, one.size))
            ),
            lambda: Commit(
                one.id, one.version, one.life,
                one.some(lambda: CommitPage(one.few, one.other, one.size, one.digest, "", 0.0)),
            ),
            lambda: Unstage(one.id),
            lambda: Fetch(one.some(lambda: (one.name, one.version))),
            lambda: Read(one.name, one.version, one.offset, one.number),
            lambda: Digests(one.name, one.version),
            lambda: Manifest(one.life, self._rng.randrange(256), self._rng.randbytes(one.few), 9),
        ))()  # fmt: skip

    def job(self) -> Any:
        source = ServerRef(1, "w", self._rng.choice(("nonsense", NOWHERE, "tcp://:1")), 0)
        if self._rng.random() < 0.5:
            return Copy(self._welcome.nonce, 0, source, self.some(self.record))
        return Drop(self._welcome.nonce, 0, self.some(lambda: Dropped(self.other, self.version)))


@pytest.mark.slow
def test_cluster_survives_random_well_formed_messages_on_all_sockets(
    another: NodeCluster, sockets: Sockets, seed: int, is_release_run: bool
) -> None:
    with another.client() as client:
        client.put(PAGES)
        pages = [stat.record for stat in client.stat(list(PAGES)) if stat]
    realm = another.status().cluster
    life = another.servers()["web-1"].incarnation
    servers = Line(
        sockets(zmq.DEALER, connect=f"tcp://127.0.0.1:{another.port + 1}"), realm, Stored(U64_MAX, [])
    )
    welcome = servers.ask(hello(server=b"a fuzzing server", name="fuzzer", incarnation=1))
    rng = random.Random(seed)
    one = Nonsense(rng, pages, [life], welcome)
    clients = Line(sockets(zmq.DEALER, connect=another.endpoint), realm, Ping())
    web_1 = Line(sockets(zmq.DEALER, connect=another.nodes["web-1"].endpoint), realm, Ping())
    pusher = sockets(zmq.PUSH, connect=jobs_endpoint(another, "web-1"))
    publisher = sockets(zmq.PUB, connect=f"tcp://127.0.0.1:{another.port + 2}")
    for number in range(1, 15_000 if is_release_run else 5_000):
        match rng.randrange(8):
            case 0 | 1:
                clients.socket.send(clients.frame(encode(one.to_clients())))
            case 2:
                servers.socket.send(servers.frame(encode(one.to_servers())))
            case 3 | 4 | 5:
                message = one.to_pages()
                frames = [web_1.frame(encode(message))]
                if isinstance(message, Stage):
                    frames.append(bytes(sum(part.length for part in message.parts)))
                web_1.socket.send_multipart(frames)
            case 6:
                head = jobs.HEADER.pack(0xD9, 1, 0, realm, 1, life, number)
                pusher.send(head + encode(one.job()))
            case 7:
                head = heartbeat.HEADER.pack(0xD8, 1, 0, realm, b"a fuzzing server", one.number, one.number)
                beat = Beat(
                    number=one.number, sums_digest=one.number, served=one.number, failed=one.number,
                    waiting=one.number, service_s=1.0, workers=1, bytes_stored=one.number,
                    bytes_free=one.number, pages=one.number, visits=one.number, visits_last=one.number,
                    period_left_s=1.0, cpu_share=1.0, bytes_sent=one.number, last_write_age_s=-1.0,
                    last_read_age_s=-1.0,
                )  # fmt: skip
                publisher.send(head + encode(beat))
        for line in (clients, servers, web_1):
            while line.socket.poll(0):
                decode_any_reply(line.socket.recv_multipart()[0][request_reply.HEADER_BYTES :])
        if number % 1000 == 0:
            assert all(another.is_running(name) for name in another.nodes)
    # Any later heartbeat of web-1 can disprove what was reported in its name. It then joins again, and is no
    # live holder for a moment.
    wanted = {name: {"web-1": content, "web-2": content} for name, content in PAGES.items()}
    until(lambda: another.copies(PAGES) == wanted, "both web servers deliver every page")
    with another.client() as client:
        assert client.get_many(list(PAGES)) == PAGES
