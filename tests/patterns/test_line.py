"""Lines: what is under way follows the rate and the distance, and only who brings nothing is silent.

`Link` is a line as simple as can be: bytes one after the other at a rate, and a way that takes its time.
Transfers ask over it as production does.
"""

import heapq
import itertools
from collections import deque
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from patterns.line import (
    FIRST_PATIENCE_S,
    KIB,
    MIB,
    NEAR_BYTES,
    PATIENCE_MAX_S,
    PIECE_MAX_BYTES,
    PIECE_MIN_BYTES,
    QUEUE_S,
    START_BYTES,
    Line,
    Share,
)


class Download:
    """A transfer of so many bytes. `took_s` is None until it has ended."""

    def __init__(self, line: Line, size_bytes: int, begins_at: float = 0.0) -> None:
        self.share = Share(line)
        self.size_bytes = self.left_bytes = self.owed_bytes = size_bytes
        self.begins_at = self.heard_at = begins_at
        self.took_s: float | None = None
        self.longest_silence_s = 0.0
        self.longest_wait_s = 0.0
        """From question to answer."""


class Link:
    """is_fair: connections take turns, as TCP has it; else all questions wait in one row."""

    def __init__(self, rate: float, way_s: float, downloads: list[Download], *, is_fair: bool = True) -> None:
        self._rate = rate
        self._way_s = way_s
        self._is_fair = is_fair
        self._waiting: dict[Any, deque[tuple[Download, int, float]]] = {}
        self._is_busy = False
        self._events: list[tuple[float, int, Any, tuple[Any, ...]]] = []
        self._order = itertools.count()
        for each in downloads:
            self._at(each.begins_at, self._ask, each)

    def run(self) -> None:
        while self._events:
            self._now, _, what, arguments = heapq.heappop(self._events)
            what(*arguments)

    def _at(self, when: float, what: Any, *arguments: Any) -> None:
        heapq.heappush(self._events, (when, next(self._order), what, arguments))

    def _ask(self, download: Download) -> None:
        while download.left_bytes and download.share.room() > 0:
            size = min(download.share.line.piece_bytes, download.left_bytes)
            download.left_bytes -= size
            download.share.ask(size)
            self._at(self._now + self._way_s, self._asked, download, size, self._now)

    def _asked(self, download: Download, size: int, asked_at: float) -> None:
        row = download.share.line if self._is_fair else None
        self._waiting.setdefault(row, deque()).append((download, size, asked_at))
        if not self._is_busy:
            self._send()

    def _send(self) -> None:
        self._is_busy = bool(self._waiting)
        if self._is_busy:
            row = next(iter(self._waiting))
            waiting = self._waiting.pop(row)
            download, size, asked_at = waiting.popleft()
            if waiting:
                self._waiting[row] = waiting
            sent_at = self._now + size / self._rate
            self._at(sent_at, self._send)
            self._at(sent_at + self._way_s, self._came, download, size, asked_at)

    def _came(self, download: Download, size: int, asked_at: float) -> None:
        download.longest_wait_s = max(download.longest_wait_s, self._now - asked_at)
        download.longest_silence_s = max(download.longest_silence_s, self._now - download.heard_at)
        download.heard_at = self._now
        download.share.came(size, asked_at, self._now)
        download.owed_bytes -= size
        if not download.owed_bytes:
            download.took_s = self._now - download.begins_at
        self._ask(download)


RATES = [64e3, 300e3, 1e6, 4e6, 20e6, 100e6]


@pytest.mark.parametrize("rate", RATES)
@pytest.mark.parametrize("round_trip_s", [0.0001, 0.001, 0.03, 0.1, 0.3])
def test_download_uses_nearly_the_full_link_rate(rate: float, round_trip_s: float) -> None:
    download = Download(Line(), int(rate * 10))
    Link(rate, round_trip_s / 2, [download]).run()
    assert download.took_s is not None
    assert download.took_s <= 1.05 * 10 + 5 * round_trip_s + QUEUE_S
    assert download.longest_silence_s < FIRST_PATIENCE_S


@pytest.mark.parametrize("rate", RATES)
def test_queueing_delay_stays_low_during_a_large_download(rate: float) -> None:
    line = Line()
    Link(rate, 0.005, [Download(line, int(rate * 10))]).run()
    later = Download(line, int(rate * 10))
    Link(rate, 0.005, [later]).run()
    assert later.longest_wait_s < 3 * QUEUE_S + PIECE_MIN_BYTES / rate


