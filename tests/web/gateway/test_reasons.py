"""The key, bucket, site and reason of requests to a real host, as its JSON access log has them."""

import base64
import json
import re
import socket
import threading
import time
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest
from botocore.credentials import Credentials
from websockets.sync.client import connect

from dws.client.tunnel import PATH as TUNNEL
from dws.client.tunnel import SUBPROTOCOL
from tests.support.launcher.cluster import new_name
from tests.support.launcher.launch import launch
from tests.support.ports import free_port
from tests.support.waiting import WITHIN_S, until
from tests.web.console.api_client import fetch
from tests.web.s3.sender import Sender, deletions_xml

pytestmark = pytest.mark.slow

HIDDEN = "hidden0123456789"
CORS = (
    b"<CORSConfiguration><CORSRule><AllowedOrigin>https://a.test</AllowedOrigin>"
    b"<AllowedMethod>GET</AllowedMethod></CORSRule></CORSConfiguration>"
)


class Host:
    """Sends requests with a User-Agent that identifies their lines in the log."""

    def __init__(self, cluster, log, upstream_port):
        self.cluster, self.log, self.agent = cluster, log, ""
        admin = cluster.admin
        admin.create_bucket("data")
        admin.create_bucket("small", quota_bytes=1024)
        admin.put({"/data/a": b"a", "/shop/index.html": b"shop", "/shop/_headers": b""})
        admin.put({"/shop/staff/a.html": b"a", "/blog/404.html": b"?"})
        admin.add_domain("shop.test", to="/shop")
        admin.add_domain("blog.test", to="/blog")
        admin.add_domain("*.preview.test", previews=True)
        admin.set_password("/shop/staff/", "ann", "right-password")
        admin.add_proxy("shop.test/dead", [f"127.0.0.1:{free_port()}"])
        admin.add_proxy("shop.test/live", [f"127.0.0.1:{upstream_port}"])
        self.keys = {
            "app": admin.create_access_key("app", write=["/data/", "/small/"]),
            "other": admin.create_access_key("other", write=[f"/{HIDDEN}/"]),
            "old": admin.create_access_key("old", write=["/data/"], deploy=["/docs/"]),
            "ci": admin.create_access_key("ci", deploy=["/docs/"]),
        }
        admin.revoke_access_key("old")
        assert self.sender("app")("PUT /data?cors", CORS).status == 200

    def sender(self, name, secret=""):
        key_id, right = (self.keys[name].key.id, self.keys[name].secret) if name in self.keys else (name, "x")
        return Sender(urlsplit(self.cluster.s3).netloc, Credentials(key_id, secret or right))

    def s3(self, name, line, body=b"", secret="", ahead_s=0, is_presigned=False, **headers):
        sender, headers = self.sender(name, secret), {"User-Agent": self.agent, **headers}
        clock = datetime.fromtimestamp(time.time() + ahead_s, UTC).replace(tzinfo=None)
        with patch("botocore.auth.get_current_datetime", return_value=clock):
            if not name or is_presigned:
                sender.unsigned(sender.presign(line) if name else line, body, headers)
            else:
                sender(line, body, headers)

    def token(self, name, secret=""):
        key_id, right = (self.keys[name].key.id, self.keys[name].secret) if name in self.keys else (name, "x")
        return f"Bearer dwskey:{key_id}:{secret or right}"

    def http(self, line, authorization="", body=None, url="", **headers):
        method, path = line.split()
        headers |= {"User-Agent": self.agent} | ({"Authorization": authorization} if authorization else {})
        fetch((url or self.cluster.gateway).rstrip("/") + path, method, body, headers)

    def console(self, line, authorization=""):
        self.http(line, authorization, url=self.cluster.console)

    def raw(self, more):
        parts, head = urlsplit(self.cluster.gateway), f"GET / HTTP/1.1\r\nUser-Agent: {self.agent}\r\n{more}"
        with socket.create_connection((parts.hostname, parts.port), WITHIN_S) as connection:
            connection.sendall(head.encode())
            connection.recv(1)

    def line_of(self, send):
        self.agent = new_name()
        send(self)
        mark = f'"user_agent":"{self.agent}"}}'
        return until(lambda: next((it for it in self.log.read_text().split("\n") if mark in it), ""), mark)


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    log = (directory := tmp_path_factory.mktemp("reasons")) / "access.log"
    with (
        # This handler answers every request with 501.
        ThreadingHTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as upstream,
        launch(directory / "data", "--access-log", log, "--access-log-format", "json") as cluster,
    ):
        threading.Thread(target=upstream.serve_forever, daemon=True).start()
        yield Host(cluster, log, upstream.server_port)
        upstream.shutdown()


