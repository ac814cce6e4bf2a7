"""Who may read and write what over HTTP: tokens as they come, and what becomes of a request."""

import base64
import json
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock, patch

import jwt
import pytest

from dws.auth.keys import ClusterKeys, Secret
from dws.auth.tokens import TOKEN_MAX_CHARS, BadToken, Grant, check, issue
from dws.errors import ConfigError
from dws.protocol.names import normalize_prefix
from dws.protocol.urls import names_read_by, normalize_path
from dws.tenancy.config import ClusterConfig
from dws.web.base.auth.permission import Permission, is_bearer
from dws.web.server.headers import HttpError
from dws.web.server.request_fields import HeaderFields

BEGAN = datetime(2026, 1, 1, tzinfo=UTC)
NOW = BEGAN.timestamp()
KEYS = ClusterKeys.new(BEGAN)
SECRETS = KEYS.valid(BEGAN)
SECRET = SECRETS[0]
OTHER = ClusterKeys.new(BEGAN).secrets[0]
PRIVATE = ("/internal/", "/_dws/")
HOUR = 3600.0


def token(
    write: tuple[str, ...] = (),
    read: tuple[str, ...] = (),
    until: float = NOW + HOUR,
    secret: Secret = SECRET,
) -> str:
    return issue(Grant(write, read, until), secret)


def by_hand(claims: dict[str, Any], algorithm: str = "HS256", **head: Any) -> str:
    """A token that no `dws token` makes, signed with the right key all the same."""
    secret = SECRET.signing() * (1 if algorithm == "HS256" else 2)
    key = None if algorithm == "none" else jwt.Key.load(secret, algorithm)
    return jwt.encode(claims, key, algorithm=algorithm, headers={"kid": SECRET.key_id()} | head)


def changed() -> str:
    """Another payload under the signature of the first."""
    head, _, signature = token(write=("/site/",)).split(".")
    claims = json.dumps({"write": ["/"], "exp": int(NOW + HOUR)}).encode()
    return ".".join((head, base64.urlsafe_b64encode(claims).decode().rstrip("="), signature))


ENDS = int(NOW + HOUR)


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (by_hand({"write": ["/"], "exp": ENDS}, "HS512"), "unsupported signature algorithm"),
        (by_hand({"write": ["/"], "exp": ENDS}, "none"), "unsupported signature algorithm"),
        (by_hand({"write": ["/"]}), "has no expiry time"),
        (by_hand({"write": ["/"], "exp": ENDS, "nbf": int(NOW) + 1}), "not valid yet"),
        (by_hand({"write": "/", "exp": ENDS}), "has invalid claims"),
        (by_hand({"write": ["/"], "exp": "never"}), "has invalid claims"),
        (by_hand({"write": ["/"], "exp": float("nan")}), "has invalid claims"),
        (by_hand({"write": ["/"], "exp": ENDS}, kid="0" * 16), "signed by another cluster"),
        (token(write=("/",), until=NOW), "has expired"),
        (token(write=("/",), secret=OTHER), "signed by another cluster"),
        (changed(), "has an invalid signature"),
        (token(write=("/",))[:-1], "."),
        (token(write=("/",)) + "." + "x" * TOKEN_MAX_CHARS, "longer than"),
        ("", "is malformed"),
        ("a.b.c", "is malformed"),
        ("ä.ö.ü", "is malformed"),
        ("." * 100, "is malformed"),
    ],
)
def test_bad_token_is_refused_and_not_echoed_in_the_error(bad: str, why: str) -> None:
    with pytest.raises(BadToken, match=why) as caught:
        check(bad, SECRETS, NOW)
    assert not bad or bad not in str(caught.value)


def test_token_becomes_invalid_when_its_signing_key_expires() -> None:
    rotated = KEYS.rotated(BEGAN, timedelta(hours=1))
    good = token(write=("/",), until=NOW + 5 * HOUR)
    assert check(good, rotated.valid(BEGAN), NOW + HOUR - 1).write == ("/",)
    with pytest.raises(BadToken, match="no longer valid"):
        check(good, rotated.valid(BEGAN + timedelta(hours=1)), NOW + HOUR)


def test_issuing_an_oversized_token_raises_config_error() -> None:
    with pytest.raises(ConfigError, match=r"too long.*limit"):
        token(write=tuple(f"/{'long' * 20}-{number}/" for number in range(100)))


def refusal(writes: bool, name: str, *fields: str, private: tuple[str, ...] = PRIVATE) -> HttpError | None:
    keyring = Mock(secrets=lambda: SECRETS)
    permission, request = Permission(keyring), Mock(headers=Mock(get_all=lambda _: list(fields)))
    permission.config = lambda: ClusterConfig(private=private)
    with patch("dws.web.base.auth.permission.time", time=lambda: NOW):
        try:
            permission.check_write(request, name) if writes else permission.check_read(request, (name,))
        except HttpError as error:
            return error
    return None


def status(writes: bool, name: str, *fields: str) -> int:
    """200 if the request is carried out."""
    refused = refusal(writes, name, *fields)
    return 200 if refused is None else refused.status


