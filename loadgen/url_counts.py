"""Counts for each URL of a `--requests` file, with a bound on the number of URLs.

A URL here is a method and a path as the file has them: secrets are masked, and placeholders are not filled.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from loadgen.counting import Measured, tally_of
from loadgen.measured import Drops, UrlResult

#: The number of URLs that are counted separately. Each needs two histograms and a row in the report.
URLS_MAX: Final = 100
OTHER_URLS: Final = "other URLs"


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
    """A counter for each of the most frequent URLs. All other URLs share one counter."""

    def __init__(self, urls: Iterable[str]) -> None:
        super().__init__((url, UrlCounter()) for url in [*most_frequent(Counter(urls)), OTHER_URLS])

    def __missing__(self, url: str) -> UrlCounter:
        return self[OTHER_URLS]

    def results(self) -> list[UrlResult]:
        """Return the final counts. URLs that were not requested are included to preserve the file's order."""
        for counter in self.values():
            counter.turn()
        return [UrlResult(url, tally_of([counter]), counter.drops) for url, counter in self.items()]
