"""What a folder listing shows, and in how few questions it is made."""

import asyncio
import re
from functools import partial
from typing import Any

import pytest

from dws.balancer.core.events import Tick
from dws.protocol.messages import List, Listing, Record
from dws.protocol.urls import parse_version_path
from dws.web.base.sites.listing import Folder, list_folder, render_listing
from tests.balancer.desk import Desk
from tests.catalog.disk.decisions import decision


def record(name: str) -> Record:
    return Record(name, 1, bytes(16), 5, bytes(32), b"", "text/plain", 1_700_000_000.0, 1)


class Balancer:
    """A balancer that lists files, and so needs no delimiter."""

    def __init__(self, *names: str) -> None:
        self.names = sorted(names)

    async def ask(self, message: Any) -> Any:
        found = [name for name in self.names if name.startswith(message.prefix) and name > message.after]
        return Listing([record(name) for name in found[: message.limit]], len(found) > message.limit)


async def ask_desk(desk: Desk, message: List) -> Any:
    token = desk.ask(message)
    while token not in desk.answers:
        desk.happen(Tick())
    return desk.answers[token]


def listed(balancer: Balancer, prefix: str) -> Folder:
    return asyncio.run(list_folder(balancer.ask, prefix))


@pytest.mark.parametrize(
    ("prefix", "folders", "files"),
    [
        ("/", ["a-b", "a"], ["/z.txt"]),
        ("/a/", ["deep"], ["/a/1", "/a/2"]),
        ("/a/deep/", [], ["/a/deep/x"]),
        ("/nothing/", [], []),
    ],
)
def test_folder_listing_contains_only_direct_children(
    prefix: str, folders: list[str], files: list[str]
) -> None:
    desk = Desk()
    for name in ("/a/1", "/a/2", "/a/deep/x", "/a-b/y", "/z.txt"):
        desk.balancer.catalog.apply(decision(0, [record(name)]), [], desk.now)
    folder = asyncio.run(list_folder(partial(ask_desk, desk), prefix))
    assert (folder.folders, [file.name for file in folder.files]) == (folders, files)
    assert not folder.is_truncated


def test_listing_of_1100_folders_takes_two_balancer_requests() -> None:
    desk, asked = Desk(), []
    folders = [f"{number:04}" for number in range(1_100)]
    for name in ("/0500", "/_dws/s3/a", "/z", *(f"/{folder}/{file}" for folder in folders for file in "ab")):
        desk.balancer.catalog.apply(decision(0, [record(name)]), [], desk.now)

    async def ask(message: List) -> Any:
        asked.append(message)
        return await ask_desk(desk, message)

    found = asyncio.run(list_folder(ask, "/"))
    assert (found.folders, [file.name for file in found.files], len(asked)) == (folders, ["/0500", "/z"], 2)


def test_oversized_listing_is_truncated_with_a_notice() -> None:
    folder = listed(Balancer(*(f"/{number:05}" for number in range(12_000))), "/")
    assert folder.is_truncated and 10_000 <= len(folder.files) < 12_000
    assert "listing is truncated" in render_listing("/", folder)


def test_listing_escapes_names_and_percent_encodes_links() -> None:
    text = render_listing("/a/", Folder(["b c"], [record("/a/<script>&:.txt"), record("/a/c:d")]))
    assert "<script>" not in text and "&lt;script&gt;&amp;:.txt" in text
    assert re.findall('href="([^"]*)"', text) == ["./../", "./b%20c/", "./%3Cscript%3E&amp;:.txt", "./c:d"]


def test_internal_pages_are_excluded_from_listings_and_version_urls() -> None:
    parts = [f"/_dws/s3/parts/{number}" for number in range(1_500)]
    desk = Desk()
    for name in (*parts, "/a/b"):
        desk.balancer.catalog.apply(decision(0, [record(name)]), [], desk.now)
    assert asyncio.run(list_folder(partial(ask_desk, desk), "/")).folders == ["a"]
    assert parse_version_path("/_dws/version/c/1.1/a/b") and not parse_version_path(
        f"/_dws/version/c/1.1{parts[0]}"
    )
