"""The addresses of upstreams. The guard is tested as a function, and nothing connects to its addresses."""

import pytest

from dws.tenancy.upstreams import parse_upstream, why_forbidden


@pytest.mark.parametrize(
    ("text", "url"),
    [
        (" HTTP://Backend_1:3000/\r\n", "http://backend_1:3000"),
        ("https://api.test", "https://api.test"),
        ("api.test:443", "https://api.test:443"),
        ("[::1]:3000", "http://[::1]:3000"),
        (":3000", "http://localhost:3000"),
        ("3000", "http://localhost:3000"),
        ("gitea", "http://gitea"),
        *((it, "unix:///run/a.sock") for it in ("/run/a.sock", "unix:/run/a.sock", "unix//run/./a.sock")),
        ("unix:///run/a.sock", "unix:///run/a.sock"),
    ],
)
def test_upstream_address_is_parsed_in_common_forms(text: str, url: str) -> None:
    assert parse_upstream(text).url == url


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        *(
            (it, "expected")
            for it in ("", "shop:app", "server.js", "ftp://a", "a b:1", "a:0", "a:70000", "[::1")
        ),
        ("http://a/api", "path or query: use http://a"),
        ("/" + "a" * 107, "at most 107 bytes"),
        ("http://a?b", "path or query"),
        ("http://me:secret@a", "user or password"),
    ],
)
def test_invalid_upstream_is_refused(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_upstream(text)


@pytest.mark.parametrize(
    ("text", "is_local"),
    [
        *((it, True) for it in (":1", "127.0.0.2:1", "[::1]:1", "0.0.0.0:1", "gitea:1", "/run/a.sock")),
        ("host.docker.internal:1", True),
        *((it, False) for it in ("10.0.0.5:1", "[2001:db8::1]:1", "https://api.test")),
    ],
)
def test_address_is_local_if_each_machine_reads_it_differently(text: str, is_local: bool) -> None:
    assert parse_upstream(text).is_local == is_local


@pytest.mark.parametrize(
    ("address", "port", "reason"),
    [
        *((it, 80, "link-local") for it in ("169.254.169.254", "::ffff:169.254.0.1", "fe80::1%eth0")),
        *((it, 80, "metadata") for it in ("fd00:ec2::254", "100.100.100.200")),
        *((it, 8080, "belongs to dws") for it in ("127.0.0.1", "0.0.0.0", "::ffff:127.0.0.1")),
        *((it, 443, "belongs to dws") for it in ("127.0.0.9", "::1", "192.0.2.1")),
        ("192.0.2.2", 5600, "belongs to dws"),
        ("127.0.0.2", 8080, ""),
        ("127.0.0.1", 3000, ""),
        ("192.0.2.3", 443, ""),
    ],
)
def test_guard_refuses_metadata_addresses_and_the_ports_of_dws(address: str, port: int, reason: str) -> None:
    listeners = {("127.0.0.1", 8080), ("::", 443), ("192.0.2.2", 5600)}
    found = why_forbidden(address, port, listeners, lambda it: it == "192.0.2.1")
    assert reason in found
    assert bool(found) == bool(reason)
