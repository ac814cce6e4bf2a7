"""The visitors that a request names, which an address list must admit too."""

import pytest

from dws.web.server.request_fields import checked_fields
from dws.web.server.trusted_proxies import TrustedProxies

TUNNEL, TRUSTED = "192.168.0.2", "127.0.0.1"


@pytest.mark.parametrize(
    ("peer", "lines", "expected"),
    [
        (TUNNEL, [], []),
        (TUNNEL, ["X-Forwarded-For: "], []),
        (TUNNEL, ["X-Forwarded-For: 203.0.113.9:80, 10.0.0.1"], ["10.0.0.1", "203.0.113.9"]),
        (TUNNEL, ["X-Real-IP: 10.0.0.1", "X-Real-IP: 203.0.113.9"], ["10.0.0.1", "203.0.113.9"]),
        (TUNNEL, ['Forwarded: for="', 'Forwarded: by=10.0.0.1;For="[2001:db8::1]:80"'], ["2001:db8::1"]),
        (TUNNEL, ["Forwarded: for=_hidden;proto=https"], ["-"]),
        (TUNNEL, ["X-Forwarded-For: " + "10.0.0.1, " * 500 + "203.0.113.9"], ["10.0.0.1", "203.0.113.9"]),
        (TRUSTED, [f"X-Forwarded-For: 203.0.113.9, {TUNNEL}, {TRUSTED}"], [TUNNEL, "203.0.113.9"]),
    ],
)
def test_every_forwarding_header_names_visitors(peer, lines, expected):
    raw = [it.encode() for line in ["Host: a.test", *lines] for it in line.split(": ", 1)]
    named = TrustedProxies([TRUSTED]).named(peer, checked_fields("1.1", raw))
    assert sorted(it.text for it in named) == expected