def basic(credentials):
    return f"Basic {base64.b64encode(credentials.encode()).decode()}"


PREFLIGHT = {"Origin": "https://b.test", "Access-Control-Request-Method": "PUT"}
#: For each cause: the request, and its status, its key, its site or bucket, and a pattern for its reason.
CAUSES = {
    "S3 success": (lambda it: it.s3("app", "GET /data/a"), 200, "app", "data", "^$"),
    "S3 wrong secret": (
        lambda it: it.s3("app", "GET /data/a", secret=HIDDEN), 403, "app", "data", "secret key is wrong",
    ),
    "S3 unknown key": (lambda it: it.s3(HIDDEN, "GET /data/a"), 403, "", "data", "key is not known"),
    "S3 revoked key": (lambda it: it.s3("old", "GET /data/a"), 403, "old", "data", "key was revoked"),
    "S3 no signature": (lambda it: it.s3("", "GET /data/a"), 403, "", "data", "not signed"),
    "S3 slow clock": (
        lambda it: it.s3("app", "GET /data/a", ahead_s=-3600), 403, "app", "data", r"3,6\d\d s behind",
    ),
    "S3 fast clock": (
        lambda it: it.s3("app", "GET /data/a", ahead_s=3700, is_presigned=True), 403, "app", "data",
        r"3,[67]\d\d s ahead",
    ),
    "S3 expired URL": (
        lambda it: it.s3("app", "GET /data/a", ahead_s=-7200, is_presigned=True), 403, "app", "data",
        r"presigned URL expired 3,6\d\d s ago",
    ),
    "S3 missing grant": (
        lambda it: it.s3("other", "PUT /data/b"), 403, "other", "data", "may not write /data/b$",
    ),
    "S3 quota": (lambda it: it.s3("app", "PUT /small/b", bytes(2048)), 403, "app", "small", "quota"),
    "S3 preflight": (
        lambda it: it.s3("", "OPTIONS /data/a", **PREFLIGHT), 403, "", "data",
        "CORS.* PUT from https://b.test",
    ),
    "S3 other origin": (
        lambda it: it.s3("app", "GET /data/a", Origin="https://b.test"), 200, "app", "data",
        "CORS.* GET from https://b.test",
    ),
    "S3 allowed origin": (
        lambda it: it.s3("app", "GET /data/a", Origin="https://a.test"), 200, "app", "data", "^$",
    ),
    "upload": (lambda it: it.http("PUT /data/new", it.token("app"), b"a"), 201, "app", "data", "^$"),
    "upload without token": (lambda it: it.http("PUT /data/b", "", b"a"), 401, "", "data", "has none"),
    "upload with wrong secret": (
        lambda it: it.http("PUT /data/b", it.token("app", HIDDEN), b"a"), 401, "app", "data",
        "secret is wrong",
    ),
    "upload with unknown key": (
        lambda it: it.http("PUT /data/b", it.token(HIDDEN), b"a"), 401, "", "data", "no access key has",
    ),
    "upload without grant": (
        lambda it: it.http("PUT /data/b", it.token("other"), b"a"), 403, "other", "data",
        "may not write /data/b$",
    ),
    "upload over quota": (
        lambda it: it.http("PUT /small/b", it.token("app"), bytes(2048)), 507, "app", "small", "quota",
    ),
    "private file": (lambda it: it.http("GET /data/a"), 401, "", "data", "is private"),
    "deploy with revoked key": (
        lambda it: it.http("POST /_dws/deploy/docs/", it.token("old"), b""), 401, "old", "/docs/", "revoked",
    ),
    "invalid deploy": (
        lambda it: it.http("POST /_dws/deploy/docs/", it.token("ci"), b"?"), 400, "ci", "/docs/",
        "not a valid `dws deploy` step",
    ),
    "deploy to unknown site": (lambda it: it.http("POST /_dws/deploy/none/"), 401, "", "", "has none"),
    "tunnel": (lambda it: it.http(f"GET {TUNNEL}", it.token("app")), 403, "app", "", "only an admin"),
    "page": (lambda it: it.http("GET /", Host="shop.test"), 200, "", "/shop/", "^$"),
    "missing page": (lambda it: it.http("GET /a", Host="shop.test"), 404, "", "/shop/", "no file matches"),
    "mistyped domain": (lambda it: it.http("GET /a", Host="shpo.test"), 404, "", "", "^shpo.test is not a"),
    "S3 at the sites' address": (
        lambda it: it.http("PUT /data/b", "AWS4-HMAC-SHA256 Credential=x"), 401, "", "data", "signed for S3",
    ),
    "own error page": (lambda it: it.http("GET /a", Host="blog.test"), 404, "", "/blog/", "no file matches"),
    "rules file": (lambda it: it.http("GET /_headers", Host="shop.test"), 404, "", "/shop/", "never served"),
    "write to a domain": (lambda it: it.http("PUT /a", Host="shop.test"), 405, "", "/shop/", "read-only"),
    "unknown preview": (
        lambda it: it.http("GET /", Host="0123456789abcdef-none.preview.test"), 404, "", "", "does not exist",
    ),
    "no password": (lambda it: it.http("GET /staff/a.html", Host="shop.test"), 401, "", "/shop/", "has none"),
    "wrong password": (
        lambda it: it.http("GET /staff/a.html", basic(f"{HIDDEN}:{HIDDEN}"), Host="shop.test"), 401, "",
        "/shop/", "password is wrong",
    ),
    "dead upstream": (
        lambda it: it.http("GET /dead/", Host="shop.test"), 503, "", "/shop/", "no upstream is available",
    ),
    "upstream's error": (
        lambda it: it.http("GET /live/", Host="shop.test"), 501, "", "/shop/", "the upstream itself",
    ),
    "console": (lambda it: it.console("GET /api/session", it.token("app")), 200, "app", "", "^$"),
    "console with wrong secret": (
        lambda it: it.console("GET /api/session", it.token("app", HIDDEN)), 401, "app", "", "secret is wrong",
    ),
    "console without grant": (
        lambda it: it.console("DELETE /api/files/data/a", it.token("other")), 403, "other", "data",
        "may not write /data/a$",
    ),
    "malformed request": (lambda it: it.raw("A: b\r\nno colon\r\n"), 400, "", "", "malformed"),
}  # fmt: skip


