"""Real clusters with keys: who gets in, what each may do, and what those hear who may not."""

import asyncio
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any, Final, Self, get_args

import pytest
import zmq

import dws
from dws.auth.key_mismatch import refusal
from dws.auth.keys import ClientKey, ClusterKeys, Secret
from dws.errors import NotAllowed
from dws.protocol import messages
from dws.protocol.limits import FRAME_MAX_BYTES
from dws.protocol.messages import ClientRequest, Error, PageRequest, Ping, Relayed
from dws.protocol.roles import ALLOWED, CLIENT_ROLES, NODE, ROLES
from dws.runtime.endpoints import SERVERS_OFFSET, with_offset
from patterns.request_reply import HEADER_BYTES, Requester
from patterns.zeromq.sockets import make_socket
from tests.cluster.actions import RELAXED
from tests.support.launcher.cluster import new_keys
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.launcher.wire import Wire
from tests.support.waiting import WITHIN_S, until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
VECTORS = ROOT / "tests" / "vectors"
RAW_CLIENT = ROOT / "examples" / "raw_client.py"
_THREADS: Final = 3


@pytest.fixture(scope="module")
def keyed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeCluster]:
    directory = tmp_path_factory.mktemp("keyed")
    with launch(directory, layout=NodeCluster, keys=True, **RELAXED) as running:
        with running.client() as client:
            client.put({"/a": b"a"})
        yield running


def key_for(running: NodeCluster, role: str) -> ClientKey:
    assert running.keys
    keys = ClusterKeys.load(running.keys)
    return keys.node(datetime.now(UTC)) if role == NODE else keys.client(role, datetime.now(UTC))


def refused(endpoint: str, key: ClientKey, union: Any, user: str = "") -> set[type[Any]]:
    """The requests of a port to which the answer is that this key is not for them. user: the key is another
    balancer's, which passes them on for a client with this one."""
    requester: Requester[type[Any]] = Requester(random.getrandbits(63), learn_realm=True)
    found: set[type[Any]] = set()
    with zmq.Context() as context:
        socket = make_socket(context, zmq.DEALER, frame_max_bytes=FRAME_MAX_BYTES, secure=key.secure)
        socket.connect(endpoint)
        # The last one is answered after those that are refused: they are at once.
        for kind in (*(set(get_args(union)) - {Ping}), Ping):
            body = messages.encode(Relayed(example(kind), user)) if user else example(kind)
            _, frame = requester.request(body, kind, time.monotonic() + WITHIN_S)
            socket.send(frame)
        kind = Error
        while kind is not Ping:
            assert socket.poll(WITHIN_S * 1000), "no answer"
            received = requester.receive(socket.recv_multipart()[0])
            assert received is not None
            _, kind, body = received
            reply = messages.decode_reply(messages.decode_server_reply(body).reply if user else body)
            if isinstance(reply, Error) and reply.code == NotAllowed.code:
                found.add(kind)
        socket.close(0)
    return found


def example(kind: type[Any]) -> bytes:
    """A message of this kind, encoded."""
    stored = json.loads((VECTORS / f"{kind.__struct_config__.tag}.json").read_text("utf-8"))
    return bytes.fromhex(stored["frame"])[HEADER_BYTES:]


def test_each_role_may_send_only_its_allowed_requests(keyed: NodeCluster) -> None:
    server = keyed.servers()["web-1"].endpoint
    for role in ROLES:
        for endpoint, union in ((keyed.endpoint, ClientRequest), (server, PageRequest)):
            assert refused(endpoint, key_for(keyed, role), union) == set(get_args(union)) - ALLOWED[role]
    with keyed.client() as client:
        client.resume("web-1")


def test_relayed_request_is_authorized_by_the_original_clients_key(keyed: NodeCluster) -> None:
    port, node = with_offset(keyed.endpoint, SERVERS_OFFSET), key_for(keyed, NODE)
    everything = set(get_args(ClientRequest))
    for role in CLIENT_ROLES:
        user = key_for(keyed, role).pair.public.decode()
        assert refused(port, node, ClientRequest, user) == everything - ALLOWED[role]
    with keyed.client() as client:
        client.resume("web-1")


def test_node_port_refuses_client_keys(keyed: NodeCluster) -> None:
    port = with_offset(keyed.endpoint, SERVERS_OFFSET)
    assert refusal(port, key_for(keyed, NODE), WITHIN_S) is None
    for role in CLIENT_ROLES:
        assert refusal(port, key_for(keyed, role), WITHIN_S)


def test_missing_or_wrong_key_raises_not_allowed_with_the_reason(keyed: NodeCluster) -> None:
    other = ClusterKeys.new(datetime.now(UTC)).client("read", datetime.now(UTC))
    stale = replace(key_for(keyed, "read"), pair=other.pair)

    def is_told(key: ClientKey | None, says: str) -> None:
        with keyed.client(key=key) as client:
            for _ in range(2):
                with pytest.raises(NotAllowed, match=says):
                    client.get("/a")

    # Side by side: each waits a while for an answer before it asks why there is none.
    with ThreadPoolExecutor() as pool:
        reasons = ("no key was given", "another cluster", "rejected this")
        list(pool.map(is_told, (None, other, stale), reasons))
    with keyed.client(key=key_for(keyed, "read").line()) as reader:
        assert reader.get("/a") == b"a"
        with pytest.raises(NotAllowed, match="requires the write role, but your key is for read"):
            reader.put({"/b": b"b"})


