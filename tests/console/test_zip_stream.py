"""Writing a zip file in pieces."""

import asyncio
import io
import zipfile

import pytest

from dws.console.services.zip_stream import Member, safe_paths, zip_pieces
from dws.protocol.limits import MIB


@pytest.mark.parametrize(
    ("paths", "expected"),
    [
        ([".env", "ä/Talk:b c..txt"], [".env", "ä/Talk:b c..txt"]),
        (["..\\..\\a", "C:/a", ".. /a"], [".._.._a", "C_/a", "_/a"]),
        (["a", "a (2)", "a/b"], ["a (3)", "a (2)", "a/b"]),
        (["a:.txt", "a\\.txt", "a_.txt"], ["a_ (2).txt", "a_ (3).txt", "a_.txt"]),
    ],
)
def test_paths_are_unique_and_stay_inside_the_folder(paths, expected):
    assert list(safe_paths(paths)) == expected


@pytest.mark.parametrize(("modified_at", "year"), [(0, 1980), (1.8e9, 2027), (1e11, 2107)])
def test_large_file_with_any_date_is_sent_in_pieces_as_zip64(monkeypatch, modified_at, year):
    async def each(*items):
        for item in items:
            yield item

    async def write():
        member = Member("a", 2 * MIB, modified_at, each(bytes(MIB), bytes(MIB)))
        return [piece async for piece in zip_pieces(each(member))]

    monkeypatch.setattr(zipfile, "ZIP64_LIMIT", MIB)
    pieces = asyncio.run(write())
    assert max(map(len, pieces)) < MIB + 100
    with zipfile.ZipFile(io.BytesIO(b"".join(pieces))) as archive:
        assert archive.read("a") == bytes(2 * MIB)
        assert archive.getinfo("a").date_time[0] == year
        assert archive.getinfo("a").extract_version == zipfile.ZIP64_VERSION
