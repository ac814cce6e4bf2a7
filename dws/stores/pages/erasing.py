"""Removes the bytes of deleted pages from a page store's quarantine and segment files, in short steps.

The caller keeps the cursor, so every step can be repeated. Segments are rewritten by compaction and never
changed in place, so a crash loses nothing.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dws.errors import BadRequest
from dws.protocol.limits import INLINE_MAX_BYTES
from dws.protocol.messages import MalformedMessage, Wiped, encode
from dws.protocol.names import erasure_covers
from dws.runtime.files.checked_files import entries_of
from dws.runtime.files.store_directory import ASIDE_NAME, sync_directory
from dws.stores.interface import EraseStep, OpResult
from dws.stores.pages.page_log import UNREADABLE_FRAME, PageLocation, pages_in
from dws.stores.pages.quarantine import Quarantine
from dws.stores.pages.segments import Segments

#: How much one step examines. Uploads wait while it runs.
_STEP_QUARANTINED: Final = 100
_STEP_PAGES: Final = 2_000


class _InQuarantine(Struct, tag=True):
    after: str = ""


class _Searching(Struct, tag=True):
    segment: int
    offset: int = 0


class _Rewriting(Struct, tag=True):
    segment: int


_decode_cursor = msgspec.msgpack.Decoder(_InQuarantine | _Searching | _Rewriting).decode


class Eraser:
    """Searches the quarantine, and then the segments from the newest to the oldest. Writer thread only.

    Args:
        is_stored: Returns True if the store still has the small page with this index key.
        rewrite: Moves some live pages out of a segment, and deletes the segment once it has none. Returns
            why that is impossible, or "".
        delete_orphans: Deletes some of the files that a crash left behind. Returns True if none remain.
    """

    def __init__(
        self, path: Path, segments: Segments, quarantine: Quarantine, is_stored: Callable[[bytes], bool],
        rewrite: Callable[[int], str], delete_orphans: Callable[[], bool] = lambda: True,
    ) -> None:  # fmt: skip
        self._aside = path / ASIDE_NAME
        self._segments = segments
        self._quarantine = quarantine
        self._is_stored = is_stored
        self._rewrite = rewrite
        self._delete_orphans = delete_orphans

    def step(self, op: EraseStep) -> OpResult:
        try:
            cursor = _decode_cursor(op.after) if op.after else _InQuarantine()
        except MalformedMessage as error:
            return OpResult(code=BadRequest.code, text=f"invalid cursor of an erasure: {error}")
        self._quarantine.erase(op.unwanted)
        if not self._delete_orphans():
            wiped = Wiped(encode(cursor))
        elif isinstance(cursor, _InQuarantine):
            wiped = self._search_quarantine(op.target, cursor.after)
        elif cursor.segment not in self._segments.sizes:
            wiped = self._leave(cursor.segment)
        elif isinstance(cursor, _Searching):
            wiped = self._search_segment(op.target, cursor)
        elif obstacle := self._rewrite(cursor.segment):
            path = self._segments.path(cursor.segment)
            wiped = self._leave(cursor.segment, f"{path} cannot be rewritten: {obstacle}")
        else:
            wiped = Wiped(op.after)
        return OpResult(wiped=wiped)

    def _search_quarantine(self, target: str, after: str) -> Wiped:
        entries = self._quarantine.entries(after, _STEP_QUARANTINED)
        if not entries:
            return Wiped(encode(_Searching(self._segments.end.segment)))
        found = [page for page in entries.values() if page and erasure_covers(target, page.name)]
        remains = [
            f"{self._quarantine.directory / stem}.page belongs to an unknown page; inspect it and delete it"
            for stem, page in entries.items()
            if page is None
        ]
        return Wiped(encode(_InQuarantine(max(entries))), found, remains)

    def _search_segment(self, target: str, cursor: _Searching) -> Wiped:
        """Search for deleted pages of the target. A segment with an unreadable part may hold some too."""
        segment, offset, examined = cursor.segment, cursor.offset, 0
        rewriting = Wiped(encode(_Rewriting(segment)))
        try:
            for frame in self._segments.frames(segment, offset):
                pages = list(pages_in(frame))
                if frame.offset != offset or any(self._must_go(target, page) for page in pages):
                    return rewriting
                offset, examined = frame.end.offset, examined + 1 + len(pages)
                if examined >= _STEP_PAGES:
                    return Wiped(encode(_Searching(segment, offset)))
        except UNREADABLE_FRAME:
            return rewriting
        return rewriting if offset < self._segments.sizes[segment] else self._leave(segment)

    def _must_go(self, target: str, page: PageLocation) -> bool:
        if page.record and page.record.size > INLINE_MAX_BYTES:
            return False
        return (page.name is None or erasure_covers(target, page.name)) and not self._is_stored(page.key)

    def _leave(self, segment: int, *remains: str) -> Wiped:
        """Continue with the next older segment, or finish."""
        if older := [each for each in self._segments.sizes if each < segment]:
            return Wiped(encode(_Searching(max(older))), remains=list(remains))
        sync_directory(self._segments.directory)
        if any(each.name[0].isdecimal() for each in entries_of(self._aside)):
            remains += (f"{self._aside} holds damaged stores; delete them once `dws doctor` is healthy",)
        return Wiped(b"", remains=list(remains))
