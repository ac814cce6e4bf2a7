"""Whoever deploys a site hears what is wrong with its `_headers` and `_redirects`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from dws import errors
from dws.access.site_rules import FILE_MAX_BYTES
from dws.doctor import site_checks
from tests.cli.fake_client import FakeClient, Run

PASSWORD = "/*\r\n  basic-auth: ann:secret\r\n"


@pytest.mark.parametrize("flags", [(), ("--dry-run",), ("--to", "/", "--delete", "--yes")])
def test_put_warns_about_invalid_rules_with_file_and_line_and_succeeds(
    run: Run, flags: tuple[str, ...]
) -> None:
    Path("site").mkdir()
    Path("site/_redirects").write_text("/a /b\n\n/c\n")
    Path("site/_headers").write_text("/*\n  ETag: 1\n")
    result = run("put", "site", "--json", *flags)
    assert result.exit_code == 0
    assert json.loads(result.stdout)
    assert result.stderr.splitlines() == [
        "dws: warning: site/_headers: line 2: the etag header is controlled by the server",
        "dws: warning: site/_redirects: line 3: missing target:"
        " expected a path starting with / or a URL starting with https://",
    ]


def test_put_checks_a_rule_file_from_standard_input(run: Run) -> None:
    assert "/_redirects: line 1: " in run("put", "-", "--to", "/_redirects", stdin=b"/c").stderr
    refused = run("put", "-", "--to", "/_headers", stdin=b"\n# caf\xe9")
    assert refused.exit_code and "/_headers, line 2: this is not UTF-8" in refused.stderr
    assert "_headers" not in run("ls").stdout


def test_put_recognizes_site_roots_from_the_config_file(run: Run) -> None:
    Path("_headers").write_text(PASSWORD)
    assert "only its Basic-Auth" in run("put", "_headers", "--to", "/www").stderr
    Path("dws.toml").write_text('[sites]\n"www.example.org" = "/www/"\n')
    assert run("put", "_headers", "--to", "/www").stderr == ""


@pytest.mark.parametrize(
    ("name", "data", "codes"),
    [
        ("/_headers", PASSWORD.encode(), []),
        ("/www/_headers", PASSWORD.encode(), []),
        ("/my_headers", b"?", []),
        ("/www/a/_headers", PASSWORD.encode(), ["rules-misplaced"]),
        ("/a" * 16 + "/_headers", PASSWORD.encode(), ["rules-misplaced"]),
        ("/a" * 17 + "/_headers", PASSWORD.encode(), ["password-misplaced"]),
        ("/_Headers.txt", PASSWORD.encode("utf-16"), ["password-misplaced"]),
        ("/_headers.txt", b"# Basic-Auth: ann:secret", ["rules-misplaced"]),
        ("/a/_redirects", b"/c", ["rules-misplaced", "rules-unusable"]),
        pytest.param("/_redirects", b"#" * (FILE_MAX_BYTES + 1), ["rules-unusable"], id="large"),
    ],
)
def test_cluster_check_reports_misplaced_and_unusable_rule_files(
    client: FakeClient, name: str, data: bytes, codes: list[str]
) -> None:
    client.add(name, data)
    found = site_checks.check_cluster(client, site_checks.local_sites({"www.example.org": "/www"}))
    assert [(each.where, each.code) for each in found] == [(name, code) for code in codes]
    assert "secret" not in repr(found)


@pytest.mark.parametrize(("bound", "most"), [("NAMES_MAX", 1), ("FILES_MAX", 2)])
def test_cluster_check_covers_known_site_roots_despite_its_limits(
    client: FakeClient, monkeypatch: pytest.MonkeyPatch, bound: str, most: int
) -> None:
    monkeypatch.setattr(site_checks, bound, most)
    for root in "abz":
        client.add(f"/{root}/_redirects")
    found = site_checks.check_cluster(client, site_checks.local_sites({"z.example.org": "/z"}))
    assert {each.where for each in found} == {"/a/_redirects", "/z/_redirects"}


def test_cluster_check_stops_at_the_first_unreadable_page(client: FakeClient) -> None:
    client.add("/_headers")
    client.add("/_redirects")
    client.raises = errors.Unavailable("no live server holds it")
    assert [each.code for each in site_checks.check_cluster(client, site_checks.local_sites({}))] == [
        "rules-unread"
    ]


def test_site_checks_can_be_imported_without_http_libraries() -> None:
    code = "import sys; sys.modules.update(granian=None, werkzeug=None); import dws.doctor.site_checks"
    assert subprocess.run([sys.executable, "-c", code], timeout=120, check=False).returncode == 0
