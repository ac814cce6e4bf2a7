"""What a page's way over a slow line took, and what it may take.

What lives here: the figures, and their bounds. What must not: measuring (line_faults.py).

What the line needs is the time in which the page's bytes alone pass it.
"""

from typing import Final

from msgspec import Struct

from loadgen.reports.text import table

#: Times what the line needs, and so much more.
SLOWER_MOST: Final = 1.15
LATER_MOST_S: Final = 3.0
#: Of the page's own bytes, in its direction.
LINE_BYTES_MOST: Final = 1.05
#: How long a holder may be silent before it is left, where one hangs.
SILENT_MOST_S: Final = 5.0
#: The slowest of several downloads at once, by their mean.
UNEVEN_MOST: Final = 1.3


class Transfer(Struct, kw_only=True):
    """needed_s: by the line. line_bytes: that passed it in the page's direction. hung: whether a holder did
    in the middle; silent_s: for how long nothing came then. error: why it did not end well; the figures are
    of the time until then."""

    what: str
    size_bytes: int
    needed_s: float
    took_s: float
    line_bytes: int
    hung: bool = False
    silent_s: float = 0.0
    error: str = ""

    def problems(self, slower: float = 1.0) -> list[str]:
        """What is over its bound. slower: how many times as long all may take, on a machine that has other
        work."""
        if self.error:
            return [f"{self.what}: {self.error}"]
        found = []
        silent_most_s = slower * SILENT_MOST_S
        most_s = slower * (SLOWER_MOST * self.needed_s + LATER_MOST_S) + (silent_most_s if self.hung else 0.0)
        if self.took_s > most_s:
            found.append(f"took {self.took_s:.1f} s (limit: {most_s:.1f} s)")
        # What a holder that hung had sent may have to come again.
        if self.line_bytes > LINE_BYTES_MOST * self.size_bytes and not self.hung:
            found.append(f"sent {self.line_bytes:,} bytes over the link for a payload of {self.size_bytes:,}")
        if self.silent_s > silent_most_s:
            found.append(f"took {self.silent_s:.1f} s to abandon a hung server (limit: {silent_most_s:g} s)")
        return [f"{self.what}: {each}" for each in found]


def uneven(took_s: list[float]) -> str:
    """What is wrong with downloads that shared a line; empty if nothing is."""
    share = max(took_s) * len(took_s) / sum(took_s)
    if share <= UNEVEN_MOST:
        return ""
    return f"the slowest of {len(took_s)} concurrent downloads took {share:.2f} times the mean"


def transfers_text(transfers: list[Transfer]) -> str:
    rows = [("", "bytes", "ideal time", "actual time", "bytes on the link")]
    for each in transfers:
        took = f"{each.took_s:.2f} s" + (f", stalled {each.silent_s:.2f} s" if each.hung else "")
        share = f"{each.line_bytes / each.size_bytes:.3f}"
        rows.append((each.what, f"{each.size_bytes:,}", f"{each.needed_s:.2f} s", took, share))
    return table(rows, left=(0,))
