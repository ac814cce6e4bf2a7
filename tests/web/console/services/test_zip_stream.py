"""Writing a zip file in pieces."""

import asyncio
import io
import tracemalloc
import zipfile

import pytest

from dws.protocol.limits import MIB
from dws.web.console.services.downloads import Member, safe_paths, zip_pieces


async def each(*items):
    for item in items:
        yield item


@pytest.mark.parametrize(
    ("paths", "expected"),
    [
        ([".env", "ä/Talk:b c..txt"], [".env", "ä/Talk:b c..txt"]),
        (["..\\..\\a", "C:/a", ".. /a"], [".._.._a", "C_/a", "_/a"]),
        (["Icon\r", ".\x01./a"], ["Icon_", "._./a"]),
        (["a", "a (2)", "a/b"], ["a (3)", "a (2)", "a/b"]),
        (["a:.txt", "a\\.txt", "a_.txt"], ["a_ (2).txt", "a_ (3).txt", "a_.txt"]),
    ],
)
def test_paths_are_unique_and_stay_inside_the_folder(paths, expected):
    assert list(safe_paths(paths)) == expected


@pytest.mark.parametrize(("modified_at", "year"), [(0, 1980), (1.8e9, 2027), (1e11, 2107)])
def test_large_file_with_any_date_is_sent_in_pieces_as_zip64(monkeypatch, modified_at, year):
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


def test_zip_of_many_files_holds_little_memory_and_lists_them_all(tmp_path):
    paths, held_bytes = [f"día/IMG_{number}.jpg" for number in range(5050)], []

    async def members():
        for path in paths:
            yield Member(path, len(path.encode()), 1.8e9, each(path.encode()))

    async def write(file):
        await asyncio.to_thread(tracemalloc.start)
        try:
            async for piece in zip_pieces(members()):
                held_bytes.append(tracemalloc.get_traced_memory()[0])
                file.write(piece)
        finally:
            tracemalloc.stop()

    with (tmp_path / "a.zip").open("wb") as file:
        asyncio.run(write(file))
    assert max(held_bytes) < MIB
    with zipfile.ZipFile(tmp_path / "a.zip") as archive:
        assert [archive.read(it).decode() for it in archive.namelist()] == archive.namelist() == paths
