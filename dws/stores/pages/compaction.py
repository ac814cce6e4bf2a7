"""Compaction of segments, the append-only files that hold small pages, to reclaim deleted pages' space.

A segment without live pages is simply deleted. Once garbage exceeds WASTE_SHARE, live pages are copied out of
the segments with the most garbage, in steps whose size the caller chooses. A large page's metadata moves in
the same way. Compaction also empties damaged segments, and migrates the pages of earlier formats.
"""

import logging
from collections.abc import Callable, Iterator
from typing import Final

from dws.protocol.limits import INLINE_MAX_BYTES, MIB
from dws.protocol.messages import Record
from dws.stores.pages import segments
from dws.stores.pages.page_index import Edits, LiveBytes, needs_second_copy
from dws.stores.pages.page_log import UNREADABLE_FRAME, FrameMetadata, pages_in
from dws.stores.pages.page_tables import PageRows, has_digest, inline_key, record_key_of
from dws.stores.pages.segment_scan import read_content
from dws.stores.pages.segments import NO_SEGMENT, Draft, Segments, unpack_extent
from dws.stores.repairs import report_repair

_log = logging.getLogger("dws.store")

#: The tolerated fraction of garbage in all segments together.
WASTE_SHARE: Final = 1 / 3
#: An idle store keeps this much garbage, however few pages it has.
_IDLE_WASTE_BYTES: Final = 4 * MIB
#: The cost, in bytes of the move budget, of examining one page even if it is not moved.
_SCAN_COST_BYTES: Final = 256


