"""The HTTPS options are enforced or refused before anything starts."""

from pathlib import Path

import pytest

from dws.primitives.retry_after import retry_after_s
from dws.settings.parsers import parse_email, parse_listen_address
from tests.support.launcher.commands import run_dws

# A refusal comes before any connection, but the authority is on loopback in case one is missing.
ACME = "--acme ann@example.org --acme-directory https://127.0.0.1:1/dir"


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (f"serve gateway {ACME}", "require a cluster with keys"),
        ("serve s3 --https", "require a cluster with keys"),
        (f"cluster run {ACME}", "require a cluster with keys"),
        (f"cluster run {ACME} --keys --no-http", "need a gateway"),
        ("cluster run --dashboard 8080 --no-http", "needs the HTTP gateway"),
        ("serve gateway --acme example.org", "is not an e-mail address"),
        ("serve gateway --acme-directory https://ca.test/dir", "require --acme EMAIL"),
        ("serve gateway --acme-directory http://ca.test/dir", "is not an HTTPS URL"),
        (f"serve gateway {ACME} --keys k --acme-ca missing.pem", "cannot use missing.pem: No such file"),
        (f"serve gateway {ACME} --keys k --mode redirect", "require proxy mode"),
        (f"serve gateway {ACME} --keys k --port 80", "cannot serve both HTTPS and the redirects"),
        ("serve gateway --redirect-port 80", "requires HTTPS"),
        ("serve gateway --dashboard localhost", "expected a host and a port"),
    ],
)
def test_invalid_https_options_are_refused_before_any_file_is_written(
    line: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    result = run_dws(*line.split(), check=False)
    assert result.exit_code == 2
    assert message in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_email_and_listen_addresses_are_normalized() -> None:
    assert parse_email(" mailto:Ann+tls@Bücher.Example ") == "Ann+tls@xn--bcher-kva.example"
    assert parse_listen_address("8080") == parse_listen_address("http://127.0.0.1:8080/") == "127.0.0.1:8080"


@pytest.mark.parametrize(
    ("header", "expected_s"),
    [("120", 120), ("Thu, 01 Jan 1970 01:00:00 GMT", 3500), ("", 0), ("soon", 0), ("-5", 0), ("nan", 0)],
)
def test_retry_after_accepts_seconds_or_a_date_and_ignores_invalid_values(
    header: str, expected_s: float
) -> None:
    assert retry_after_s(header, 100.0) == expected_s
