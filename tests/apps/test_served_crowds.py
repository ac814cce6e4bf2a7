"""More event streams and slow visitors than an app or a proxy has slots, in a real cluster."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from hashlib import sha256

import pytest

from tests.apps.served import ServedApp
from tests.apps.tried import EVENT, PART
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import ask
from tests.web.sites.clusters import proxy_gateway
from tests.web.sites.protocols import HTTP2, connect, flags_for

pytestmark = pytest.mark.slow

#: A worker with two threads accepts eight requests, and each of the two gateways sends it four.
VISITORS_PER_GATEWAY = 5
#: A download must not fit into the buffers of its sockets.
PARTS = 40


def receipt(body):
    return f"{len(body)} {sha256(body).hexdigest()}".encode()


@pytest.fixture(scope="module")
def gateways(cluster, tmp_path_factory):
    with proxy_gateway(cluster, *flags_for(HTTP2, tmp_path_factory.mktemp("tls"))) as secure:
        yield [cluster.gateway, secure]


@pytest.fixture
def app(cluster, gateways, tmp_path):
    flags = ["--threads", "2", "--name", "crowd"]
    with ServedApp(cluster, tmp_path / "log", "tried:app", "/crowd", *flags) as served:
        until(lambda: is_answering(gateways), "the gateways to find the app")
        yield served


def is_answering(gateways):
    return all(ask(f"{it}/crowd/large/3")[::2] == (200, PART * 3) for it in gateways)


def open_response(stack, gateway, path):
    connection = stack.enter_context(closing(connect(gateway)))
    if gateway.startswith("http:"):
        # With the large segments of the loopback interface, the kernel would buffer megabytes.
        connection.sock = socket.socket()
        connection.sock.settimeout(WITHIN_S)
        connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        connection.sock.connect((connection.host, connection.port))
    connection.request("GET", path)
    response = stack.enter_context(connection.getresponse())
    assert response.status == 200
    return response


def upload_with_a_pause(gateway, resumed):
    def parts():
        yield PART * 2
        resumed.wait(5 * WITHIN_S)
        yield PART * 18

    return ask(f"{gateway}/crowd/takes", "PUT", parts(), content_length=str(20 * len(PART))).body


def test_streams_and_slow_visitors_leave_room_and_a_stop_ends_the_streams(app, gateways):
    visitors, resumed = gateways * VISITORS_PER_GATEWAY, threading.Event()
    with ThreadPoolExecutor(len(visitors)) as pool, ExitStack() as stack:
        stack.callback(resumed.set)
        streams = [open_response(stack, it, "/crowd/events") for it in visitors]
        assert {it.read(len(EVENT)) for it in streams} == {EVENT}
        uploads = [pool.submit(upload_with_a_pause, it, resumed) for it in visitors]
        until(lambda: any(it.busy == 2 * len(visitors) for it in app.processes), "the uploads to begin")
        downloads = [open_response(stack, it, f"/crowd/large/{PARTS}") for it in visitors]

        assert is_answering(gateways)

        resumed.set()
        assert {it.result() for it in uploads} == {receipt(PART * 20)}
        assert {receipt(it.read()) for it in downloads} == {receipt(PART * PARTS)}

        app.close()
        assert {it.read() for it in streams} == {b""}
        assert "unfinished" not in app.output and "Traceback" not in app.output
