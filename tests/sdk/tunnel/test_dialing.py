"""How the tunnel and deploys reach a gateway, against scripted servers on loopback."""

import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack, closing

import msgspec
import pytest
from websockets.utils import accept_key

import dws
from dws.deploy.http_client import GatewayLink
from dws.deploy.store import StepResult
from dws.errors import ConfigError, DwsError, GatewayUnreachable, NotAllowed, Unreachable
from dws.sdk.tunnel import trust
from dws.sdk.tunnel.forward_proxy import parse_proxy, proxy_url
from dws.sdk.tunnel.handshake import Opener
from tests.sdk.tunnel.networks import PASSWORD, ConnectProxy, Server
from tests.web.certificates.issuing import Issued

NAME, TOKEN = "dws.test", "the-secret"
ADDRESSES = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
TEXT = "content-type: text/plain"


def response(status, field="content-type: text/html", body=""):
    return lambda stream, _: stream.sendall(f"HTTP/1.0 {status} X\r\n{field}\r\n\r\n{body}".encode())


def hang(stream, _headers):
    stream.recv(1)


def gateway(stream, headers):
    if key := headers["sec-websocket-key"]:
        fields = f"sec-websocket-accept: {accept_key(key)}\r\nsec-websocket-protocol: dws.1\r\n"
        head = f"HTTP/1.1 101 X\r\n{fields}dws-public-key: k\r\ndws-author: ann\r\n\r\n"
        stream.sendall(head.encode() + b"\x89\x00")
        hang(stream, headers)
    else:
        stream.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + msgspec.msgpack.encode(StepResult()))


NOT_FOUND = response(404, body="<p>There is no file <code>/_dws/tunnel</code> on this cluster.</p>")


@pytest.fixture(autouse=True)
def names(monkeypatch):
    """Give NAME three addresses, and keep every lookup away from the real resolver."""
    monkeypatch.setenv("DWS_ALLOW_HTTP", "1")

    def look_up(host, port, *_, **__):
        if host not in (NAME, *ADDRESSES):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        found = ADDRESSES if host == NAME else [host]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, port)) for each in found]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setenv("https_proxy", "")
    monkeypatch.setenv("no_proxy", "")


