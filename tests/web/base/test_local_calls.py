"""The choice between a web server's Unix socket and TCP, against real web server processes."""

import asyncio
import os
import random
import resource
import signal
import time
import warnings
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
import zmq
from msgspec.structs import replace

from dws.auth.keyring import Keyring, keyring_of
from dws.auth.keys import ClusterKeys
from dws.client.operation import Operation, Send
from dws.protocol.limits import CHUNK_BYTES
from dws.protocol.messages import NOT_HELD, Digests, Fetch, Fetched, LocalSocketIs, Ping, Pong, Read, Unstage
from dws.runtime.endpoints import announced_endpoint, bind_in_a_row
from dws.runtime.local_socket import PrivateDirectory
from dws.sdk.transport.asyncio_rpc import LoopCalls
from dws.sdk.transport.thread_runner import Runner
from dws.web.base.link import LocalCalls
from patterns.address import Address
from patterns.zeromq.curve import dial_unencrypted
from patterns.zeromq.sockets import Monitor
from tests.support.launcher.commands import spawn_dws
from tests.support.waiting import until

FETCH = Fetch([("/missing", 1)])
TIMEOUT_S = 60
NOW = datetime.now(UTC)
OLD_KEYS = ClusterKeys.new(NOW - timedelta(days=9))
KEYS = OLD_KEYS.rotated(NOW - timedelta(days=5), timedelta(days=1))


@contextmanager
def web_server(data, keys, *flags):
    """Run a web server whose balancer never answers. Yield its process and its endpoint."""
    with zmq.Context() as context, ExitStack() as stack:
        silent = [stack.enter_context(context.socket(kind)) for kind in (zmq.ROUTER, zmq.ROUTER, zmq.SUB)]
        balancer = f"tcp://127.0.0.1:{bind_in_a_row(silent, '127.0.0.1', 0)}"
        command = ["serve", "webserver", "--name", "a", "--data", data]
        command += ["--balancer", balancer, "--http-port", "-1", *flags, *(["--keys", keys] if keys else [])]
        with spawn_dws(*command, stdout=None, stderr=None) as process:
            try:
                yield process, until(lambda: announced_endpoint(data, process.pid), "the web server's start")
            finally:
                process.terminate()


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    KEYS.save(path := tmp_path_factory.mktemp("keys") / "keys")
    return path


@pytest.fixture(scope="module")
def endpoint(keys):
    with web_server(keys.parent / ("a long päth " * 15), keys) as (_, endpoint):
        yield endpoint


@asynccontextmanager
async def gateway(keys):
    with closing(LocalCalls(asyncio.get_running_loop(), "tcp://unused.invalid:1", keyring_of(keys))) as calls:
        async with asyncio.timeout(TIMEOUT_S):
            yield calls


async def await_transport(calls, endpoint, scheme):
    while not calls.route(endpoint, FETCH).startswith(scheme):
        await asyncio.sleep(0.01)


def offer_to(secure, endpoint):
    async def ask():
        with closing(LoopCalls(asyncio.get_running_loop(), secure=secure)) as calls:
            return await calls.ask(endpoint, Ping(wants_local_socket=True), TIMEOUT_S)

    return asyncio.run(ask())


def test_gateway_switches_to_the_unix_socket_except_for_uploads_begun_over_tcp(keys, endpoint):
    async def check():
        async with gateway(keys) as calls:
            early, late = Unstage(b"e" * 16), Unstage(b"l" * 16)
            assert calls.route(endpoint, early) == endpoint
            await await_transport(calls, endpoint, "ipc")
            assert calls.route(endpoint, early) == endpoint
            assert calls.route(endpoint, late).startswith("ipc")
            assert await calls.ask(endpoint, FETCH, TIMEOUT_S) == Fetched([NOT_HELD])

    asyncio.run(check())