def test_async_client_reads_with_a_key_and_is_refused_without_a_key(keyed: NodeCluster) -> None:
    async def get(key: str | None) -> bytes:
        async with dws.connect_async(keyed.endpoint, key=key, timeout_s=WITHIN_S) as client:
            return await client.get("/a")

    assert asyncio.run(get(key_for(keyed, "read").line())) == b"a"
    with pytest.raises(NotAllowed, match="no key was given"):
        asyncio.run(get(None))


def test_raw_client_example_authenticates_with_a_key(keyed: NodeCluster) -> None:
    done = subprocess.run(
        [sys.executable, RAW_CLIENT, keyed.endpoint, "/a"],
        env=os.environ | {"DWS_KEY": key_for(keyed, "read").line()}, capture_output=True, check=True,
    )  # fmt: skip
    assert done.stdout == b"a"


def test_unencrypted_request_gets_no_reply_from_a_cluster_with_keys(keyed: NodeCluster) -> None:
    """It has sockets without keys, and knows no more than that nobody answers."""
    with Wire() as wire, pytest.raises(TimeoutError):
        wire.ask(keyed.endpoint, Ping(), within_s=1.0)


def test_client_and_server_with_keys_report_that_the_cluster_has_no_keys(tmp_path: Path) -> None:
    key = ClusterKeys.new(datetime.now(UTC)).client("read", datetime.now(UTC))
    with launch(tmp_path, layout=NodeCluster, webservers=1, copies=1) as running:
        with (
            running.client(key=key) as client,
            pytest.raises(NotAllowed, match="no keys"),
        ):
            client.status()
        # And a web server with keys: its log says why it does not join.
        running.keys = new_keys(tmp_path / "keys")
        running.add("web-2")
        running.start("web-2")
        running.wait_logged("web-2", "has no keys")
        with running.client(key=None) as client:
            assert [server.name for server in client.status().servers] == ["web-1"]
        # Once the balancer has keys it gets in by itself.
        running.stop("balancer")
        running.add("balancer", port=running.port)
        running.start("balancer")
        running.wait_alive("web-2")
        running.wait_logged("web-1", "no key was given")


class Load:
    """Threads that write and read until they are told to stop. `line` is the key that they are to use."""

    def __init__(self, running: NodeCluster, line: str) -> None:
        self.line = line
        self.in_use: dict[int, str] = {}
        self._running = running
        self._over = Event()
        self._pool = ThreadPoolExecutor(_THREADS)
        self._loads = [self._pool.submit(self._work, thread) for thread in range(_THREADS)]

    def _work(self, thread: int) -> int:
        done = 0
        while not self._over.is_set():
            line = self.line
            with self._running.client(key=line) as client:
                while self.line == line and not self._over.wait(0.02):
                    page = f"/{thread}/{done}"
                    client.put({page: page.encode()})
                    assert client.get(page) == page.encode()
                    self.in_use[thread] = line
                    done += 1
        return done

    def change(self, line: str) -> None:
        self.line = line
        until(lambda: list(self.in_use.values()) == [line] * _THREADS, "all clients use the new key")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._pool.shutdown()
        for load in self._loads:
            assert load.result(), "no request was made"


def test_no_request_fails_during_a_key_rotation(tmp_path: Path) -> None:
    path, now = new_keys(tmp_path / "keys"), datetime.now(UTC)
    keys = ClusterKeys.load(path)
    rotated = keys.rotated(now, timedelta(days=1))
    new, old = rotated.secrets
    old_line, new_line = (each.client("write", now).line() for each in (keys, rotated))
    with launch(tmp_path, layout=NodeCluster, keys=path) as running:

        def save(secrets: tuple[Secret, ...], number: int) -> None:
            replace(rotated, secrets=secrets).save(path)
            for name in running.nodes:
                read_again = partial(_times_read, running, name)
                until(lambda each=read_again: each() == number, f"{name} has read its keys again")

        with Load(running, old_line) as load:
            load.change(old_line)
            # As time would have it: all know the new keys, then the nodes use them, then the old ones end.
            save((new, old), 1)
            in_use = replace(new, used_from=now - timedelta(days=1))
            save((in_use, old), 2)
            load.change(new_line)
            save((in_use,), 3)
            load.change(f" {new_line}")
        running.stop("web-1")
        running.start("web-1")
        running.wait_alive()
        with running.client(key=old_line) as client, pytest.raises(NotAllowed):
            client.status()


def _times_read(running: NodeCluster, name: str) -> int:
    return running.log(name).count("reloaded the keys")
