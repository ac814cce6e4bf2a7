"""PUT as other programs send it: queries, types said unasked, ETags of compressed pages, dates, trailers."""

from collections.abc import Iterator

import pytest

from tests.http.test_uploads import Front, etag
from tests.launcher.launch import NodeCluster
from tests.launcher.nodes import QUICK


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeCluster]:
    running = NodeCluster(tmp_path_factory.mktemp("requests"), QUICK)
    try:
        running.begin(2)
        yield running
    finally:
        running.close()


@pytest.fixture(scope="module")
def front(running: NodeCluster) -> Iterator[Front]:
    front = Front(running.endpoint)
    yield front
    front.stop()


def test_query_string_is_not_part_of_the_page_name(running: NodeCluster, front: Front) -> None:
    assert front.put("/queried.html?v=1.1&not=1", b"x").status == 201
    running.check_stored("/queried.html", b"x")


@pytest.mark.parametrize(
    ("said", "stored"),
    [
        ("application/x-www-form-urlencoded", "text/html"),
        ("Application/X-WWW-Form-URLencoded; charset=UTF-8", "text/html"),
        ("application/json", "application/json"),
    ],
)
def test_form_urlencoded_content_type_is_replaced_by_the_guessed_type(
    running: NodeCluster, front: Front, said: str, stored: str
) -> None:
    assert front.put("/typed.html", b"x", f"Content-Type: {said}").status in (201, 204)
    with running.client() as client:
        [stat] = client.stat(["/typed.html"])
    assert stat is not None
    assert stat.record.content_type == stored


def test_multipart_form_returns_415_with_a_remedy(running: NodeCluster, front: Front) -> None:
    answer = front.put("/form.html", b"--x--", "Content-Type: multipart/form-data; boundary=x")
    assert (answer.status, "curl -T" in answer.text) == (415, True)
    assert running.holders("/form.html") == []


@pytest.mark.parametrize("coding", ["br", "gzip", "zstd"])
def test_etag_of_a_compressed_response_works_in_put_preconditions(front: Front, coding: str) -> None:
    name, old, new = f"/tag-{coding}", b"old", b"new"
    got = etag(old).removesuffix('"') + f'-{coding}"'
    assert front.put(name, old).status == 201
    assert front.put(name, new, f"If-None-Match: {got}").status == 412
    assert front.put(name, new, f"If-Match: W/{got}").status == 412
    assert front.put(name, new, f"If-Match: {got}").status == 204
    assert front.put(name, old, f"If-Match: {got}").status == 412


@pytest.mark.parametrize("date", ["Mon, 99999999999999999999 Nov 1995 00:00:00 GMT", "yesterday", "0"])
def test_invalid_if_unmodified_since_date_is_ignored(front: Front, date: str) -> None:
    front.put("/dated", b"old")
    assert front.put("/dated", b"new", f"If-Unmodified-Since: {date}").status == 204


@pytest.mark.parametrize("announced", [True, False])
def test_trailer_fields_are_no_part_of_the_page(running: NodeCluster, front: Front, announced: bool) -> None:
    headers = ["Transfer-Encoding: chunked", *(["Trailer: Digest"] if announced else [])]
    with front.wire() as wire:
        wire.head(f"PUT /trailed-{announced}", *headers)
        wire.send(b"3\r\nabc\r\n0\r\nDigest: x\r\n\r\n")
        answer = wire.answer()
    assert answer.status == 201
    with running.client() as client:
        assert client.get(f"/trailed-{announced}") == b"abc"


def test_malformed_chunked_body_returns_400_and_is_not_stored(running: NodeCluster, front: Front) -> None:
    with front.wire() as wire:
        wire.head("PUT /broken", "Transfer-Encoding: chunked")
        # A chunk whose length is none: the connection stands, the body is lost.
        wire.send(b"3\r\nabc\r\nzz\r\n")
        assert wire.answer().status == 400
    assert running.holders("/broken") == []


# -- from browsers


@pytest.mark.parametrize(
    ("host", "origin", "status"),
    [
        ("127.0.0.1:8080", "http://127.0.0.1:8080", 201),
        ("127.0.0.1:8080", "http://evil.test", 403),
        ("evil.test:8080", "http://evil.test:8080", 403),
    ],
)
def test_put_from_a_foreign_origin_returns_403(
    running: NodeCluster, front: Front, host: str, origin: str, status: int
) -> None:
    name = f"/by-{host}-{status}"
    with front.wire() as wire:
        lines = (f"PUT {name} HTTP/1.1", f"Host: {host}", f"Origin: {origin}", "Content-Length: 1", "", "x")
        wire.send("\r\n".join(lines).encode())
        answer = wire.answer()
    assert answer.status == status, answer.text
    assert bool(running.holders(name)) == (status == 201)