@pytest.mark.parametrize("has_keys", [True, False])
def test_gateway_follows_a_killed_server_to_its_new_socket(tmp_path, keys, has_keys):
    keys = keys if has_keys else None

    async def check():
        async with gateway(keys) as calls:
            port = 0
            for stop in (signal.SIGKILL, signal.SIGTERM):
                with web_server(tmp_path, keys, "--port", str(port)) as (process, endpoint):
                    port = Address.parse(endpoint).port
                    await await_transport(calls, endpoint, "ipc")
                    assert await calls.ask(endpoint, FETCH, TIMEOUT_S) == Fetched([NOT_HELD])
                    assert len(os.listdir(tmp_path / "socket")) == 1
                    calls.directory.servers[1] = Mock(endpoint=endpoint)
                    assert calls.data_directory(1) == tmp_path
                    process.send_signal(stop)
                    process.wait(TIMEOUT_S)
                await await_transport(calls, endpoint, "tcp")
                assert calls.data_directory(1) is None

    asyncio.run(check())
    assert not os.listdir(tmp_path / "socket")


@pytest.mark.parametrize("is_asked", [False, True], ids=["first request", "after another request"])
def test_upload_waits_for_the_offer_of_a_busy_server(keys, endpoint, monkeypatch, is_asked):
    monkeypatch.setattr("dws.web.base.link.OFFER_TIMEOUT_S", TIMEOUT_S)

    async def check():
        async with gateway(keys) as calls:
            on_offer = calls._on_offer
            calls._on_offer = lambda *arguments: calls.loop.call_later(0.5, on_offer, *arguments)
            calls.directory.servers[1] = Mock(number=1, endpoint=endpoint)
            if is_asked:
                calls.route(endpoint, FETCH)
            assert await calls.own_servers() == [1]

    asyncio.run(check())


def test_uploads_wait_for_a_silent_server_only_once_until_it_restarts(keys, monkeypatch):
    monkeypatch.setattr("dws.web.base.link.OFFER_TIMEOUT_S", 0.05)

    async def waits(calls, incarnation):
        calls.directory.servers[1] = Mock(number=1, endpoint="tcp://127.0.0.1:1", incarnation=incarnation)
        calls.loop.call_soon((has_yielded := asyncio.Event()).set)
        assert await calls.own_servers() == []
        return has_yielded.is_set()

    async def check():
        async with gateway(keys) as calls:
            calls.call = Mock()
            assert [await waits(calls, it) for it in (7, 7, 8, 8)] == [True, False, True, False]

    asyncio.run(check())


class OneRequest(Operation):
    """Sends a message to web server 1, and finishes with the reply."""

    def __init__(self, runner, message):
        super().__init__(runner.directory, time.monotonic() + TIMEOUT_S)
        self.message = message

    def start(self, now):
        return [Send(1, self.message, None, TIMEOUT_S)]

    def answered(self, tag, message, data, now):
        self.finish(message)
        return []

    def unanswered(self, tag, now):
        raise AssertionError("the request was lost")


@pytest.mark.slow
def test_client_uses_the_unix_socket_for_bulk_data_and_follows_a_restarted_server(tmp_path, keys):
    def is_local_after(message):
        runner.run(OneRequest(runner, message))
        return runner._routes.route(endpoint, FETCH).startswith("ipc")

    key, port = KEYS.client("admin", NOW), 0
    with closing(Runner("tcp://127.0.0.1:1", None, random.Random(1), key=lambda: key)) as runner:
        for bulk in (Read("/missing", 1, 0, CHUNK_BYTES), Digests("/missing", 1)):
            with web_server(tmp_path, keys, "--port", str(port)) as (process, endpoint):
                port, runner.directory.servers[1] = Address.parse(endpoint).port, Mock(endpoint=endpoint)
                assert not any(is_local_after(FETCH) for _ in range(3))
                until(lambda bulk=bulk: is_local_after(bulk), "the Unix socket")
                with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
                    if not (child := os.fork()):
                        try:
                            runner.close()
                            os._exit(0)
                        finally:
                            os._exit(1)
                assert os.waitpid(child, 0)[1] == 0
                assert runner.run(OneRequest(runner, FETCH)) == Fetched([NOT_HELD])
                process.kill()
                process.wait(TIMEOUT_S)
                # An idle client does not notice the exit, and must not keep the disk from being unmounted.
                opened = [it.resolve() for it in Path("/proc/self/fd").iterdir()]
                assert not [it for it in opened if it.is_relative_to(tmp_path)]


