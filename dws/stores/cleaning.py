"""Segments give their space back: the live pages of those with the most waste are appended anew.

What lives here: which segment is next, and which of its pages move. What must not: when that is done, and
deleting (page_store.py).

A segment whose pages were all dropped is deleted as it is. Of others WASTE_SHARE may be waste; beyond that,
pages move, as many bytes at a time as the caller allows. Pages that a store of format 2 has within LMDB move,
too.
"""

from collections.abc import Iterator
from typing import Final

from dws.stores import segments
from dws.stores.page_index import Edits, Live
from dws.stores.page_log import Entry, Lying, pages_in
from dws.stores.segments import Draft, Segments, unpack_extent

#: Of all bytes of the segments.
WASTE_SHARE: Final = 1 / 3
#: What it costs to look at a page that is wanted no more, in bytes.
_LOOK_BYTES: Final = 256


class Cleaner:
    """For the writer thread, but for `waste`. has_inline: whether LMDB may have bytes of pages."""

    def __init__(self, of: Segments, live: Live, *, has_inline: bool) -> None:
        self._segments = of
        self._live = live
        self._has_inline = has_inline
        # Up to this key, pages within LMDB were looked at.
        self._inline_after = b""
        self._victim = 0
        self._left: Iterator[Lying] | None = None
        # Something in them cannot be read, and so cannot move.
        self._stuck: set[int] = set()

    def waste(self) -> int:
        """Bytes that could be given back."""
        return max(0, self._segments.bytes - self._live.bytes)

    def is_wanted(self, *, all_waste: bool = False) -> bool:
        return (
            self._has_inline or self._left is not None or self._choose(None, all_waste=all_waste) is not None
        )

    def ends_in_waste(self) -> bool:
        """Whether pages of the last segment could move, if it were not the last."""
        last = self._segments.end.segment
        size_bytes = self._segments.sizes.get(last, 0)
        return self._live.by_segment.get(last, 0) < size_bytes * (1 - WASTE_SHARE / 2)

    def start_anew(self) -> None:
        """What was moved last was not: its transaction came to nothing."""
        self._left = None
        self._inline_after = b""

    def move(
        self, edits: Edits, draft: Draft, entry: Entry, bytes_max: int, *, all_waste: bool = False
    ) -> None:
        """Put pages at the end of a frame."""
        left_bytes = bytes_max
        while left_bytes > 0:
            if self._left is None:
                victim = self._choose(edits, all_waste=all_waste)
                if victim is None:
                    break
                self._victim, self._left = victim, self._pages(victim)
            lying = next(self._left, None)
            if lying is None:
                if edits.live_in(self._victim):
                    self._stuck.add(self._victim)
                self._left = None
                continue
            left_bytes -= _LOOK_BYTES
            if (
                edits.get("places", lying.key) == lying.extent
                and (data := self._read(lying.extent)) is not None
            ):
                self._put(edits, draft, entry, lying.key, data)
                left_bytes -= len(data)
        if self._has_inline and left_bytes > 0:
            self._move_inline(edits, draft, entry, left_bytes)

    def _move_inline(self, edits: Edits, draft: Draft, entry: Entry, left_bytes: int) -> None:
        cursor = edits.txn.cursor(db=edits.tables.inline)
        more = cursor.set_range(self._inline_after)
        while more and left_bytes > 0:
            key = cursor.key()
            if edits.get("inline", key) is not None:
                data = cursor.value()
                self._put(edits, draft, entry, key, data)
                left_bytes -= len(data)
            left_bytes -= _LOOK_BYTES
            self._inline_after = key + b"\0"
            more = cursor.next()
        self._has_inline = more

    def _put(self, edits: Edits, draft: Draft, entry: Entry, key: bytes, data: bytes) -> None:
        edits.move(key, draft.add(data))
        entry.moved.append((key, len(data)))

    def _choose(self, edits: Edits | None, *, all_waste: bool) -> int | None:
        """The segment with the largest share of waste; None if there is little in all of them. edits: what
        moves already."""
        if self.waste() <= (0 if all_waste else self._segments.bytes * WASTE_SHARE + segments.SEGMENT_BYTES):
            return None
        sizes, last = self._segments.sizes, self._segments.end.segment
        shares = [
            (live / sizes[segment], segment)
            for segment, live in self._live.by_segment.items()
            if segment not in self._stuck and segment != last and (edits is None or edits.live_in(segment))
        ]
        share, victim = min(shares, default=(1.0, 0))
        return victim if share < 1 - WASTE_SHARE / 2 else None

    def _pages(self, segment: int) -> Iterator[Lying]:
        for frame in self._segments.frames(segment):
            yield from pages_in(frame)

    def _read(self, extent: bytes) -> bytes | None:
        """None if it is not to be read as a whole: then it stays."""
        try:
            segment, offset, size = unpack_extent(extent)
            data = self._segments.read(segment, offset, size)
        except OSError:
            return None
        return data if len(data) == size else None
