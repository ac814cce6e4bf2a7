"""What an upstream receives."""

from urllib.parse import unquote

import pytest

from dws.protocol.urls import normalize_path
from dws.tenancy.upstreams import parse_upstream
from dws.web.proxy.request_head import Request, request_head, upstream_target
from dws.web.server.headers import HttpError


def request(target="/", root="", headers=(), method="GET", **fields):
    path = normalize_path(unquote(target.partition("?")[0])).removeprefix(root)
    fields = {"target": target} | fields
    return Request(method, "https", "shop.test", "[::1]:5", root, path, list(headers), **fields)


def lines(request, upstream="3000", changes=None, strip_prefix=False):
    head = request_head(request, parse_upstream(upstream, strip_prefix), changes or {})
    return head.decode().removesuffix("\r\n\r\n").split("\r\n")


@pytest.mark.parametrize("target", ["//a/./b/../%2e%E9;c\\|?", "/a?b=%2f+[]&&", "/" + "t" * 2000])
def test_proxy_of_a_whole_domain_passes_the_target_unchanged(target):
    assert upstream_target(request(target), strip_prefix=False) == target


@pytest.mark.parametrize(
    ("target", "whole", "stripped"),
    [
        ("/api?", "/api?", "/?"),
        ("/api/a%2Fb//%7e;c|/..%2Fd?e", "/api/a%2Fb//%7e;c|/..%2Fd?e", "/a%2Fb//%7e;c|/..%2Fd?e"),
        ("/%61pi/x", "/api/x", "/x"),
        ("/api%2Fx", "/api/x", "/x"),
        ("/api//other.test/x", "/api//other.test/x", "/other.test/x"),
        ("/api/\\other.test", "/api/\\other.test", "/other.test"),
    ],
)
def test_target_keeps_its_encoding_and_stays_below_the_prefix(target, whole, stripped):
    assert upstream_target(request(target, "/api"), strip_prefix=False) == whole
    assert upstream_target(request(target, "/api"), strip_prefix=True) == stripped


def test_visitor_cannot_forge_the_forwarding_headers():
    forged = ["forwarded", "x-forwarded-for", "x_forwarded_for", "x-forwarded-prefix", "x-real-ip", "expect"]
    forged += ["x.real.ip", "x-forwarded.for", "x~forwarded+host"]
    headers = [*((name, "forged") for name in forged), ("a", "1"), ("a", "\xc3\xa9"), ("forwarded", "own")]
    assert lines(request("/api/x", "/api", headers), strip_prefix=True) == [
        "GET /x HTTP/1.1", "Host: shop.test", "Forwarded: own", "X-Forwarded-For: ::1", "X-Real-IP: ::1",
        "X-Forwarded-Host: shop.test", "X-Forwarded-Proto: https", "X-Forwarded-Prefix: /api", "A: 1", "A: é",
    ]  # fmt: skip


def test_https_upstream_gets_its_own_host_name():
    assert "Host: api.test" in lines(request(), "https://api.test")


def test_rules_set_and_remove_headers_in_every_spelling():
    headers = [("x-user", "forged"), ("x_user", "forged"), ("x.user", "forged"), ("cookie", "a")]
    sent = lines(request(headers=headers), changes={"x-user": "Zoe", "cookie": None, "host": "inner"})
    assert [it for it in sent[1:] if not it.startswith(("X-Forwarded", "X-Real"))] == [
        "X-User: Zoe", "Host: inner",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("method", "size", "framing"),
    [("GET", 0, None), ("POST", 0, "Content-Length: 0"), ("PUT", -1, "Transfer-Encoding: chunked")],
)
def test_framing_follows_from_the_size_alone(method, size, framing):
    headers = [("content-length", "9")] if size else []
    sent = lines(request(method=method, size=size, headers=headers))
    assert [it for it in sent if it.startswith(("Content-L", "Transfer"))] == ([framing] if framing else [])


@pytest.mark.parametrize(
    ("bad", "status"),
    [
        (request("/a b"), 400),
        (request(headers=[("a", "1\r\nb: 2")]), 400),
        (request(headers=[("via", "1.1 dws")] * 8), 502),
    ],
)
def test_injected_line_or_forwarding_loop_is_refused(bad, status):
    with pytest.raises(HttpError) as refusal:
        lines(bad)
    assert refusal.value.status == status