WRITER = f"Bearer {token(write=('/site/',))}"
READER = f"Bearer {token(read=('/internal/', '/site/'))}"


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/site/a.html", 200),
        ("/site", 403),
        ("/site/", 200),
        ("//site//a.html", 200),
        ("/other/../site/a", 200),
        ("/site-b/a.html", 403),
        ("/sit", 403),
        ("/Site/a.html", 403),
        ("/site/../secret/a", 403),
        ("/site/./../site-b", 403),
        ("/%73ite/a.html", 403),
        ("/site%2Fa", 403),
        ("/", 403),
        ("/x/site/a.html", 403),
    ],
)
def test_token_grants_its_prefix_but_not_similar_paths(path: str, expected: int) -> None:
    """Paths as they come from the server, which has decoded them, once."""
    assert status(True, normalize_path(path), WRITER) == expected


@pytest.mark.parametrize(
    ("writes", "name", "fields", "expected"),
    [
        (False, "/a.html", (), 200),
        (False, "/a.html", ("Bearer rubbish",), 200),
        (False, "/internal/a.html", (), 401),
        (False, "/internal", (), 401),
        (False, "/internal-b", (), 200),
        (False, "/internal/a.html", (READER,), 200),
        (False, "/internal/a.html", (WRITER,), 403),
        (False, "/_dws/status", (), 401),
        (False, "/_dws/status", (READER,), 403),
        (True, "/a.html", (), 401),
        (True, "/site/a.html", (WRITER,), 200),
        (True, "/site/a.html", (READER,), 403),
        (True, "/site/a.html", (WRITER, WRITER), 400),
        (True, "/site/a.html", (WRITER.replace("Bearer", "bEARER"),), 200),
        (True, "/site/a.html", (WRITER.replace("Bearer", "Digest"),), 401),
        (True, "/site/a.html", ("Bearer",), 401),
        (True, "/site/a.html", ("Basic ???",), 401),
        (True, "/site/a.html", (f"Bearer {'x' * 9000}",), 401),
    ],
)
def test_writes_and_private_reads_require_a_token_with_a_matching_grant(
    writes: bool, name: str, fields: tuple[str, ...], expected: int
) -> None:
    assert status(writes, name, *fields) == expected


def test_write_grant_also_allows_reading() -> None:
    assert status(False, "/internal/a", f"Bearer {token(write=('/internal/',))}") == 200


def test_cluster_without_keys_allows_writes_and_refuses_private_reads() -> None:
    permission, request = Permission(), Mock(headers=HeaderFields(authorization=READER))
    permission.config = lambda: ClusterConfig(private=PRIVATE)
    permission.check_write(request, "/a")
    permission.check_read(request, ["/a"])
    with pytest.raises(HttpError) as refused:
        permission.check_read(request, ["/internal/a"])
    assert refused.value.status == 403


@pytest.mark.parametrize("pair", ["ann:{}", "{}:", "{}"])
def test_token_is_accepted_as_a_basic_auth_password_or_user_name(pair: str) -> None:
    basic = base64.b64encode(pair.format(READER.partition(" ")[2]).encode()).decode()
    assert status(False, "/internal/a", f"Basic {basic}") == 200
    assert not is_bearer([f"Basic {basic}"]) and is_bearer([READER])


def challenges(writes: bool, *fields: str) -> list[str]:
    refused = refusal(writes, "/internal/a", *fields)
    assert refused is not None
    assert {name for name, _ in refused.headers} == {"www-authenticate"}
    return [value for _, value in refused.headers]


def test_challenges_follow_rfc_6750_and_reads_also_offer_basic_auth() -> None:
    assert challenges(True) == ['Bearer realm="dws"']
    assert challenges(False) == ['Bearer realm="dws"', 'Basic realm="dws", charset="UTF-8"']
    [bad] = challenges(True, "Bearer rubbish")
    told = "the token is malformed or truncated"
    assert bad == f'Bearer realm="dws", error="invalid_token", error_description="{told}"'
    assert 'error="insufficient_scope"' in challenges(True, WRITER)[0]
    assert 'error="invalid_request"' in challenges(True, WRITER, WRITER)[0]


def test_refusal_names_the_token_command_or_the_granted_prefix() -> None:
    asked = refusal(True, "/site/a b/page.html", private=())
    assert asked is not None and "`dws token --write '/site/a b/' --for 30d`" in asked.text
    beyond = refusal(True, "/b", WRITER, private=())
    assert beyond is not None and "access to /b: it may write only below /site/" in beyond.text


@pytest.mark.parametrize(
    ("path", "names"),
    [
        ("/_dws/status", ("/_dws/status",)),
        ("/_dws/why/internal/a", ("/_dws/why/internal/a", "/internal/a")),
        ("/_dws/version/c0ffee/3.1/internal/a", ("/_dws/version/c0ffee/3.1/internal/a", "/internal/a")),
        ("/_dws/version/internal", ("/_dws/version/internal", "/")),
    ],
)
def test_why_and_version_routes_count_as_reads_of_their_page(path: str, names: tuple[str, ...]) -> None:
    assert names_read_by(path) == names


@pytest.mark.parametrize(
    ("text", "prefix"),
    [
        ("/site/", "/site/"),
        ("site", "/site/"),
        (" //site/./a ", "/site/a/"),
        ("/", "/"),
        ("/_dws/", "/_dws/"),
    ],
)
def test_prefix_is_normalized_to_an_absolute_path_with_a_trailing_slash(text: str, prefix: str) -> None:
    assert normalize_prefix(text) == prefix


@pytest.mark.parametrize("text", ["", " ", "/a/../b", "/a\nb", "/" + "a" * 2000])
def test_a_prefix_that_no_page_can_have_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"prefix|no page"):
        normalize_prefix(text)
