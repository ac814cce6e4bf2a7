"""Backup URLs and AWS settings, as people write them."""

import os
import socket
from pathlib import Path

import msgspec
import pytest
from rich.pretty import pretty_repr

from dws.backup.stores.s3 import S3Store
from dws.backup.stores.s3_access import S3Access, S3Location
from dws.errors import ConfigError
from loadgen.bench.self_signed import self_signed

KEY = {"ACCESS_KEY_ID": "id", "SECRET_ACCESS_KEY": "hunter2"}


@pytest.fixture(autouse=True)
def isolated_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Provide two profiles and no other settings, and fail on any use of the network."""
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path), "AWS_EC2_METADATA_DISABLED": "true"})
    monkeypatch.setattr(socket, "getaddrinfo", lambda *to, **_: pytest.fail(f"a connection to {to}"))
    aws = tmp_path / ".aws"
    aws.mkdir()
    (aws / "credentials").write_text("[vault]\r\naws_access_key_id = v\r\naws_secret_access_key = s\r\n")
    (aws / "config").write_text(
        "[profile vault]\nregion = garage\nendpoint_url = http://vault.test\n"
        "[profile role]\nrole_arn = arn:aws:iam::1:role/r\nsource_profile = vault\n"
    )


def access_from(variables: dict[str, str]) -> S3Access:
    os.environ.update({f"AWS_{name}": value for name, value in variables.items()})
    return S3Access.from_environment()


@pytest.mark.parametrize(
    ("typed", "clean"),
    [("s3://b/", "s3://b"), (" S3://b//A/c/\r\n", "s3://b/A/c"), ("s3://b.c/a b#?%41", "s3://b.c/a b#?%41")],
)
def test_urls_are_normalized(typed: str, clean: str) -> None:
    assert str(S3Location.parse(typed)) == clean


@pytest.mark.parametrize(
    "url",
    ["s3://", "s3:b", "s3:http://h/b", "https://h/b", "s3://h:9000/b", "s3://id:hunter2@b", "s3://b/../c",
     "s3://b/a\nb", "s3://b/" + "ü" * 401],
)  # fmt: skip
def test_invalid_urls_are_refused_without_showing_passwords(url: str) -> None:
    with pytest.raises(ConfigError, match=r"s3://BUCKET/PREFIX|the prefix") as caught:
        S3Location.parse(url)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        (KEY | {"PROFILE": "", "REGION": "", "ENDPOINT_URL": ""}, ("id", "us-east-1", "")),
        (KEY | {"ACCESS_KEY_ID": "id\r", "REGION": "a ", "DEFAULT_REGION": "b"}, ("id", "a", "")),
        (KEY | {"DEFAULT_REGION": "b", "ENDPOINT_URL": "s.test:90/\r"}, ("id", "b", "https://s.test:90")),
        (KEY | {"ENDPOINT_URL": "http://a", "ENDPOINT_URL_S3": "HTTP://b"}, ("id", "us-east-1", "http://b")),
        ({"PROFILE": "vault"}, ("v", "garage", "http://vault.test")),
        (KEY | {"PROFILE": "vault"}, ("id", "garage", "http://vault.test")),
    ],
)
def test_variables_override_the_profile(variables: dict[str, str], expected: tuple[str, ...]) -> None:
    access = access_from(variables)
    assert (access.access_key_id, access.region, access.endpoint) == expected


@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({}, "no credentials"),
        ({"ACCESS_KEY_ID": "id"}, "set AWS_SECRET_ACCESS_KEY"),
        ({"PROFILE": "absent"}, "absent.*could not be found"),
        ({"PROFILE": "role"}, "uses a role"),
        (KEY | {"SESSION_TOKEN": "a\nb"}, "line break"),
        (KEY | {"ENDPOINT_URL": "s3://bucket"}, "AWS_ENDPOINT_URL must be"),
        (KEY | {"ENDPOINT_URL": "http://host:port"}, "AWS_ENDPOINT_URL must be"),
        (KEY | {"ENDPOINT_URL": "http://id:hunter2@host"}, r"http://\*\*\*@host"),
        (KEY | {"REGION": "EU (Paris)"}, "AWS_REGION is invalid"),
        (KEY | {"CA_BUNDLE": "~/absent"}, "AWS_CA_BUNDLE.*No such file"),
        (KEY | {"CA_BUNDLE": "~/.aws/config"}, "cannot read PEM certificates"),
    ],
)
def test_invalid_settings_are_refused_before_any_request(variables: dict[str, str], cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        S3Store(S3Location("bucket"), access_from(variables))


def test_access_is_self_contained_and_shows_no_secret(tmp_path: Path) -> None:
    certificate, key = self_signed(tmp_path / "store", "127.0.0.1")
    (tmp_path / "both.pem").write_text(certificate.read_text() + key.read_text(), "utf-8-sig", newline="\r\n")
    access = access_from(KEY | {"SESSION_TOKEN": "hunter3", "CA_BUNDLE": "~/both.pem"})
    assert (access.ca_pem, access.session_token) == (certificate.read_text(), "hunter3")
    assert msgspec.json.decode(msgspec.json.encode(access), type=S3Access) == access
    assert "hunter" not in f"{access} {access!r} {pretty_repr(access)}"