@pytest.fixture
def secure(tmp_path, monkeypatch):
    """Yield a gateway whose private authority is in SSL_CERT_FILE."""
    key, certificate = tmp_path / "key", tmp_path / "root.pem"
    issued = Issued(NAME)
    certificate.write_text(issued.pem)
    key.write_text(issued.key_pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    monkeypatch.setenv("SSL_CERT_DIR", "")
    with Server(gateway, tls=context) as server:
        server.url = f"https://{NAME}:{server.port}"
        yield server


def address_of(opener):
    with closing(opener.open()) as opened:
        return opened.socket.getpeername()[0]


def failure_of(url):
    with pytest.raises(DwsError) as caught:
        Opener(url, TOKEN).open()
    text = str(caught.value)
    assert text.isprintable() and len(text) < 500 and TOKEN not in text and PASSWORD not in text
    return caught.type, text


def send_deploy_step(url):
    assert GatewayLink(url, "/site", TOKEN, 10.0).take(None) == StepResult()


@pytest.mark.parametrize(
    ("answer", "kind", "part"),
    [
        (response(401, TEXT, f"\x1b[2J{TOKEN}\n" * 900), NotAllowed, "dws access-key create"),
        (response(403), NotAllowed, "must forward /_dws/tunnel"),
        (NOT_FOUND, DwsError, "opened no tunnel"),
        (response(200), DwsError, "a site's domain"),
        (response(101), DwsError, "opened no tunnel"),
        (response(308, "location: https://dws.test/_dws/tunnel"), DwsError, "to https://dws.test,"),
        (response(302, f"location: /?{TOKEN}"), DwsError, "redirects"),
        (response(426), DwsError, "Upgrade and Connection"),
        (response(503, body="<html>"), GatewayUnreachable, "503: the gateway or the cluster's balancer"),
        (lambda stream, _: stream.sendall(f"SSH-2.0 {TOKEN}\n".encode()), Unreachable, "not valid HTTP"),
        (lambda stream, _: None, GatewayUnreachable, "closed connection"),
    ],
)
def test_failed_handshake_names_its_cause(answer, kind, part):
    with Server(answer) as server:
        raised, text = failure_of(f"http://{NAME}:{server.port}")
    assert raised is kind and part in text
    assert len(server.requests) == 1


def test_unknown_host_fails_a_call_at_once():
    began = time.monotonic()
    client = dws.connect("http://typo.test", token=TOKEN, timeout_s=20)
    with client, pytest.raises(Unreachable, match="unknown host"):
        client.status()
    assert time.monotonic() - began < 10


def test_token_in_a_url_is_refused_and_not_repeated():
    with pytest.raises(ConfigError) as caught:
        dws.connect(f"https://ann:{TOKEN}@{NAME}")
    assert TOKEN not in str(caught.value)


def test_only_a_denial_is_permanent_after_a_success():
    with Server(gateway) as server:
        opener = Opener(f"http://{NAME}:{server.port}", TOKEN)
        address_of(opener)
        for server.answer, kind in (NOT_FOUND, GatewayUnreachable), (response(401), NotAllowed):
            with pytest.raises(kind):
                opener.open()


def test_frame_that_arrives_with_the_handshake_is_kept(secure):
    with closing(Opener(secure.url, TOKEN).open()) as opened:
        assert opened.identity == (b"k", "ann") and len(opened.protocol.events_received()) == 1


@pytest.mark.parametrize("fault", ["refuses", "drops", hang, response(502), response(503), NOT_FOUND])
def test_faulty_address_is_skipped(fault):
    with ExitStack() as stack:
        good = stack.enter_context(Server(gateway, (ADDRESSES[2], 0)))
        first, url = (ADDRESSES[0], good.port), f"http://{NAME}:{good.port}"
        if fault == "drops":  # Linux ignores SYN packets while the backlog is full
            stack.enter_context(socket.create_server(first, backlog=0))
            stack.enter_context(socket.create_connection(first))
        elif fault != "refuses":
            stack.enter_context(Server(fault, first))
        opener, began = Opener(url, TOKEN), time.monotonic()
        assert [address_of(opener), address_of(opener)] == [ADDRESSES[2]] * 2
        if fault is not NOT_FOUND:
            send_deploy_step(url)
        assert time.monotonic() - began < 6


def test_reconnects_take_turns_among_all_addresses(monkeypatch):
    monkeypatch.setattr("dws.sdk.tunnel.dialing._HEAD_START_S", 10.0)
    with ExitStack() as stack:
        port = 0
        for address in ADDRESSES:
            port = stack.enter_context(Server(gateway, (address, port))).port
        opener = Opener(f"http://{NAME}:{port}", TOKEN)
        assert [address_of(opener) for _ in range(6)] == ADDRESSES * 2


def test_busy_gateway_is_retried_although_another_address_has_no_tunnel():
    with Server(NOT_FOUND) as old, Server(response(503), (ADDRESSES[1], old.port)):
        assert failure_of(f"http://{NAME}:{old.port}")[0] is GatewayUnreachable


@pytest.mark.parametrize(
    ("variable", "value", "part"),
    [
        ("SSL_CERT_FILE", "", "set SSL_CERT_FILE"),
        ("SSL_CERT_FILE", "absent.pem", "'absent.pem', which cannot be read"),
        ("SSL_CERT_FILE", __file__, "no certificate in PEM format"),
        ("SSL_CERT_DIR", "absent", "'absent', which is missing"),
    ],
)
def test_untrusted_server_gets_no_request(secure, monkeypatch, variable, value, part):
    monkeypatch.setenv("SSL_CERT_FILE", "")
    monkeypatch.setenv(variable, value)
    kind, text = failure_of(secure.url)
    assert kind is ConfigError and part in text and secure.requests == []


def test_certificate_for_another_name_is_refused(secure):
    assert "--public-url" in failure_of(f"https://127.0.0.1:{secure.port}")[1]


def test_authority_is_found_in_a_folder(secure, tmp_path, monkeypatch):
    subprocess.run(["openssl", "rehash", tmp_path], check=True)
    monkeypatch.setenv("SSL_CERT_FILE", "")
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    assert address_of(Opener(secure.url, TOKEN))


@pytest.mark.slow
def test_roots_are_loaded_once_and_again_after_gevent_patches():
    program = (
        "import gevent.monkey, ssl; from dws.sdk.tunnel.trust import tls_context\n"
        "assert tls_context() is tls_context(); gevent.monkey.patch_all()\n"
        "assert type(tls_context()) is ssl.SSLContext"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_python_without_roots_uses_those_of_macos(secure, tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", "")
    monkeypatch.setattr("dws.runtime.tls_client._MACOS_ROOTS", tmp_path / "root.pem")
    monkeypatch.setattr(trust, "_load", trust._load.__wrapped__)
    assert address_of(Opener(secure.url, TOKEN))


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_direct"),
    [
        ("a.dws.test", "", False), ("a.dws.test", "x, DWS.test", True), ("dws.test", ".dws.test", True),
        ("a.dws.test", "*.dws.test", True), ("adws.test", "dws.test", False), ("dws.test", "x,*", True),
        ("dws.test", "dws.test:443", True), ("dws.test", "dws.test:80", False), ("fd00::1", "fd00::/8", True),
        ("10.1.2.3", "10.0.0.0/8", True), ("11.1.2.3", "10.0.0.0/8", False), ("localhost", "", True),
        ("::1", "", True),
    ],
)  # fmt: skip
def test_no_proxy_exempts_a_host(host, no_proxy, is_direct):
    assert proxy_url(host, 443, {"HTTPS_PROXY": "p:1", "NO_PROXY": no_proxy}) == ("" if is_direct else "p:1")


@pytest.mark.parametrize(
    "url", ["socks5://a:hush@p", "https://a:hush@p", "a:hush/x@p", "a:1#hush@p", "a:hush"]
)
def test_unusable_proxy_is_refused_without_its_password(url):
    with pytest.raises(ConfigError, match="HTTPS_PROXY") as caught:
        parse_proxy(url, NAME)
    assert "hush" not in str(caught.value)


def test_tunnel_and_deploy_use_the_proxy(secure, monkeypatch):
    with ConnectProxy(secure.port, monkeypatch) as proxy:
        address_of(Opener(secure.url, TOKEN))
        send_deploy_step(secure.url)
    assert proxy.requests == [f"CONNECT {NAME}:{secure.port} HTTP/1.1"] * 2


@pytest.mark.parametrize(("old", "new"), [("ann", "bob"), ("http", "socks5"), ("127.0.0.1", "typo.test")])
def test_failing_proxy_is_bypassed_by_neither_a_tunnel_nor_a_deploy(secure, monkeypatch, old, new):
    with ConnectProxy(secure.port, monkeypatch) as proxy:
        monkeypatch.setenv("https_proxy", proxy.url.replace(old, new))
        kind, text = failure_of(secure.url)
        assert kind is not GatewayUnreachable and "HTTPS_PROXY" in text
        with pytest.raises(DwsError, match="HTTPS_PROXY"):
            send_deploy_step(secure.url)
