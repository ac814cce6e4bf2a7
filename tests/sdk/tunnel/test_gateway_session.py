"""What a real gateway does with an open tunnel."""

import asyncio
import random
import socket

import pytest
from websockets.frames import CloseCode

import dws
from dws.client.tunnel import PIECE_MAX_BYTES, REQUEST_MAX_BYTES, Envelope
from dws.errors import NotAllowed, WrongCluster
from dws.protocol.limits import MIB
from dws.protocol.messages import Ping, Pong, Read, ReadData, Sums
from tests.sdk.tunnel.raw import raw_tunnel
from tests.support.launcher.cluster import new_name
from tests.support.launcher.resources import adjustable_line, peak_bytes
from tests.support.waiting import WITHIN_S

pytestmark = pytest.mark.slow


def test_blocking_and_asyncio_clients_store_and_read_pages(shared_cluster):
    bucket, rng = shared_cluster.bucket(), random.Random(1)
    pages = {f"/{bucket}/{size}": rng.randbytes(size) for size in (0, 1, 70_000, MIB, 20 * MIB + 1)}
    with shared_cluster.tunnel_client() as client:
        client.put(pages)
    shared_cluster.check_all_stored(pages)

    async def read():
        url, token = shared_cluster.gateway, shared_cluster.admin_token
        async with dws.connect_async(url, token=token, timeout_s=WITHIN_S) as client:
            return await asyncio.gather(*map(client.get, pages))

    assert asyncio.run(read()) == list(pages.values())


def test_unknown_destination_is_refused_and_never_contacted(shared_cluster):
    with socket.create_server(("127.0.0.1", 0)) as listener, raw_tunnel(shared_cluster) as tunnel:
        for endpoint in (f"tcp://127.0.0.1:{listener.getsockname()[1]}", "inproc://other", ""):
            assert "not a registered balancer or web server" in tunnel.ask(Ping(), endpoint).text
        assert type(tunnel.ask(Ping())) is Pong
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.accept()


def test_request_that_only_nodes_may_send_is_refused(shared_cluster):
    server = shared_cluster.status().servers[0].endpoint
    with raw_tunnel(shared_cluster) as tunnel:
        assert type(tunnel.ask(Ping(), server)) is Pong
        assert tunnel.ask(Sums(0), server).code == NotAllowed.code


def test_request_for_another_cluster_is_refused(shared_cluster):
    with raw_tunnel(shared_cluster) as tunnel:
        tunnel.requester.realm = b"another cluster!"
        assert tunnel.ask(Ping()).code == WrongCluster.code


@pytest.mark.parametrize(
    ("message", "code"),
    [
        pytest.param(bytes(PIECE_MAX_BYTES + 1), CloseCode.MESSAGE_TOO_BIG, id="oversized message"),
        pytest.param(
            next(Envelope("", b"", bytes(REQUEST_MAX_BYTES)).pieces()),
            CloseCode.MESSAGE_TOO_BIG,
            id="oversized envelope",
        ),
        pytest.param("text", CloseCode.UNSUPPORTED_DATA, id="text"),
        pytest.param(next(Envelope("", b"no header").pieces()), CloseCode.UNSUPPORTED_DATA, id="no request"),
    ],
)
def test_invalid_input_closes_the_tunnel(shared_cluster, message, code):
    with raw_tunnel(shared_cluster) as tunnel:
        tunnel.socket.send(message)
        assert tunnel.wait_closed().code == code


def test_revocation_closes_an_idle_tunnel_and_refuses_the_next_call(shared_cluster):
    token = shared_cluster.admin.create_access_key(name := new_name(), admin=True).token
    with raw_tunnel(shared_cluster, token) as idle, shared_cluster.tunnel_client(token=token) as client:
        client.ping()
        shared_cluster.admin.revoke_access_key(name)
        for _ in range(2):
            with pytest.raises(NotAllowed, match="revoked"):
                client.ping()
        assert idle.wait_closed().code == CloseCode.POLICY_VIOLATION


def test_expiry_closes_an_idle_tunnel(shared_cluster):
    with raw_tunnel(shared_cluster):  # the gateway's bulk worker starts before the key's time does
        token = shared_cluster.admin.create_access_key(new_name(), admin=True, valid_s=5).token
    with raw_tunnel(shared_cluster, token) as tunnel:
        close = tunnel.wait_closed()
    assert close.code == CloseCode.POLICY_VIOLATION
    assert "expired" in close.reason


def test_client_that_requests_more_than_it_reads_takes_bounded_memory(shared_cluster):
    name, count = f"/{shared_cluster.bucket()}/large", 300
    version = shared_cluster.admin.put({name: bytes(2 * MIB)}).version
    server = shared_cluster.status().servers[0].endpoint
    with raw_tunnel(shared_cluster) as tunnel, shared_cluster.tunnel_client() as other:
        gateway = shared_cluster.hosts[0].nodes()["gateway"]
        before = {it.pid: peak_bytes(it.pid) for it in (gateway, *gateway.children(recursive=True))}
        for _ in range(count):
            tunnel.send(Read(name, version, 0, MIB), server)
        assert other.get(name) == bytes(2 * MIB)
        assert {type(tunnel.receive()) for _ in range(count)} == {ReadData}
        assert sum(peak_bytes(pid) - size for pid, size in before.items()) < 60 * MIB


def test_upload_and_download_continue_on_a_new_connection(shared_cluster):
    name, body = f"/{shared_cluster.bucket()}/large", random.Random(2).randbytes(48 * MIB)
    with (
        adjustable_line(shared_cluster.gateway, 100 * MIB) as (url, line),
        dws.connect(url, token=shared_cluster.admin_token, timeout_s=WITHIN_S) as client,
    ):
        with client.open(name, "wb") as file:
            file.write(body[: 24 * MIB])
            line.reset()
            file.write(body[24 * MIB :])
        with client.open(name) as file:
            start = file.read(3 * MIB)
            line.reset()
            assert start + file.read() == body
