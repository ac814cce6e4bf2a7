"""The access log: its lines, whose address they have, and its file."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from dws.errors import ConfigError
from dws.logs.entries import RequestEntry
from dws.runtime.processes import AccessLogSettings
from dws.settings.parsers import parse_proxies
from dws.web.server.access_log import WAITING_MAX, AccessLog, JsonAccessLog, LogFile, time_field
from dws.web.server.request_fields import HeaderFields


def line_of(
    fields: dict[str, str], proxies: str = "", client: str = "10.0.0.1", has_site: bool = False,
    has_host: bool = False, **request: str,
) -> str:  # fmt: skip
    usual = {"method": "GET", "path": "/", "query_string": "", "http_version": "1.1", "scheme": "http"}
    lines: Any = []
    scope = SimpleNamespace(**usual | request, headers=HeaderFields(fields))
    AccessLog(lines, parse_proxies(proxies), has_site, has_host).record(scope, client, 200, 3)
    return str(lines[0])


def test_timestamp_uses_the_apache_log_format() -> None:
    assert time_field(86_400 * 31 + 61) == "01/Feb/1970:00:01:01 +0000"


@pytest.mark.parametrize(
    ("asked", "told"),
    [
        ({}, '"GET / HTTP/1.1" 200 3'),
        ({"path": '/ä "\n?'}, "/%C3%A4%20%22%0A%3F HTTP"),
        ({"query_string": "Access_T%6Fken=x&api_key=y"}, "?Access_T%6Fken=REDACTED&api_key=REDACTED"),
        ({"query_string": "t=eyJhbG.eyJpc3.c2ln&author=ann"}, "?t=REDACTED&author=REDACTED "),
        ({"query_string": "a=1&t=dwskey:id:se/c&r@et"}, "?a=REDACTED&t=REDACTED HTTP"),
        ({"query_string": "t=dwskey%3Aid%3Asecret"}, "?t=REDACTED HTTP"),
        ({"query_string": "next=%2F%3Ft%3Ddwskey%253aid%253asecret"}, "?next=REDACTED HTTP"),
        ({"path": "/a/dwskey:id:secret"}, "/a/REDACTED HTTP"),
        ({"path": "/s/_dws-releases/preview/abc/a.html"}, "/preview/REDACTED/a.html HTTP"),
        ({"path": "/dwskeys.html"}, "/dwskeys.html HTTP"),
    ],
)
def test_request_line_is_logged_escaped_and_with_secrets_redacted(asked: dict[str, Any], told: str) -> None:
    assert told in line_of({}, **asked)


def test_logged_headers_are_escaped_and_credentials_are_redacted() -> None:
    line = line_of({"referer": "https://ann:x@a.test/?token=y", "user-agent": '\xc3\xa4"\x1b\\'})
    assert line.endswith(' "https://REDACTED@a.test/?token=REDACTED" "\\xC3\\xA4\\x22\\x1B\\x5C"\n')


@pytest.mark.parametrize("target", ["_dws-releases/preview/hidden/", "?dws-preview=hidden", "#otp=hidden"])
def test_referer_has_no_secret(target: str) -> None:
    assert "hidden" not in line_of({"referer": f"https://a.test/{target}"})


def test_access_key_tokens_are_redacted_from_logged_headers() -> None:
    line = line_of({"referer": "https://dwskey:id:sec@ret@a.test/", "user-agent": "a dwskey:id:secret b"})
    assert line.endswith(' "https://REDACTED" "a REDACTED b"\n')


@pytest.mark.parametrize(
    ("has_site", "site", "end"),
    [(False, "/a/", ""), (True, "/a/", ' "/a/"'), (True, "", ' "-"'), (True, '/ä"/', ' "/%C3%A4%22/"')],
)
def test_site_is_logged_as_the_last_field_if_enabled(has_site: bool, site: str, end: str) -> None:
    assert line_of({}, has_site=has_site, site=site).endswith(f' 200 3 "-" "-"{end}\n')


@pytest.mark.parametrize(
    ("host", "scheme", "start"),
    [
        ("Shop.Test.", "https", "shop.test:443"),
        ("shop.test:8080", "https", "shop.test:8080"),
        ("", "http", "-:80"),
        ("[::1]", "http", r"\x3A\x3A1:80"),
        ("me:secret@shop.test", "http", "shop.test:80"),
        ('a "<\n\x1bä:1 2', "http", r"a\x20\x22\x3C\x0A\x1B\xE4:80"),
    ],
)
def test_host_is_logged_as_the_first_field_if_enabled(host: str, scheme: str, start: str) -> None:
    assert line_of({"host": host}, has_host=True, scheme=scheme).startswith(f"{start} 10.0.0.1 - - [")
    assert line_of({"host": host}).startswith("10.0.0.1 - - [")


def json_line_of(fields: dict[str, str], **request: str) -> str:
    usual = dict.fromkeys(("raw_path", "query_string", "site", "bucket", "key", "reason", "proxy"), "")
    lines: Any = []
    forwarded = {"method": "GET", "is_forwarded": True}
    scope = SimpleNamespace(**usual | forwarded | request, headers=HeaderFields(fields))
    JsonAccessLog(lines, parse_proxies("10.0.0.1")).record(scope, "10.0.0.1", 403, 3)
    return str(lines[0])


def test_json_line_is_an_entry_of_the_request_log_with_three_more_fields() -> None:
    fields = {"host": "S3.test:9000", "x-forwarded-for": "192.0.2.7", "referer": "//a.test/?token=x"}
    line = json_line_of(fields, raw_path="/b/a", query_string="sig=x", bucket="b", key="app", reason="a\nb")
    assert '"proxy":"git.test/api#2"' in json_line_of({}, proxy="git.test/api#2")
    entry = msgspec.json.decode(line, type=RequestEntry)
    assert entry == RequestEntry(
        entry.at, entry.host, "192.0.2.7", "s3.test", "", "b", "GET", "/b/a?sig=REDACTED", 403, "app", r"a\nb"
    )
    assert line.startswith('{"kind":"request",')
    assert line.endswith(',"size_bytes":3,"referer":"//a.test/?token=REDACTED","user_agent":""}\n')


def test_the_longest_json_line_fits_a_pipe() -> None:
    long = "\U0001f600" * 9_000
    request = dict.fromkeys(("method", "raw_path", "query_string", "site", "bucket", "key", "reason"), long)
    line = json_line_of(dict.fromkeys(("host", "referer", "user-agent"), long), **request, proxy=long)
    assert len(line.encode()) <= 4096 and msgspec.json.decode(line)["status"] == 403


def test_the_longest_line_fits_a_pipe() -> None:
    long = "abc" + '"' * 9_000
    line = line_of({"referer": long, "user-agent": long}, path=long, method="M" * 9_000)
    assert len(line) < 4096
    assert (line.count('"'), line.count('\\"')) == (6, 0)
    fields = {"referer": long, "user-agent": long, "host": long}
    request = {"path": long, "method": "M" * 9_000, "site": long}
    assert len(line_of(fields, "", ":".join(["abcd"] * 8), has_site=True, has_host=True, **request)) < 4096


@pytest.mark.parametrize(
    ("proxies", "client", "forwarded", "visitor"),
    [
        ("", "10.0.0.1", "192.0.2.7", "10.0.0.1"),
        ("10.0.0.2", "10.0.0.1", "192.0.2.7", "10.0.0.1"),
        ("10.0.0.1", "10.0.0.1", "", "10.0.0.1"),
        ("10.0.0.1", "10.0.0.1", "192.0.2.7, unknown", "10.0.0.1"),
        ("10.0.0.1/8", "[::ffff:10.0.0.1]", "192.0.2.66, 192.0.2.7:80,10.1.1.1", "192.0.2.7"),
        ("10.0.0.1, [::1]", "[::1]", '2001:DB8::1%" x', "2001:db8::1"),
    ],
)
def test_logged_address_uses_x_forwarded_for_only_from_trusted_proxies(
    proxies: str, client: str, forwarded: str, visitor: str
) -> None:
    line = line_of({"x-forwarded-for": forwarded}, proxies=proxies, client=client)
    assert line.startswith(f"{visitor} - - [")


def test_bad_settings_name_their_cause(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--access-log-site requires an access log"):
        AccessLogSettings(has_site=True)
    with pytest.raises(ConfigError, match="--access-log-host requires an access log"):
        AccessLogSettings(has_host=True)
    with pytest.raises(ConfigError, match="--access-log-format requires an access log"):
        AccessLogSettings(format="json")
    with pytest.raises(ValueError, match="'nginx' is not an address or network"):
        parse_proxies("nginx")
    with pytest.raises(ConfigError, match=r"cannot write the access log .*: Is a directory"):
        LogFile(str(tmp_path))


def test_log_file_is_reopened_after_rotation_and_flushed_on_close(tmp_path: Path) -> None:
    path = tmp_path / "log"
    file = LogFile(str(path))
    file.append("one\n")
    file.flush()
    old = path.rename(tmp_path / "log.1")
    with file:
        file.append("two\n")
    assert (old.read_text(), path.read_text()) == ("one\n", "two\n")


def test_full_disk_is_reported_only_once(caplog: pytest.LogCaptureFixture) -> None:
    file = LogFile("/dev/full")
    for _ in range(2):
        file.append("one\n")
        file.flush()
    assert caplog.messages == ["dropping lines of the access log /dev/full: No space left on device"]


def test_lines_beyond_the_buffer_limit_are_dropped(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = LogFile(str(tmp_path / "log"))
    for _ in range(WAITING_MAX + 1):
        file.append("\n")
    file.flush()
    assert (tmp_path / "log").stat().st_size == WAITING_MAX
    assert "dropping lines" in caplog.text
