"""What a site's `_headers` file and other rules change in the responses of a proxy at /api."""

import pytest

from dws.access.site_rules import Rules
from dws.routing.table import Backend
from dws.tenancy.records import Rule
from dws.web.proxy.translate import AppRoute, DomainHeaders, header_rules

CACHE = "Cache-Control: max-age=60"


def applied(pattern: str, line: str, upstream: dict, status: int = 200, is_private: bool = False) -> dict:
    rules = header_rules(Rules.parse(headers=f"{pattern}\n  {line}".encode()), "/api/a", "/api", is_private)
    return dict(rules.apply(status, list(upstream.items()))) if rules else upstream


@pytest.mark.parametrize(
    ("pattern", "line", "upstream", "expected"),
    [
        ("/*", "X-A: site", {}, {"x-a": "site"}),
        ("/*", "X-A: site", {"X-A": "app"}, {"x-a": "app"}),
        ("/api/*", "X-A: site", {"X-A": "app"}, {"x-a": "site"}),
        ("/*", "! X-A", {"X-A": "app"}, {}),
        ("/api/*", "Vary: origin", {"Vary": "cookie"}, {"vary": "cookie, origin"}),
        ("/*", "Cache-Control: no-store", {}, {"cache-control": "no-store"}),
        ("/api/*", CACHE, {}, {"cache-control": "max-age=60"}),
    ],
)
def test_only_a_rule_for_the_proxy_replaces_the_upstreams_header(pattern, line, upstream, expected):
    assert applied(pattern, line, upstream) == expected


@pytest.mark.parametrize(
    ("pattern", "line", "upstream"),
    [
        ("/*", CACHE, {}),
        ("/*", f"CDN-{CACHE}", {}),
        ("/*", "Content-Type: text/html", {}),
        ("/*", "! Set-Cookie", {"set-cookie": "a=1"}),
        ("/api/*", "! Cache-Control", {"cache-control": "private"}),
        ("/api/*", CACHE, {"cache-control": "Private"}),
        ("/api/*", CACHE, {"set-cookie": "a=1"}),
        ("/api/*", "Content-Encoding: gzip", {}),
    ],
)
def test_rule_cannot_share_or_break_a_response(pattern, line, upstream):
    assert applied(pattern, line, upstream) == upstream


def test_errors_and_protected_responses_are_not_made_cacheable():
    assert applied("/api/*", CACHE, {}, status=502) == applied("/api/*", CACHE, {}, is_private=True) == {}


PUBLIC = {"cache-control": "public, max-age=60"}
REVALIDATED = {"cache-control": "private, no-cache"}
NO_STORE = {"cache-control": "no-store"}
COOKIE = {"set-cookie": "a=1"}


def after_proxy(changes: dict, upstream: dict) -> dict:
    return dict(AppRoute(Backend("/"), "", "/").response_headers(200, [*upstream.items()], changes))


def after_domain(changes: dict, upstream: dict) -> dict:
    removed = tuple(name for name, it in changes.items() if it is None)
    rule = Rule(
        response_headers={name: it for name, it in changes.items() if it}, remove_response_headers=removed
    )
    lines = "".join(f"{name.title()}: {it}\r\n" for name, it in upstream.items())
    head = DomainHeaders([rule], (), False, False).amended(
        {}, True, 200, f"HTTP/1.1 200 OK\r\n{lines}".encode()
    )
    return dict(it.split(": ") for it in head.decode().lower().splitlines()[1:])


@pytest.mark.parametrize("after", [after_proxy, after_domain])
@pytest.mark.parametrize(
    ("changes", "upstream", "expected"),
    [
        (PUBLIC, NO_STORE, NO_STORE),
        (PUBLIC, {"cache-control": "max-age=9, private"}, {"cache-control": "max-age=9, private"}),
        (PUBLIC, {"cdn-cache-control": "no-store"}, REVALIDATED),
        (PUBLIC, COOKIE, COOKIE | REVALIDATED),
        ({"cache-control": 'private="x", max-age=60'}, NO_STORE, NO_STORE),
        ({"cache-control": None}, NO_STORE, NO_STORE),
        ({"cdn-cache-control": "max-age=60"}, REVALIDATED, REVALIDATED),
        ({"surrogate-control": "max-age=60", "edge-control": "max-age=60"}, NO_STORE, NO_STORE),
        ({"expires": "fri, 01 jan 2100 00:00:00 gmt"}, COOKIE, COOKIE | REVALIDATED),
        ({"set-cookie": None}, COOKIE | PUBLIC, REVALIDATED),
        ({"vary": None}, {"vary": "cookie"} | PUBLIC, REVALIDATED),
        (NO_STORE, REVALIDATED, NO_STORE),
        (PUBLIC, {"cache-control": "no-cache"}, PUBLIC),
        ({"x-a": "1"}, COOKIE | PUBLIC, COOKIE | PUBLIC | {"x-a": "1"}),
    ],
)
def test_rule_leaves_a_private_response_private(after, changes, upstream, expected):
    assert after(changes, upstream) == expected
