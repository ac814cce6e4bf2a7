"""What is asked of any HTTP server: from a URL, from flags, from a file."""

from pathlib import Path
from typing import Any

import pytest

from loadgen.http_requests import Messages, listed_origin, requests_of, whole_url
from loadgen.plan import PlanError


@pytest.mark.parametrize(
    ("url", "path", "authority", "port"),
    [
        ("http://host", "/", "host", 80),
        ("https://host:8443/a/", "/a/", "host:8443", 8443),
        ("http://[::1]:81/a%20b/ü?q=%C3%A4&x=ä&y", "/a%20b/%C3%BC?q=%C3%A4&x=%C3%A4&y", "[::1]:81", 81),
        ("http://bücher.example/", "/", "xn--bcher-kva.example:80", 80),
    ],
)
def test_url_is_split_into_encoded_path_authority_and_port(
    url: str, path: str, authority: str, port: int
) -> None:
    asked = requests_of(url)
    assert (asked.requests, asked.authority, asked.port) == ([("GET", path)], authority, port)


def test_url_defaults_to_http_and_loses_its_fragment() -> None:
    assert whole_url("localhost:8000/a?b#c") == "http://localhost:8000/a?b"
    assert whole_url("https://host/") == "https://host/"


def test_requests_file_specifies_methods_and_paths(tmp_path: Path) -> None:
    listed = tmp_path / "requests"
    listed.write_text("# a comment\n/a b\nGET /path?query=1 HTTP/1.1\n\npost /form \n", encoding="utf-16")
    asked = requests_of("http://h:1", body="x", listed=listed)
    assert asked.requests == [("GET", "/a%20b"), ("GET", "/path?query=1"), ("POST", "/form")]
    messages = Messages(asked).at(range(3))
    assert [message.data.endswith(b"\r\n\r\nx") for message in messages] == [False, False, True]


def test_a_file_of_requests_may_list_full_urls(tmp_path: Path) -> None:
    lines = ["/first", "http://h/a?b=1#top", "HTTP://H:80", "http://h?q=1", 'POST http://h/c {"tag": "#1"}']
    (listed := tmp_path / "requests").write_text("\r\n".join(lines))
    asked = requests_of(listed_origin(listed), listed=listed)
    assert [path for _, path in asked.requests] == ["/first", "/a?b=1", "/", "/?q=1", "/c"]
    assert (asked.host, asked.requests[4][0], asked.bodies) == ("h", "POST", {4: b'{"tag": "#1"}'})


def test_plain_words_after_a_space_belong_to_the_path(tmp_path: Path) -> None:
    (listed := tmp_path / "requests").write_text("POST /search?q=red shoes\n")
    assert requests_of("http://h:1", listed=listed).requests == [("POST", "/search?q=red%20shoes")]


def test_request_body_can_be_read_from_a_file(tmp_path: Path) -> None:
    (tmp_path / "body").write_bytes(b"\xff\r\n")
    asked = requests_of("http://h:1", body=f"@{tmp_path / 'body'}")
    assert (asked.requests, asked.body) == ([("POST", "/")], b"\xff\r\n")


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"url": "ftp://h"}, "invalid URL"),
        ({"url": "http://h:x"}, "invalid URL"),
        ({"url": "http://h:0"}, "invalid URL"),
        ({"url": "http://me:a/b@h"}, "%2F"),
        ({"headers": ["X"]}, "invalid header"),
        ({"headers": ["X: a\r\nY: b"]}, "invalid header"),
        ({"headers": ["Content-Length: 1"]}, "computed from the body"),
        ({"method": "G T"}, "invalid HTTP method"),
        ({"body": "@/nowhere"}, "cannot read the body file"),
        ({"listed": "GET"}, "line 2: invalid request 'GET'"),
        ({"listed": "http://other/a"}, "line 2: http://other is not http://h; one run tests only one server"),
        ({"listed": "https://h/a"}, "line 2: https://h is not http://h"),
        ({"listed": "http://me:secret@h/a"}, "line 2: a URL in the file cannot have credentials"),
        ({"listed": ""}, "no requests"),
        ({"listed": "/a", "url": "http://h/b"}, "remove --method and the URL's path"),
    ],
)
def test_invalid_request_options_are_refused_with_the_cause(
    tmp_path: Path, given: dict[str, Any], said: str
) -> None:
    if "listed" in given:
        (tmp_path / "requests").write_text(f"\n{given['listed']}\n")
        given = {**given, "listed": tmp_path / "requests"}
    with pytest.raises(PlanError, match=said):
        requests_of(**{"url": "http://h", **given})


def test_each_request_template_cycles_through_the_data_rows(tmp_path: Path) -> None:
    (tmp_path / "requests").write_text('POST /items {"id": {id}}\nGET /items/{id}\n')
    (tmp_path / "rows").write_text("id\n1\né\n", encoding="utf-8")
    asked = requests_of("http://me:a%2Fb@h", listed=tmp_path / "requests", data=tmp_path / "rows")
    sent = [message.data.decode() for message in Messages(asked).at(range(5))]
    assert [text.split()[1] for text in sent] == ["/items", "/items/1", "/items", "/items/%C3%A9", "/items"]
    assert sent[2].endswith('application/json\r\nContent-Length: 12\r\n\r\n{"id": "é"}')
    assert sent[4] == sent[0]
    assert "Authorization: Basic bWU6YS9i\r\n" in sent[1]


def test_data_row_cannot_inject_a_header(tmp_path: Path) -> None:
    (tmp_path / "rows").write_text('id\n"1\nAdmin: yes"\n')
    with pytest.raises(PlanError, match="not allowed in an HTTP header"):
        requests_of("http://h", headers=["Id: {id}"], data=tmp_path / "rows")
