"""Searching, sorting and paging a folder's entries."""

import asyncio

import pytest

from dws.errors import BadRequest, OverBound
from dws.web.console.services import file_sources
from dws.web.console.services.file_sources import Entry, Search, first_page, sorted_page


async def walk(entries, after=""):
    for entry in sorted(entries):
        if entry.name > after:
            yield entry


def all_names(page_after):
    pages = [asyncio.run(page_after(""))]
    while pages[-1].cursor:
        pages.append(asyncio.run(page_after(pages[-1].cursor)))
    return [entry.name for page in pages for entry in page.entries]


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("name", "z/ a9 A10 Äb b"),
        ("-name", "z/ b Äb A10 a9"),
        ("size", "z/ b a9 A10 Äb"),
        ("-date", "z/ A10 b a9 Äb"),
    ],
)
def test_sorted_pages_have_folders_first_and_each_entry_once(monkeypatch, order, expected):
    monkeypatch.setattr(file_sources, "PAGE_ENTRIES", 2)
    entries = [Entry("z/"), Entry("a9", 5, 2.1), Entry("A10", 5, 4), Entry("Äb", 5, 1), Entry("b", 0, 3)]
    assert all_names(lambda cursor: sorted_page(walk(entries), None, order, cursor)) == expected.split()


def test_sorting_refuses_too_many_entries_and_a_foreign_cursor():
    entries = [Entry(str(number)) for number in range(5_001)]
    assert asyncio.run(sorted_page(walk(entries[1:]), None, "name", "")).entries == entries[1:101]
    with pytest.raises(OverBound, match="limit: 5,000"):
        asyncio.run(sorted_page(walk(entries), None, "name", ""))
    with pytest.raises(BadRequest, match="cursor"):
        asyncio.run(sorted_page(walk([]), None, "name", "/a"))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("logo", ["Logos/", "Logos/old-LOGO.png"]),
        ("logos/a", ["Logos/a.png"]),
        ("MENÜ", ["menu\u0308.pdf"]),
        ("strasse", ["x/Straße"]),
        ("shop", []),
    ],
)
def test_search_finds_each_name_once_across_pages(monkeypatch, text, expected):
    monkeypatch.setattr(file_sources, "SEARCHED_MAX_FILES", 1)
    files = [
        Entry(f"/shop/{it}") for it in ("Logos/a.png", "Logos/old-LOGO.png", "menu\u0308.pdf", "x/Straße")
    ]
    assert asyncio.run(first_page(walk(files), Search("/shop/", text))).cursor == files[0].name
    found = all_names(lambda after: first_page(walk(files, after), Search("/shop/", text, after)))
    assert found == [f"/shop/{it}" for it in expected]
