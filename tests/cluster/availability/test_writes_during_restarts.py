"""Writes while a gateway is replaced or stopped, and while the only web server or balancer is down."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from dws.errors import TooFewServers
from dws.protocol.limits import MIB
from tests.support.launcher.launch import Cluster, NodeCluster, launch
from tests.support.waiting import WITHIN_S
from tests.web.s3.boto import connect as boto_client
from tests.web.s3.sender import named_sender
from tests.web.s3.test_forms import END, part
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow

BODY = os.urandom(3 * MIB)


def connect(held: ExitStack, url: str) -> HTTPConnection:
    return held.enter_context(closing(HTTPConnection(urlsplit(url).netloc, timeout=WITHIN_S)))


def begin_upload(held: ExitStack, url: str, line: str, body: bytes, headers: dict) -> HTTPConnection:
    """Send a request without its last MiB, once the gateway has asked for the body."""
    upload = connect(held, url)
    upload.request(*line.split(), headers={"Content-Length": len(body), "Expect": "100-continue", **headers})
    assert upload.sock.recv(100).startswith(b"HTTP/1.1 100")
    upload.send(body[:-MIB])
    return upload


def uploads_of(cluster: Cluster) -> dict[str, tuple[str, str, bytes, dict]]:
    """Return the arguments of `begin_upload` for each kind of upload, by the name that it stores."""
    sender, token = named_sender(cluster, write=["/"]), {"Authorization": f"Bearer {cluster.admin_token}"}
    with closing(boto_client(sender)) as s3:
        fields = s3.generate_presigned_post("shop", "form")["fields"]
    form = b"".join(part(name, it.encode()) for name, it in fields.items()) + part("file", BODY, "a") + END
    return {
        "http": (cluster.gateway, "PUT /shop/http", BODY, token),
        "console": (cluster.console, "PUT /api/files/shop/console", BODY, token),
        "s3": (cluster.s3, sender.presign("PUT /shop/s3"), BODY, {}),
        "form": (cluster.s3, "POST /shop", form, {"Content-Type": "multipart/form-data; boundary=edge"}),
    }


def test_uploads_outlive_a_replaced_gateway_and_get_503_from_a_stopped_one(tmp_path: Path) -> None:
    with launch(tmp_path) as cluster, ExitStack() as held:
        cluster.admin.create_bucket("shop")
        requests = uploads_of(cluster)
        uploads = {name: begin_upload(held, *it) for name, it in requests.items()}
        idle = [connect(held, cluster.gateway), connect(held, cluster.s3)]
        for connection in idle:
            connection.request("GET", "/shop/absent")
            connection.getresponse().read()
        cluster.command("config", "set", "hostname=new.test")
        # The old gateway and its bulk worker close their idle connections when they begin to end.
        assert [connection.sock.recv(1) for connection in idle] == [b"", b""]
        for name, upload in uploads.items():
            upload.send(requests[name][2][-MIB:])
            assert upload.getresponse().status < 300, name
            assert cluster.admin.get(f"/shop/{name}") == BODY

        stalled = [begin_upload(held, *requests[name]) for name in ("http", "s3")]
        cluster.hosts[0].nodes()["gateway"].terminate()
        assert [upload.getresponse().status for upload in stalled] == [503, 503]


@pytest.mark.parametrize("node", ["web-1", "balancer"])
def test_writes_wait_until_a_node_is_back(tmp_path: Path, node: str) -> None:
    with (
        launch(tmp_path, layout=NodeCluster, webservers=1, copies=1) as cluster,
        ThreadPoolExecutor(4) as pool,
    ):
        cluster.admin.put({"/shop/first": b"first"})
        gateway, s3 = cluster.serve("gateway", "gateway"), cluster.serve("s3", "s3")
        console = cluster.serve("console", "console")
        cluster.kill(node)
        if node != "balancer":
            cluster.wait_state(node, "dead")
        # A cluster without keys verifies no signatures.
        signed = "?AWSAccessKeyId=any&Signature=any&Expires=4000000000"
        urls = f"{gateway}/shop/http", f"{s3}/shop/s3{signed}", f"{console}/api/files/shop/console"
        writes = [pool.submit(ask, url, "PUT", BODY) for url in urls]
        put = pool.submit(cluster.admin.put, {"/shop/sdk": BODY})
        if node == "balancer":
            assert ask(f"{s3}/shop/first{signed}").status == 503, "a read gives up sooner"
        else:
            with pytest.raises(TooFewServers):
                cluster.admin.put({"/shop/hasty": b"x"}, timeout_s=2)
        cluster.start(node)
        assert [it.result().status for it in writes] == [201, 200, 201] and put.result().copies == 1
        assert {cluster.admin.get(f"/shop/{it}") for it in ("http", "s3", "console", "sdk")} == {BODY}
