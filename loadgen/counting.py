"""What a thread counts of its requests: sums, latencies, failures, slice by slice.

What lives here: one thread's counts. What must not: clocks, when requests are made (threads, pipeline), the
shapes that a report is made of (measured).

Memory does not grow with the number of requests: latencies are histograms, failures one for each kind.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from loadgen.credentials import masked
from loadgen.failure_labels import message_of
from loadgen.histogram import Histogram, merged
from loadgen.http_connections import Dropped
from loadgen.measured import Drops, Failure, Tally, UrlResult, merge_failures
from loadgen.plan import Kind
from loadgen.scenarios import Done
from loadgen.shared import Shared, Slice

_TEXT_MAX: Final = 300
#: Kinds of failure; those beyond count as one. A service may put anything into an exception's `kind`.
_KINDS_MAX: Final = 100
_OTHERS: Final = "others"

#: The number of URLs that are counted separately. Each needs two histograms and a row in the report.
URLS_MAX: Final = 100
OTHER_URLS: Final = "other URLs"


class Measured:
    """What a thread counts of one kind of request. Its sums may be read while it counts."""

    def __init__(self) -> None:
        self.requests = self.pages = self.bytes = self.skipped = self.failed = 0
        self.failures: dict[str, Failure] = {}
        self.latency = Histogram()
        """Of the slices that are over: all, after the last `turn`."""
        self._open = Histogram()
        self._before = (0, 0, 0, 0)

    def succeeded(self, took_s: float, done: Done) -> None:
        self._open.record(took_s)
        self.requests += 1
        self.pages += done.pages
        self.bytes += done.bytes
        self.skipped += done.skipped

    def has_failed(self, error: Exception, at_s: float) -> None:
        self.failed += 1
        kind = str(getattr(error, "kind", type(error).__name__))
        label = error.label if isinstance(error, Dropped) else ""
        if (label or kind) not in self.failures and len(self.failures) >= _KINDS_MAX:
            kind, label = _OTHERS, ""
        known = self.failures.get(label or kind)
        if known is None:
            known = self.failures[label or kind] = Failure(kind, 0, at_s, one_line(error), label)
        known.count += 1

    def turn(self) -> Slice:
        """What came since the last turn."""
        now = (self.requests, self.failed, self.pages, self.bytes)
        part = Slice()
        part.requests, part.failed, part.pages, part.bytes = (
            sum_now - before for sum_now, before in zip(now, self._before, strict=True)
        )
        self._before = now
        if self._open.count:
            part.latency, self._open = self._open, part.latency
            self.latency.merge(part.latency)
        return part


def tally_of(measured: Sequence[Measured]) -> Tally:
    """Return the sum of these counts, each of which must have had its last `turn`."""
    return Tally(
        requests=sum(one.requests for one in measured),
        pages=sum(one.pages for one in measured),
        bytes=sum(one.bytes for one in measured),
        failures=merge_failures(failure for one in measured for failure in one.failures.values()),
        latency=merged(one.latency for one in measured).to_plain(),
        skipped=sum(one.skipped for one in measured),
    )


class ByKind(dict[Kind, Measured]):
    """Kinds of request → what was counted; made when it is first asked for."""

    def __missing__(self, kind: Kind) -> Measured:
        made = self[kind] = Measured()
        return made


class Counts:
    """All that one thread counts, into the slices that it shares. Moments are of the clock."""

    def __init__(self, shared: Shared) -> None:
        self.measured = ByKind()
        self.late = Histogram()
        """Open load: how long after its intended start each request was sent."""
        self.turn_s = 0.0
        """When the open slice is over: what ends later is not counted before a `turn`."""
        self._shared = shared
        self._slice_s = 0.0

    def begin(self) -> None:
        """The warm-up is over."""
        self._shared.begin_counting()
        self.turn_s = self._shared.start_s + self._shared.slice_ends_s(0.0)

    def succeeded(self, kind: Kind, begun_s: float, ended_s: float, done: Done) -> None:
        if ended_s >= self.turn_s:
            self.turn(ended_s)
        self.measured[kind].succeeded(ended_s - begun_s, done)

    def has_failed(self, kind: Kind, begun_s: float, ended_s: float, error: Exception) -> None:
        if ended_s >= self.turn_s:
            self.turn(ended_s)
        self.measured[kind].has_failed(error, begun_s - self._shared.start_s)

    def turn(self, now_s: float) -> None:
        """The open slice is over, and the one that holds this moment begins."""
        self.close()
        self._slice_s = now_s - self._shared.start_s
        self.turn_s = self._shared.start_s + self._shared.slice_ends_s(self._slice_s)

    def close(self) -> None:
        """All is counted."""
        for measured in self.measured.values():
            part = measured.turn()
            if part.requests or part.failed:
                self._shared.add(self._slice_s, part)


def one_line(error: Exception) -> str:
    """What an exception says, on one line of bounded length; its label if that is nothing."""
    return masked(" ".join(message_of(error).split()))[:_TEXT_MAX]


def most_frequent(urls: Counter[str]) -> list[str]:
    """Return the URLs that get their own row, in their original order."""
    chosen = {url for url, _ in urls.most_common(URLS_MAX)}
    return [url for url in urls if url in chosen]


class UrlCounter(Measured):
    """The counts of one URL."""

    def __init__(self) -> None:
        super().__init__()
        self.drops = Drops()


class UrlCounts(dict[str, UrlCounter]):
    """A counter for each of the most frequent URLs of a `--requests` file. All other URLs share one counter.

    A URL is a method and a path as the file has them: secrets are masked, and placeholders are not filled.
    """

    def __init__(self, urls: Iterable[str]) -> None:
        super().__init__((url, UrlCounter()) for url in [*most_frequent(Counter(urls)), OTHER_URLS])

    def __missing__(self, url: str) -> UrlCounter:
        return self[OTHER_URLS]

    def results(self) -> list[UrlResult]:
        """Return the final counts. URLs that were not requested are included to preserve the file's order."""
        for counter in self.values():
            counter.turn()
        return [UrlResult(url, tally_of([counter]), counter.drops) for url, counter in self.items()]
