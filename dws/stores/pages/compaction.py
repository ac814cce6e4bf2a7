"""Compaction of segments, the append-only files that hold small pages, to reclaim deleted pages' space.

A segment without live pages is simply deleted. Once garbage exceeds WASTE_SHARE, live pages are copied out of
the segments with the most garbage, in steps whose size the caller chooses. Pages that the older store format
2 keeps inside LMDB are moved to segments too.
"""

import logging
from collections.abc import Iterator
from typing import Final

from dws.stores.pages import segments
from dws.stores.pages.page_index import Edits, LiveBytes
from dws.stores.pages.page_log import UNREADABLE_FRAME, FrameMetadata, PageLocation, pages_in
from dws.stores.pages.segments import Draft, Segments, unpack_extent

_log = logging.getLogger("dws.store")

#: The tolerated fraction of garbage in all segments together.
WASTE_SHARE: Final = 1 / 3
#: The cost, in bytes of the move budget, of examining one page even if it is not moved.
_SCAN_COST_BYTES: Final = 256


class Compactor:
    """Reclaims disk space by moving live pages out of segment files that contain deleted pages. Only the
    methods `waste` and `bytes_to_move` may be called outside the writer thread."""

    def __init__(self, of: Segments, live: LiveBytes, *, has_inline: bool) -> None:
        self._segments = of
        self._live = live
        # True if LMDB may still hold page content, as it did in store format 2.
        self._has_inline = has_inline
        # The key at which the scan of pages inside LMDB continues.
        self._inline_after = b""
        self._victim = 0
        self._left: Iterator[PageLocation] | None = None
        # Segments that cannot be emptied because part of them is unreadable.
        self.stuck: set[int] = set()
        self.required: set[int] = set()
        """Segments to empty next, however little garbage they have. They must not be the active one."""

    def waste(self) -> int:
        """Return the number of bytes that compaction could reclaim."""
        return max(0, self._segments.bytes - self._live.bytes)

    def bytes_to_move(self) -> int | None:
        """Return the live bytes in the segment that is being emptied, or None if there is no such segment."""
        return None if self._left is None else self._live.by_segment.get(self._victim, 0)

    def is_wanted(self, *, all_waste: bool = False) -> bool:
        return (
            self._has_inline or self._left is not None or self._choose(None, all_waste=all_waste) is not None
        )

    def ends_in_waste(self) -> bool:
        """Return True if deleted pages waste enough of the newest segment (data file) to compact it."""
        last = self._segments.end.segment
        size_bytes = self._segments.sizes.get(last, 0)
        return self._live.by_segment.get(last, 0) < size_bytes * (1 - WASTE_SHARE / 2)

    def restart_scan(self) -> None:
        """Restart the search for pages to compact. Call this after a compacting transaction was aborted."""
        self._left = None
        self.required.clear()
        self._inline_after = b""

    def move(
        self, edits: Edits, draft: Draft, entry: FrameMetadata, bytes_max: int, *, all_waste: bool = False
    ) -> None:
        """Copy about `bytes_max` bytes of live pages out of partly deleted segment files and into the commit
        being built (`draft`), so that those files can be deleted."""
        left_bytes = bytes_max
        while left_bytes > 0:
            if self._left is None:
                victim = self._choose(edits, all_waste=all_waste)
                if victim is None:
                    break
                self._victim, self._left = victim, self._pages(victim)
            located = next(self._left, None)
            if located is None:
                if edits.live_in(self._victim):
                    self.stuck.add(self._victim)
                self.required.discard(self._victim)
                self._left = None
                continue
            left_bytes -= _SCAN_COST_BYTES
            if (
                edits.get("places", located.key) == located.extent
                and (data := self._read(located.extent)) is not None
            ):
                self._put(edits, draft, entry, located.key, data)
                left_bytes -= len(data)
        if self._has_inline and left_bytes > 0:
            self._move_inline(edits, draft, entry, left_bytes)

    def _move_inline(self, edits: Edits, draft: Draft, entry: FrameMetadata, left_bytes: int) -> None:
        cursor = edits.txn.cursor(db=edits.tables.inline)
        more = cursor.set_range(self._inline_after)
        while more and left_bytes > 0:
            key = cursor.key()
            if edits.get("inline", key) is not None:
                data = cursor.value()
                self._put(edits, draft, entry, key, data)
                left_bytes -= len(data)
            left_bytes -= _SCAN_COST_BYTES
            self._inline_after = key + b"\0"
            more = cursor.next()
        self._has_inline = more

    def _put(self, edits: Edits, draft: Draft, entry: FrameMetadata, key: bytes, data: bytes) -> None:
        edits.move(key, draft.add(data))
        entry.moved.append((key, len(data)))

    def _choose(self, edits: Edits | None, *, all_waste: bool) -> int | None:
        """Return the segment (data file) with the highest share of deleted data, or None if compaction is not
        worthwhile. Skip segments that have no live pages left after the pending changes in `edits`."""
        if self.required:
            return min(self.required)
        if self.waste() <= (0 if all_waste else self._segments.bytes * WASTE_SHARE + segments.SEGMENT_BYTES):
            return None
        sizes, last = self._segments.sizes, self._segments.end.segment
        shares = [
            (live / sizes[segment], segment)
            for segment, live in self._live.by_segment.items()
            if segment not in self.stuck and segment != last and (edits is None or edits.live_in(segment))
        ]
        share, victim = min(shares, default=(1.0, 0))
        return victim if share < 1 - WASTE_SHARE / 2 else None

    def _pages(self, segment: int) -> Iterator[PageLocation]:
        try:
            for frame in self._segments.frames(segment):
                yield from pages_in(frame)
        except UNREADABLE_FRAME as error:
            _log.error("cannot compact %s: %s", self._segments.path(segment), error)

    def _read(self, extent: bytes) -> bytes | None:
        """Return a page's content, or None if it cannot be read completely and so cannot be moved."""
        try:
            segment, offset, size = unpack_extent(extent)
            data = self._segments.read(segment, offset, size)
        except OSError:
            return None
        return data if len(data) == size else None