class Compactor:
    """Reclaims disk space by moving live pages out of segment files that contain deleted pages. Only the
    methods `waste` and `bytes_to_move` may be called outside the writer thread."""

    def __init__(
        self, of: Segments, live: LiveBytes, all_keys: Callable[[], Iterator[bytes]],
        note_damage: Callable[[Record], None],
    ) -> None:  # fmt: skip
        self._segments = of
        self._live = live
        self._all_keys = all_keys
        self._note_damage = note_damage
        self._victim = 0  # the segment that is being emptied
        self._left: Iterator[bytes] | None = None
        self._is_scanning_index = False
        self._lost = 0  # the pages of the victim that cannot be moved
        self._has_read_error = False  # some of those pages may be intact
        self._finished: list[tuple[int, int]] = []  # this transaction's victims, with their lost pages
        self.has_room = False
        """True if the disk has room for rewriting a segment without garbage."""
        # Segments whose remaining pages are damaged or unreadable. Any thread may clear this set.
        self.stuck: set[int] = set()
        self.required: set[int] = set()
        """Segments to empty next, however little garbage they have. They must not be the active one."""

    def waste(self) -> int:
        """Return the number of bytes that compaction could reclaim."""
        return max(0, self._segments.bytes - self._live.bytes)

    def is_mostly_waste(self) -> bool:
        """Return True if an idle store should reclaim all of its garbage, also that in the active segment."""
        # The tombstones of a stuck segment would be copied again and again.
        return not self.stuck and self.waste() > max(_IDLE_WASTE_BYTES, self._live.bytes)

    def bytes_to_move(self) -> int | None:
        """Return the live bytes in the segment that is being emptied, or None if there is no such segment."""
        return None if self._left is None else self._live.by_segment.get(self._victim, 0)

    def is_wanted(self, *, all_waste: bool = False) -> bool:
        return self._left is not None or self._choose(None, all_waste=all_waste) is not None

    def ends_in_waste(self) -> bool:
        """Return True if deleted pages waste enough of the newest segment (data file) to compact it."""
        last = self._segments.end.segment
        size_bytes = self._segments.sizes.get(last, 0)
        return self._live.by_segment.get(last, 0) < size_bytes * (1 - WASTE_SHARE / 2)

    def restart_scan(self) -> None:
        """Restart the search for pages to compact. Call this after a compacting transaction was aborted."""
        self._left = None
        self.required.clear()
        self._finished.clear()

    def committed(self) -> None:
        """Record that the last transaction's compaction is durable, and report the repaired segments."""
        log = self._segments
        while self._finished:
            segment, lost = self._finished.pop()
            if segment == NO_SEGMENT:
                log.outdated.discard(segment)
            elif segment in log.damaged:
                log.outdated.add(segment)
                log.damaged.discard(segment)
                text = f"segment {segment:08x} was damaged, and its metadata was restored from the index"
                gone = f"this server's copies of the files that were hit ({lost:,}); see `dws lost ls`"
                report_repair(log.directory.parent, text, gone if lost else "")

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
                self._victim, self._left = victim, self._keys_in(victim)
                self._is_scanning_index, self._lost, self._has_read_error = False, 0, False
            is_needed = self._victim == NO_SEGMENT or edits.live_in(self._victim)
            if is_needed and (key := next(self._left, None)) is not None:
                left_bytes -= _SCAN_COST_BYTES + self._move_page(edits, draft, entry, key)
            elif is_needed and not self._is_scanning_index:
                # Only the index knows the pages whose frames are damaged.
                self._left, self._is_scanning_index, self._lost = self._all_keys(), True, 0
            else:
                if edits.live_in(self._victim):
                    self.stuck.add(self._victim)
                self.required.discard(self._victim)
                if not (self._has_read_error and self._lost):
                    self._finished.append((self._victim, self._lost))
                self._left = None

    def _move_page(self, edits: Edits, draft: Draft, entry: FrameMetadata, key: bytes) -> int:
        """Move a page if it is in the victim. Return the number of bytes copied."""
        rows = edits.rows(key)
        if rows is None or (unpack_extent(rows.place)[0] if rows.place else NO_SEGMENT) != self._victim:
            return 0
        before_bytes = draft.data_bytes + edits.copied_bytes
        if not self.rewrite(edits, draft, entry, key, rows):
            self._lost += 1
            self._note_damage(rows.record)
        return draft.data_bytes + edits.copied_bytes - before_bytes + len(rows.digests)

    def rewrite(self, edits: Edits, draft: Draft, entry: FrameMetadata, key: bytes, rows: PageRows) -> bool:
        """Write a page into the commit being built. Return False if it is damaged or unreadable."""
        record = rows.record
        copy = edits.second_copy(key, record) if rows.place else None
        if not 0 < record.size <= INLINE_MAX_BYTES:
            data: bytes | None = b""
        elif rows.place:
            data = self._read(rows) if copy is None else copy
        else:
            data = (edits.get("inline", inline_key(key)) or b"")[: record.size].ljust(record.size)
        if data is None:
            return False
        edits.move(key, draft.add(data), rows)
        entry.kept.append((rows.encoded, rows.digests))
        if copy is None and needs_second_copy(record) and self.has_room:
            if record.size > INLINE_MAX_BYTES:
                data = read_content(self._segments.directory.parent, record, b"")
            edits.keep_second_copy(key, record, data)
        return True

    def _choose(self, edits: Edits | None, *, all_waste: bool) -> int | None:
        """Return the segment (data file) with the highest share of deleted data, or None if compaction is not
        worthwhile. Skip segments that have no live pages left after the pending changes in `edits`."""
        if self.required:
            return min(self.required)
        log = self._segments
        if self.has_room and (log.damaged or log.outdated):
            skipped = {log.end.segment, *self.stuck, *dict(self._finished)}
            for segment in (*sorted(log.damaged - skipped), *sorted(log.outdated - skipped)):
                if segment == NO_SEGMENT or segment in self._live.by_segment:
                    return segment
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

    def _keys_in(self, segment: int) -> Iterator[bytes]:
        try:
            for frame in self._segments.frames(segment):
                yield from (record_key_of(page.key) for page in pages_in(frame))
        except UNREADABLE_FRAME as error:
            _log.error("cannot read %s: %s", self._segments.path(segment), error)

    def _read(self, rows: PageRows) -> bytes | None:
        """Return a small page's content, or None if it is damaged or unreadable."""
        try:
            data = self._segments.read_in_order(*unpack_extent(rows.place))
        except OSError as error:
            self._has_read_error |= not isinstance(error, FileNotFoundError)
            return None
        is_suspect = self._victim in self._segments.damaged or len(data) != rows.record.size
        return None if is_suspect and not has_digest(data, rows.record) else data
