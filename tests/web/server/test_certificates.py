"""Which certificates are taken for HTTPS, and that a new one is used without a request that fails."""

import logging
import os
import shutil
import ssl
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

import pytest

from dws.errors import ConfigError
from dws.web.server.certificates import Certificate, ExpiryReminder, certificate_of
from tests.support.waiting import until
from tests.web.server.scripts import running_script
from tests.web.sites.background import repeating
from tests.web.sites.certificates import made

APP = """
import sys
from pathlib import Path
from dws.web.server.certificates import Certificate
from dws.web.server.server import listen, run_loop, serve_http

class App:
    async def __rsgi__(self, scope, proto):
        proto.response_str(200, [("content-type", "text/plain")], scope.path)

certificate = Certificate(Path(sys.argv[1]), Path(sys.argv[2]))
listener = listen("127.0.0.1", 0)
run_loop(serve_http(App(), listener, lambda port: print(port, flush=True), certificate=certificate))
"""


@pytest.fixture(scope="module")
def all_of_them(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return made(tmp_path_factory.mktemp("certificates"))


def test_check_returns_the_expiry_date_of_a_valid_certificate(all_of_them: Path) -> None:
    until = Certificate(all_of_them / "one.pem", all_of_them / "one.key").check()
    assert until > datetime.now(UTC) + timedelta(days=3600)


def test_check_does_not_raise_for_an_expired_certificate(all_of_them: Path) -> None:
    assert Certificate(all_of_them / "expired.pem", all_of_them / "one.key").check() < datetime.now(UTC)


def test_expiry_is_reported_once_when_distant_and_daily_when_near() -> None:
    reminder, ends = ExpiryReminder(), datetime(2030, 1, 31, tzinfo=UTC)
    for days_left, level in [
        (90, logging.INFO), (22, None), (20.9, logging.WARNING), (20.1, None), (19.9, logging.WARNING),
        (0.1, logging.WARNING), (-0.1, logging.ERROR), (-0.9, None), (-1.1, logging.ERROR),
    ]:  # fmt: skip
        due = reminder.due(ends, ends - timedelta(days=days_left))
        assert (due and due[0]) == level, days_left
    due = reminder.due(ends.replace(year=2031), ends)
    assert due == (logging.INFO, "is valid until 2031-01-31 00:00 UTC")


@pytest.mark.parametrize(
    ("cert", "key", "why"),
    [
        ("early.pem", "one.key", "certificate is not yet valid"),
        ("one.pem", "two.key", r"two\.key does not match the certificate in .*one\.pem"),
        ("one.key", "one.pem", r"one\.key contains no PEM certificate"),
        ("one.pem", "one.pem", r"one\.pem contains no PEM private key"),
        ("one.pem", "locked.key", "is encrypted"),
        ("rare.pem", "rare.key", "unsupported key type P-521"),
        ("one.pem", "missing.key", r"cannot read .*missing\.key, which HTTPS needs: No such file"),
        ("one.pem", ".", "cannot read .*: Is a directory"),
    ],
)
def test_invalid_certificate_or_key_is_refused_with_a_reason(
    all_of_them: Path, cert: str, key: str, why: str
) -> None:
    with pytest.raises(ConfigError, match=why):
        Certificate(all_of_them / cert, all_of_them / key).check()


def test_certificate_without_read_permission_is_refused(
    all_of_them: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> str:
        raise PermissionError(13, "Permission denied")

    # Root, who may run this, can read everything.
    monkeypatch.setattr(Path, "open", refuse)
    with pytest.raises(ConfigError, match=r"cannot read .*one\.pem.*Permission denied"):
        Certificate(all_of_them / "one.pem", all_of_them / "one.key").check()


def test_certificate_without_a_key_file_is_refused(all_of_them: Path) -> None:
    assert certificate_of(None, None) is None
    with pytest.raises(ConfigError, match="--tls-cert and --tls-key"):
        certificate_of(all_of_them / "one.pem", None)


@pytest.fixture
def files(all_of_them: Path, tmp_path: Path) -> tuple[Path, Path]:
    """What a server uses, to be replaced."""
    install(all_of_them, "one", tmp_path)
    return tmp_path / "now.pem", tmp_path / "now.key"


def install(source: Path, name: str, directory: Path) -> None:
    """As certbot does: each file at once, one after the other."""
    for end in ("pem", "key"):
        shutil.copy(source / f"{name}.{end}", directory / "new")
        os.replace(directory / "new", directory / f"now.{end}")


@pytest.fixture
def port(files: tuple[Path, Path]) -> Iterator[int]:
    with running_script(APP, *files) as (_, port):
        yield port


def connected(port: int) -> HTTPSConnection:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return HTTPSConnection("127.0.0.1", port, timeout=60, context=context)


def ask(connection: HTTPSConnection) -> bytes:
    """The certificate that the server shows, once it has answered."""
    connection.request("GET", "/a")
    certificate = connection.sock.getpeercert(True)
    assert connection.getresponse().read() == b"/a"
    assert certificate
    return bytes(certificate)


def shown(port: int) -> bytes:
    with closing(connected(port)) as connection:
        return ask(connection)


def test_a_new_certificate_is_used_and_no_request_fails(
    port: int, files: tuple[Path, Path], all_of_them: Path
) -> None:
    first = shown(port)
    with closing(connected(port)) as kept, repeating([partial(shown, port)] * 2, pause_s=0.02):
        ask(kept)
        install(all_of_them, "two", files[0].parent)
        until(lambda: shown(port) != first, "the new certificate is shown")
        # An open connection keeps working with its original certificate.
        assert ask(kept) == first
        install(all_of_them, "one", files[0].parent)
        until(lambda: shown(port) == first, "the first certificate is shown again")