@pytest.mark.parametrize("rate", RATES)
@pytest.mark.parametrize("is_fair", [True, False])
@pytest.mark.parametrize("is_one_connection", [True, False])
def test_ten_concurrent_downloads_finish_at_about_the_same_time(
    rate: float, is_fair: bool, is_one_connection: bool
) -> None:
    one = Line()
    downloads = [Download(one if is_one_connection else Line(), int(rate * 2)) for _ in range(10)]
    Link(rate, 0.015, downloads, is_fair=is_fair).run()
    took = [each.took_s or 0.0 for each in downloads]
    assert max(took) <= 1.3 * sum(took) / len(took)
    assert max(took) < 1.1 * 20
    if is_fair and not is_one_connection:
        assert max(each.longest_silence_s for each in downloads) < FIRST_PATIENCE_S


def test_later_download_gets_a_fair_share_of_the_link() -> None:
    line = Line()
    downloads = [Download(line, 40 * MIB), Download(line, 4 * MIB, begins_at=3.0)]
    Link(4e6, 0.015, downloads).run()
    took_s = downloads[1].took_s
    assert took_s is not None and took_s < 1.3 * (2 * 4 * MIB / 4e6)


def test_line_adapts_to_an_increased_round_trip_time() -> None:
    """As when a phone leaves the house: from 1 ms to 300 ms."""
    line = Line()
    Link(20e6, 0.0005, [Download(line, 100_000_000)]).run()
    download = Download(line, 100_000_000)
    Link(20e6, 0.15, [download]).run()
    assert download.took_s is not None and download.took_s < 2 * 5


def test_small_requests_do_not_grow_the_window() -> None:
    line = Line()
    share = Share(line)
    for second in range(1000):
        share.ask(4 * KIB)
        share.came(4 * KIB, second, second + 0.001)
    assert line.window_bytes == START_BYTES and line.in_flight_bytes == line.users == 0


# -- silence ---------------------------------------------------------------------------


def test_arriving_piece_extends_the_silence_deadline() -> None:
    line = Line()
    share = Share(line)
    share.ask(PIECE_MIN_BYTES)
    share.ask(PIECE_MIN_BYTES)
    assert line.silent_at(10.0) == 10.0 + FIRST_PATIENCE_S
    share.came(PIECE_MIN_BYTES, 10.0, 11.5)
    assert line.silent_at(10.0) == 11.5 + PATIENCE_MAX_S, "an answer takes long here"


def test_request_overtaken_by_a_much_later_request_counts_as_lost() -> None:
    """The connection broke, and is there again: whoever waits for what was on the way waits in vain."""
    line = Line()
    share = Share(line)
    share.ask(5)
    share.ask(5)
    share.came(5, 12.0, 12.1)
    assert line.silent_at(10.0) < 10.0, "it is"
    assert line.silent_at(11.5) > 12.1, "and this is not"


def test_reset_restores_the_initial_window_and_piece_size() -> None:
    line = Line()
    Link(100e6, 0.0005, [Download(line, 200_000_000)]).run()
    assert line.window_bytes >= NEAR_BYTES and line.piece_bytes == PIECE_MAX_BYTES
    line.reset()
    assert (line.window_bytes, line.piece_bytes) == (START_BYTES, PIECE_MIN_BYTES)


# -- shares ----------------------------------------------------------------------------


@given(st.lists(st.tuples(st.integers(0, 3), st.sampled_from(["ask", "came", "end"])), max_size=60))
def test_line_tracks_in_flight_bytes_under_random_operations(steps: list[tuple[int, str]]) -> None:
    line = Line()
    shares = [Share(line) for _ in range(4)]
    owed: list[list[int]] = [[] for _ in shares]
    for now, (which, what) in enumerate(steps):
        share = shares[which]
        match what:
            case "ask" if share.room() > 0:
                size = line.piece_bytes * (which % 2)
                share.ask(size)
                owed[which].append(size)
            case "came" if owed[which]:
                share.came(owed[which].pop(0), now - 0.1, float(now))
            case "end":
                share.end()
                shares[which] = Share(line)
                for size in owed[which]:
                    share.came(size, now - 0.1, float(now))
                owed[which].clear()
        assert line.in_flight_bytes == sum(map(sum, owed))
        assert line.users == sum(map(bool, owed))
        assert all(each.room() > 0 for each, own in zip(shares, owed, strict=True) if not own)
