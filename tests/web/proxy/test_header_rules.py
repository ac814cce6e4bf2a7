"""What a site's `_headers` file changes in the responses of a proxy at /api."""

import pytest

from dws.access.site_rules import Rules
from dws.web.proxy.translate import header_rules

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
