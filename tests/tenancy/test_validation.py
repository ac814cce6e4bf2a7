"""Names and values as people type them."""

from collections.abc import Callable

import pytest

from dws.errors import BadName, BadRequest
from dws.tenancy.validation import (
    checked_bucket,
    checked_host,
    checked_key_name,
    checked_prefixes,
    checked_redirect,
    unicode_host,
)


@pytest.mark.parametrize(
    ("check", "text", "expected"),
    [
        (checked_bucket, " /shop/ ", "shop"),
        (checked_bucket, "s3://shop", "shop"),
        (checked_bucket, "/", "/"),
        (checked_host, " Shop.Example.ORG. ", "shop.example.org"),
        (checked_host, "Bücher.example", "xn--bcher-kva.example"),
        (checked_host, "straße.example", "xn--strae-oqa.example"),
        (checked_host, "*.例え.jp", "*.xn--r8jz45g.jp"),
        (checked_host, "shop.localhost", "shop.localhost"),
        (unicode_host, "*.xn--bcher-kva.example", "*.bücher.example"),
        (checked_redirect, "HTTPS://Bücher.example:8443/a b/", "https://xn--bcher-kva.example:8443/a%20b"),
        (checked_redirect, "http://[::1]/", "http://[::1]"),
        (checked_key_name, "ann@shop", "ann@shop"),
    ],
)
def test_valid_input_is_normalized(check: Callable[[str], str], text: str, expected: str) -> None:
    assert check(text) == expected


@pytest.mark.parametrize(
    ("check", "texts"),
    [
        (checked_bucket, ["", "//", "a/b", "..", "_dws", "_dws-releases", "a\n b", "x" * 256]),
        (checked_host, ["", "a.test:80", "https://a.test", "a.test/x", "*"]),
        (
            checked_host,
            ["a..test", "a b.test", "-a.test", "a.*.test", "*a.test", f"{'a' * 64}.test", "xn--a.test"],
        ),
        (
            checked_redirect,
            ["", "a.test", "ftp://a.test", "https://", "https://a.test:x", "https://a.test/?q"],
        ),
        (checked_redirect, ["https://u:p@a.test", "https://a b.test", "https://a.test/#top"]),
        (checked_key_name, ["", "a b", "a/b", "..", "-a", "ä", "a" * 65]),
        (lambda text: checked_prefixes([text]), ["", " ", "/a/../b", "..", "https://a.test/shop"]),
        (lambda text: checked_prefixes([text]), ["//", "/customers//", "/shop/*", "s3://"]),
    ],
)
def test_invalid_input_is_refused(check: Callable[[str], object], texts: list[str]) -> None:
    for text in texts:
        with pytest.raises((BadName, BadRequest)):
            check(text)