@pytest.mark.parametrize(
    "alter",
    [
        pytest.param(lambda offer: replace(offer, network="other"), id="another host or namespace"),
        pytest.param(lambda offer: replace(offer, path=offer.path + b"0"), id="no such socket"),
        pytest.param(lambda offer: replace(offer, path=offer.path + b"0" * 200), id="invalid name"),
        pytest.param(lambda offer: replace(offer, path=offer.path + b"0/0"), id="no such directory"),
        pytest.param(lambda offer: Pong("a", 0, 0), id="no offer"),
    ],
)
def test_unusable_offer_leaves_the_gateway_on_tcp(keys, endpoint, alter):
    async def check():
        async with gateway(keys) as calls:
            on_offer = calls._on_offer
            calls._on_offer = lambda server, reply: on_offer(server, alter(offer))
            # The offer's reply precedes this one.
            assert await calls.ask(endpoint, FETCH, TIMEOUT_S) == Fetched([NOT_HELD])
            while calls._routes.links:
                await calls.ask(endpoint, FETCH, TIMEOUT_S)
            assert calls.route(endpoint, FETCH) == endpoint

    offer = offer_to(Keyring(keys).secure, endpoint)
    asyncio.run(check())


@pytest.mark.parametrize(
    ("key", "over_tcp", "is_admitted"),
    [
        pytest.param(KEYS.node(NOW), False, True, id="node"),
        pytest.param(KEYS.node(NOW), True, False, id="node over TCP"),
        pytest.param(OLD_KEYS.node(NOW), False, False, id="expired node"),
        pytest.param(ClusterKeys.new(NOW).node(NOW), False, False, id="another cluster"),
        pytest.param(KEYS.client("admin", NOW), False, True, id="admin"),
        pytest.param(KEYS.client("admin", NOW), True, False, id="admin over TCP"),
        pytest.param(KEYS.client("write", NOW), False, False, id="writer"),
        pytest.param(None, False, False, id="no key"),
    ],
)
def test_only_current_nodes_and_admins_may_skip_encryption(keys, endpoint, key, over_tcp, is_admitted):
    path = Path(os.fsdecode(offer_to(Keyring(keys).secure, endpoint).path))
    with (
        closing(PrivateDirectory(path.parent)) as directory,
        zmq.Context() as context,
        context.socket(zmq.DEALER) as socket,
        closing(Monitor(socket)) as monitor,
    ):
        if key:
            dial_unencrypted(socket, key.pair)
        socket.connect(endpoint if over_tcp else directory.endpoint(path.name))
        assert until(monitor.drain, "the end of the handshake")[0] is is_admitted


def test_server_does_not_offer_its_unix_socket_to_other_clients(endpoint):
    assert type(offer_to(KEYS.client("write", NOW).secure, endpoint)) is Pong


def test_server_behind_a_proxy_offers_no_socket(tmp_path, keys):
    with web_server(tmp_path, keys, "--bind", "127.0.0.1", "--advertise", "127.0.0.2") as (_, endpoint):
        assert type(offer_to(Keyring(keys).secure, endpoint.replace("127.0.0.2", "127.0.0.1"))) is Pong


def test_server_starts_even_if_it_cannot_create_the_socket(tmp_path, keys):
    (tmp_path / "socket").touch()
    with web_server(tmp_path, keys) as (_, endpoint):
        assert type(offer_to(Keyring(keys).secure, endpoint)) is Pong


def test_directory_that_other_users_can_open_is_refused(tmp_path):
    tmp_path.chmod(0o750)
    with pytest.raises(PermissionError, match="another user"):
        PrivateDirectory(tmp_path)


def test_server_that_is_short_of_descriptors_makes_no_offer(tmp_path, keys):
    """libzmq aborts the process if it cannot accept a connection on a Unix socket."""
    with web_server(tmp_path, keys) as (process, endpoint):
        _, hard_limit = resource.prlimit(process.pid, resource.RLIMIT_NOFILE)
        in_use = len(os.listdir(f"/proc/{process.pid}/fd"))
        for spare, reply in (10, Pong), (100, LocalSocketIs):
            resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (in_use + spare, hard_limit))
            assert type(offer_to(Keyring(keys).secure, endpoint)) is reply