@pytest.mark.parametrize("cause", CAUSES)
def test_log_names_the_cause_and_nothing_secret(host, cause):
    send, status, key, owner, reason = CAUSES[cause]
    entry = json.loads(line := host.line_of(send))
    assert (entry["status"], entry["key"], entry["site"] or entry["bucket"]) == (status, key, owner)
    assert re.search(reason, entry["reason"]), entry["reason"]
    assert HIDDEN not in line and not any(it.secret in line for it in host.keys.values())


def wait_for_entry(host, key, reason):
    def is_shown():
        return reason in host.cluster.command("logs", "--key", key, "--json").stdout

    until(is_shown, f"dws logs shows {reason!r}")


def test_failed_deletions_within_a_successful_response_are_shown(host):
    made = host.cluster.admin.create_access_key("tidy", objects=["/data/tmp/"])
    host.keys["tidy"] = made
    assert host.sender("tidy")("POST /data?delete", deletions_xml("tmp/a", "a")).status == 200
    wait_for_entry(host, "tidy", "1 of 2 deletions failed: the access key may not")


def test_tunnel_that_ends_with_its_key_is_shown(host):
    made, parts = host.cluster.admin.create_access_key("laptop", admin=True), urlsplit(host.cluster.gateway)
    headers = {"Authorization": f"Bearer {made.token}"}
    url = f"ws://{parts.netloc}{TUNNEL}"
    with connect(url, additional_headers=headers, subprotocols=[SUBPROTOCOL], proxy=None):
        host.cluster.admin.revoke_access_key("laptop")
        wait_for_entry(host, "laptop", "the tunnel was closed: the access key was revoked")
