"""What is left of a page that has no room in memory."""

import pytest

pytest.importorskip("werkzeug")

from dws.http.static.page_cache import CachedPage, PageCache
from dws.messages import Record

HEAD = [("etag", '"a"')]


def crowded_out(*, has_store: bool = True) -> PageCache:
    memory = PageCache(1, has_store=has_store)
    for name in ("/first", "/second"):
        page = CachedPage(Record(name, 1, bytes(16), 4, bytes(32), b"", "text/plain", 0.0, 1), b"page")
        page.keep_answer(name, None, HEAD, page.bodies[""])
        page.keep_answer(name, "gzip", HEAD, b"encoded")
        memory.keep(page)
    assert memory.get("/first", 1) is None
    return memory


def test_heads_stay_for_the_bytes_that_the_store_has() -> None:
    stored = crowded_out().stored("/first", 1)
    assert stored is not None and list(stored.heads) == [("/first", None)]
    assert crowded_out().stored("/first", 2) is None
    assert crowded_out(has_store=False).stored("/first", 1) is None


def test_they_go_with_the_rules_that_made_them() -> None:
    memory = crowded_out()
    memory.forget_answers()
    assert memory.stored("/first", 1) is None


def test_a_page_that_is_read_often_is_loaded_again() -> None:
    memory = crowded_out()
    assert sum(memory.stored("/first", 1) is not None for _ in range(200)) == 100


def test_the_keys_of_cached_responses_count_towards_the_limit() -> None:
    memory = PageCache(100_000)
    for name in ("/first", "/second"):
        page = CachedPage(Record(name, 1, bytes(16), 4, bytes(32), b"", "text/plain", 0.0, 1), b"page")
        page.keep_answer(name, "x" * 60_000, HEAD, page.bodies[""])
        memory.keep(page)
    assert memory.get("/first", 1) is None
    assert memory.get("/second", 1) is not None
