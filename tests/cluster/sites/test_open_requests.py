"""Open requests end with their permission, and with no other change. The gateway is real."""

import json
import socket
from base64 import b64encode
from contextlib import ExitStack
from http.client import HTTPConnection
from urllib.parse import urlsplit

import boto3
import pytest

import dws
from dws.protocol.limits import MIB
from dws.tenancy.records import Rule
from tests.cluster.actions import write_tree
from tests.cluster.sites.test_guards import LoginService, serving
from tests.cluster.sites.test_proxies import upstream
from tests.support.launcher.launch import launch
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow

APP = """
import asyncio

async def app(scope, receive, send):
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        while (await receive())["type"] == "websocket.receive":
            pass
    elif scope["type"] == "http":
        kind = [(b"content-type", b"text/event-stream")]
        await send({"type": "http.response.start", "status": 200, "headers": kind})
        while scope["path"].endswith("/events"):
            await send({"type": "http.response.body", "body": b"data: 1\\n\\n", "more_body": True})
            await asyncio.sleep(0.2)
        await send({"type": "http.response.body"})
"""
#: More than the buffers of two sockets hold.
LARGE = bytes(16 * MIB)
WEBSOCKET = {
    "Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": b64encode(bytes(16)).decode(),
}  # fmt: skip
KINDS = {"/api/": WEBSOCKET, "/app/socket": WEBSOCKET, "/app/events": {}, "/large.bin": {}}
#: The state of an open connection, from linux/tcp_states.h.
ESTABLISHED = 1


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("open")
    (directory / "live.py").write_text(APP)
    with launch(directory / "data") as running:
        running.admin.put({"/live/large.bin": LARGE})
        with running.spawn("serve", "app", "live:app", "--at", "/live/app", cwd=directory) as app:
            try:
                yield running
            finally:
                app.terminate()


@pytest.fixture
def start(cluster):
    """Yield a function that starts a request, and returns its socket and its unread response."""
    with ExitStack() as stack:

        def started(host, target, headers, url=cluster.gateway):
            connection = HTTPConnection(urlsplit(url).netloc, timeout=WITHIN_S)
            stack.callback(connection.close)
            connection.request("GET", target, headers={"Host": host} | headers)
            peer = stack.enter_context(connection.sock.dup())
            response = stack.enter_context(connection.getresponse())
            assert response.status in (101, 200), (target, response.read())
            return peer, response

        yield started


def has_ended(request):
    peer, _ = request
    return peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != ESTABLISHED


def user(name):
    return {"Authorization": f"Basic {b64encode(f'{name}:secret'.encode()).decode()}"}


def test_removed_user_loses_every_kind_of_open_request_and_others_keep_theirs(cluster, start):
    admin, host = cluster.admin, "users.test"
    admin.add_domain(host, to="/live", allow_public=True)
    with upstream() as first, upstream() as second, serving(LoginService) as service:
        admin.add_proxy(f"{host}/api", [first])
        for name in ("ann", "bob", "cy"):
            admin.set_password(host, name, "secret")
        until(
            lambda: ask(cluster.gateway + "/app/", "HEAD", Host=host, **user("ann")).status == 200,
            "the app runs",
        )
        ann, bob, cy = (
            [start(host, target, own | user(name)) for target, own in KINDS.items()]
            for name in ("ann", "bob", "cy")
        )
        harmless = Rule(allow=("127.0.0.1",), rate_limit="1/day", forward_auth=f"{service.url}/paths")
        admin.set_domain(host, rules=[harmless])
        admin.set_proxy(f"{host}/api", [second])
        admin.remove_password(host, "bob")
        until(lambda: all(map(has_ended, bob)), "bob's requests end")
        admin.set_password(host, "cy", "another")
        until(lambda: all(map(has_ended, cy)), "cy's requests end")
        assert ann[-1][1].read() == LARGE
        assert not any(map(has_ended, ann))
        assert len(service.questions) <= 3 * len(KINDS)
        admin.remove_domain(host, allow_public=True)
        until(lambda: all(map(has_ended, ann[:-1])), "the requests of the removed domain end")


def test_download_ends_when_it_is_refused_but_not_after_a_deploy(cluster, start, tmp_path):
    admin, host, name = cluster.admin, "files.test", cluster.bucket(public=True)
    site, shared = dws.Site(admin, f"/{name}"), cluster.bucket(public=True)
    refused = ["/blocked", "/office", "/fixed", "/forced", "/file-password"]
    files = {"index.html": b"home"} | {f"{it[1:]}.bin": LARGE for it in refused}
    site.deploy(write_tree(tmp_path / "old", files | {"removed.bin": LARGE}), domains=[host])
    admin.put({f"/{shared}/a.bin": LARGE, f"/{shared}/b.bin": LARGE})
    key = admin.create_access_key(name, read=[f"/{shared}/"])
    removed = start(host, "/removed.bin", {})
    ending = [start(host, f"{it}.bin", {}) for it in refused]
    ending.append(start("localhost", f"/{shared}/a.bin", {}))
    with_key = start("localhost", f"/{shared}/b.bin", {"Authorization": f"Bearer {key.token}"})

    files["_redirects"] = b"/forced.bin /index.html 404!"
    files["_headers"] = b"/file-password.bin\n  Basic-Auth: ann:secret"
    site.deploy(write_tree(tmp_path / "new", files), allow_losses=True, allow_public=True)
    rules = [
        Rule(path="/blocked.bin", block=True),
        Rule(path="/office.bin", allow=("192.0.2.1",)),
        Rule(path="/fixed.bin", respond=404),
    ]
    admin.set_domain(host, rules=rules, allow_public=True)
    admin.set_bucket(shared, public=False)
    until(lambda: all(map(has_ended, ending)), "the refused downloads end")
    assert not has_ended(with_key)
    admin.revoke_access_key(name)
    until(lambda: has_ended(with_key), "the download of the revoked key ends")
    assert removed[1].read() == LARGE


def test_downloads_over_s3_and_from_the_console_end_with_their_key_link_or_bucket(cluster, start):
    admin, name, public = cluster.admin, cluster.bucket(), cluster.bucket(public=True)
    admin.put({f"/{name}/a.bin": LARGE, f"/{public}/a.bin": LARGE})
    key = admin.create_access_key(name, read=[f"/{name}/"])
    s3 = boto3.client("s3", "us-east-1", None, False, None, cluster.s3, *key.token.split(":")[-2:])
    signed = s3.generate_presigned_url("get_object", {"Bucket": name, "Key": "a.bin"})
    body = json.dumps({"name": f"/{name}/a.bin", "valid_s": 3600})
    links = [
        json.loads(ask(f"{cluster.console}/api/links", "POST", body, token=key.token).body) for _ in range(2)
    ]

    def download(url, base):
        return start(urlsplit(base).netloc, urlsplit(url)._replace(scheme="", netloc="").geturl(), {}, base)

    of_key = download(signed, cluster.s3), download(links[0]["url"], cluster.console)
    ending = download(f"/{public}/a.bin", cluster.s3), download(links[1]["url"], cluster.console)
    admin.set_bucket(public, public=False)
    assert ask(f"{cluster.console}/api/links?id={links[1]['id']}", "DELETE", token=key.token).status == 200
    until(lambda: all(map(has_ended, ending)), "the unsigned download and the withdrawn link end")
    assert not any(map(has_ended, of_key))
    admin.revoke_access_key(name)
    until(lambda: all(map(has_ended, of_key)), "the downloads of the revoked key end")
