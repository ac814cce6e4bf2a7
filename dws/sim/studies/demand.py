"""The request schedule for `dws sim whatif`, generated from a seed or read from a load test's trace file.

Every load-balancing policy gets the same schedule, so differences in the results come from the policies
alone. Arrivals are a Poisson process. Pages are chosen independently, either uniformly or by a Zipf
distribution (zipf:s), in which the n-th most popular page is requested 1/n^s as often as the first. A page's
popularity is independent of where it is stored.
"""

from array import array
from collections.abc import Callable, Iterable
from itertools import accumulate
from math import isfinite
from random import Random
from typing import Final

import msgspec
from msgspec import Struct

from dws.errors import ConfigError

ZIPF_MAX: Final = 10.0
PAGES_MAX: Final = 10_000_000
REQUESTS_MAX: Final = 20_000_000
TRACE_VERSION: Final = 1
#: The number of requests generated between two progress reports.
_CHUNK: Final = 50_000

Progress = Callable[[str, float], None]


class RequestSchedule:
    """A schedule of page requests: ascending `times` (seconds from 0) and the page index for each time."""

    def __init__(self, times: "array[float]", pages: "array[int]", page_count: int) -> None:
        self.times = times
        self.pages = pages
        self.page_count = page_count

    def __len__(self) -> int:
        return len(self.times)

    @property
    def duration_s(self) -> float:
        return self.times[-1] if self.times else 0.0

    @property
    def rate(self) -> float:
        """The mean number of requests per second."""
        return len(self.times) / self.duration_s if self.duration_s > 0 else 0.0


def zipf_exponent(skew: str) -> float | None:
    """Return the exponent of a `zipf:S` skew, or None for `uniform`. Raise ConfigError for other values."""
    if skew == "uniform":
        return None
    kind, _, number = skew.partition(":")
    try:
        exponent = float(number)
    except ValueError:
        exponent = -1.0
    if kind != "zipf" or not 0 < exponent <= ZIPF_MAX:
        raise ConfigError(f"skew must be 'uniform' or 'zipf:S' with S in (0, {ZIPF_MAX:g}], got {skew!r}")
    return exponent


def top_page_share(skew: str, page_count: int) -> float:
    """Return the fraction of all requests that go to the most popular page."""
    exponent = zipf_exponent(skew)
    if exponent is None:
        return 1 / page_count
    whole: float = sum(rank**-exponent for rank in range(1, page_count + 1))
    return 1 / whole


def generate(
    rate: float, requests: int, page_count: int, skew: str, rng: Random, progress: Progress
) -> RequestSchedule:
    """Generate a random schedule of `requests` requests, at `rate` per second, for `page_count` pages."""
    exponent = zipf_exponent(skew)
    by_rank = list(range(page_count))
    if exponent is not None:
        rng.shuffle(by_rank)
    weights = exponent and list(accumulate((rank + 1) ** -exponent for rank in range(page_count)))
    times, pages = array("d"), array("L")
    now = 0.0
    wait = rng.expovariate
    while len(times) < requests:
        count = min(_CHUNK, requests - len(times))
        for _ in range(count):
            now += wait(rate)
            times.append(now)
        pages.extend(rng.choices(by_rank, cum_weights=weights or None, k=count))
        progress("generating requests", len(times) / requests)
    return RequestSchedule(times, pages, page_count)


# Traces recorded by loadgen are JSON lines; see docs/guides/load-testing.md.


class _Header(Struct):
    trace: int


class _TraceRequest(Struct):
    at_s: float
    kind: str
    names: list[str]


def recorded(lines: Iterable[bytes], where: str) -> RequestSchedule:
    """Read the downloads of a loadgen trace as a request schedule, with one request per page name.

    Pages are numbered in name order, as in a directory upload. Raise ConfigError if the trace is invalid.
    """
    downloads: list[tuple[float, str]] = []
    decode = msgspec.json.Decoder(_TraceRequest).decode
    number = 0
    for number, line in enumerate(lines, 1):
        if number == 1:
            _check_header(line, where)
            continue
        try:
            each = decode(line)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise ConfigError(f"{where}, line {number}: {error}") from None
        if not (isfinite(each.at_s) and each.at_s >= 0):
            raise ConfigError(f"{where}, line {number}: at_s must be finite and at least 0, got {each.at_s}")
        if not each.names:
            raise ConfigError(f"{where}, line {number}: the request has no page names")
        if each.kind == "download":
            downloads += [(each.at_s, name) for name in each.names]
        if len(downloads) > REQUESTS_MAX:
            raise ConfigError(f"{where}, line {number}: too many page requests (limit: {REQUESTS_MAX:,})")
    if number == 0:
        raise ConfigError(f"{where} is empty; expected a trace recorded by loadgen")
    if len({at for at, _ in downloads}) < 2:
        raise ConfigError(f"{where} needs downloads at two different times to calculate a request rate")
    downloads.sort(key=lambda each: each[0])
    numbers = {name: page for page, name in enumerate(sorted({name for _, name in downloads}))}
    begin = downloads[0][0]
    times = array("d", (at - begin for at, _ in downloads))
    return RequestSchedule(times, array("L", (numbers[name] for _, name in downloads)), len(numbers))


def _check_header(line: bytes, where: str) -> None:
    try:
        version = msgspec.json.decode(line, type=_Header).trace
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise ConfigError(f"{where} is not a loadgen trace: its first line is not a trace header") from None
    if version != TRACE_VERSION:
        raise ConfigError(
            f"{where} is a trace of version {version}; this program reads version {TRACE_VERSION}"
        )
