"""Frames at the end of segments: what is read of them, and what a crash or a disk leaves."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from dws.protocol.limits import MIB
from dws.stores.pages import segments
from dws.stores.pages.segments import RECENT_NAME, FramePosition, Segments, unpack_extent
from tests.stores.pages.samples import spoil_byte

START = FramePosition()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "segments"


def opened(path: Path, position: FramePosition = START) -> tuple[Segments, list[bytes]]:
    """Read on from there; and what the frames say."""
    # An incomplete write has no note, and a power failure can take those of the others.
    (path.parent / RECENT_NAME).unlink(missing_ok=True)
    found = Segments(path)
    return found, [frame.metadata for frame in found.resume(position)]


def append(to: Segments, text: bytes, *pages: bytes) -> list[bytes]:
    draft = to.draft()
    extents = [draft.add(page) for page in pages]
    to.append(draft, text)
    return extents


@pytest.fixture
def three(path: Path) -> Iterator[tuple[Segments, list[bytes]]]:
    """Three frames, and the extents of their pages."""
    made, _ = opened(path)
    extents = [
        extent for number in b"123" for extent in append(made, b"text %c" % number, b"a" * number, b"b")
    ]
    yield made, extents
    made.close()


def test_pages_are_readable_immediately_and_frames_survive_a_reopen(
    three: tuple[Segments, list[bytes]],
) -> None:
    made, extents = three
    assert [made.read(*unpack_extent(extent)) for extent in extents] == [
        b"a" * 49,
        b"b",
        b"a" * 50,
        b"b",
        b"a" * 51,
        b"b",
    ]
    again, texts = opened(made.directory)
    assert texts == [b"text 1", b"text 2", b"text 3"]
    assert again.end == made.end
    assert [again.read(*unpack_extent(extent)) for extent in extents] == [
        made.read(*unpack_extent(extent)) for extent in extents
    ]
    assert opened(made.directory, made.end)[1] == []


def test_truncated_last_frame_is_discarded_on_open(path: Path) -> None:
    made, _ = opened(path)
    append(made, b"first", b"page")
    whole = made.end.offset
    append(made, b"second", b"other page")
    content = made.path(0).read_bytes()[: made.end.offset]
    for size in range(whole, len(content)):
        # Cut off, and with nothing where the rest should be.
        for left in (content[:size], content[:size] + bytes(len(content) - size)):
            made.path(0).write_bytes(left)
            again, texts = opened(path)
            assert texts == [b"first"]
            assert made.path(0).stat().st_size == whole
            append(again, b"third", b"!")
            assert opened(path)[1] == [b"first", b"third"]
    made.close()


def test_interrupted_first_write_of_a_segment_is_deleted_but_stray_files_are_not(path: Path) -> None:
    path.mkdir()
    strays = [path / "00000000", path / "00000002"]
    for stray in strays:
        stray.write_text("mine")
    made, _ = opened(path)
    append(made, b"first")
    made.rotate()
    append(made, b"second", b"page" * 200)
    made.close()
    content = made.path(3).read_bytes()
    for left in (b"", content[:3], content[:-1], bytes(512) + content[512:]):
        made.path(3).write_bytes(left)
        again, texts = opened(path)
        assert (texts, again.damaged, made.path(3).exists()) == ([b"first"], set(), False)
    assert {stray.read_text() for stray in strays} == {"mine"}


def test_small_frames_are_written_into_preallocated_space(path: Path) -> None:
    made, _ = opened(path)
    sizes = set()
    for _ in range(100):
        append(made, b"text", bytes(1000))
        sizes.add(made.path(0).stat().st_size)
    assert len(sizes) == 1
    append(made, b"text", bytes(MIB))
    assert made.path(0).stat().st_size == made.end.offset
    append(made, b"text", b"a")
    assert made.path(0).stat().st_size > made.end.offset
    # As after kill -9.
    again, texts = opened(path)
    assert (len(texts), again.end) == (102, made.end)
    append(again, b"text", b"a")
    again.close()
    assert again.path(0).stat().st_size == again.end.offset
    made.close()


def test_damaged_frame_before_valid_frames_is_skipped_without_truncating(
    three: tuple[Segments, list[bytes]],
) -> None:
    made, _ = three
    content = bytearray(made.path(0).read_bytes())
    content[15] ^= 1
    made.path(0).write_bytes(content)
    again, texts = opened(made.directory)
    assert (texts, again.damaged, again.end) == ([b"text 2", b"text 3"], {0}, made.end)


def test_search_for_the_next_frame_ignores_frames_in_page_content(path: Path) -> None:
    made, _ = opened(path)
    append(made, b"first")
    start = made.end.offset
    head = segments._HEAD.pack(b"dws5", 2, 0, 6) + bytes(16)
    forged = head + segments._metadata_digest(0, start + segments._FRONT_BYTES, head, b"forged") + b"forged"
    append(made, b"second", forged, made.path(0).read_bytes()[:start])
    append(made, b"third")
    made.close()
    spoil_byte(made.path(0), start)
    assert opened(path)[1] == [b"first", b"third"]


def test_externally_truncated_segment_loses_pages_but_appends_continue(
    three: tuple[Segments, list[bytes]],
) -> None:
    made, extents = three
    os.truncate(made.path(0), 100)
    again, texts = opened(made.directory, made.end)
    assert texts == []
    [extent] = append(again, b"new", b"page")
    assert again.read(*unpack_extent(extent)) == b"page"
    assert again.read(*unpack_extent(extents[-1])) == b""
    again.close()


def test_a_full_segment_is_followed_by_another(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 100)
    monkeypatch.setattr(segments, "_OPEN_MAX", 2)
    made, _ = opened(path)
    extents = [append(made, b"%d" % number, b"page" * 20)[0] for number in range(10)]
    assert len(os.listdir(path)) == 10
    assert {made.read(*unpack_extent(extent)) for extent in extents} == {b"page" * 20}
    assert opened(path)[1] == [b"%d" % number for number in range(10)]
    assert opened(path, FramePosition(7, 0, 7))[1] == [b"7", b"8", b"9"]
    made.remove(3)
    with pytest.raises(FileNotFoundError):
        made.read(*unpack_extent(extents[3]))
    # The first frame of a new segment may be the one that was cut off.
    os.truncate(made.path(9), 50)
    assert opened(path, FramePosition(7, 0, 7))[1] == [b"7", b"8"]
    made.close()


def test_append_on_a_full_disk_leaves_no_partial_frame(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    made, _ = opened(path)
    append(made, b"first")
    write = os.pwritev

    def no_room(descriptor: int, pieces: list[memoryview], offset: int) -> int:
        if offset > made.end.offset:
            raise OSError(28, "No space left on device")
        return write(descriptor, [pieces[0][:7]], offset)

    with monkeypatch.context() as patched:
        patched.setattr(os, "pwritev", no_room)
        with pytest.raises(OSError, match="No space left"):
            append(made, b"second")
    assert made.path(0).stat().st_size == made.end.offset
    append(made, b"third")
    assert opened(path)[1] == [b"first", b"third"]
    made.close()
