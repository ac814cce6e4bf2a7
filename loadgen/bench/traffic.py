"""Generation of HTTP requests that resemble those of browsers. This module does no I/O.

All random choices have fixed seeds, so every server gets the same pages in the same order.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, urlsplit

VISITORS: Final = 5_000

# These lengths have no common factor, so the combinations of page, referrer and visitor do not repeat.
PAGE_DRAWS: Final = 200_000
_REFERRER_DRAWS: Final = 10_007
_VISITOR_DRAWS: Final = 50_021

_PLATFORMS: Final = {
    "Windows": "Windows NT 10.0; Win64; x64",
    "macOS": "Macintosh; Intel Mac OS X 10_15_7",
    "Linux": "X11; Linux x86_64",
}
_LANGUAGES: Final = ("en-US,en;q=0.9", "en-GB,en;q=0.9", "de-DE,de;q=0.9,en;q=0.8", "ja,en-US;q=0.9,en;q=0.8")


@dataclass(frozen=True)
class Traffic:
    """An endless sequence of requests. Each request joins the next text of each column.

    Every column starts again when it ends. This lets wrk build distinct requests at little cost.
    """

    columns: tuple[Sequence[str], ...]


def draw_by_zipf(paths: Sequence[str], count: int = PAGE_DRAWS) -> list[str]:
    """Draw paths so that the path of rank n has weight 1/n. Ranks are independent of names and sizes."""
    rng = random.Random("zipf")
    ranked = rng.sample(sorted(paths), len(paths))
    return rng.choices(ranked, [1 / rank for rank in range(1, len(ranked) + 1)], k=count)


def draw_evenly(paths: Sequence[str], count: int = PAGE_DRAWS) -> list[str]:
    return random.Random("even").choices(paths, k=count)


class Browsers:
    """The visitors of one site on one server.

    Args:
        url: The site's URL, without a trailing slash.
        referring_paths: The pages that link to the requested files.
    """

    def __init__(self, url: str, referring_paths: Sequence[str]) -> None:
        self._parts = urlsplit(url)
        rng = random.Random("visitors")
        visitors = [_visitor_fields(rng) for _ in range(VISITORS)]
        self._visitors = rng.choices(visitors, k=_VISITOR_DRAWS)
        referrers = draw_by_zipf(referring_paths, _REFERRER_DRAWS)
        self._referrers = [f"Referer: {url}{quote(path)}\r\n" for path in referrers]

    def traffic(self, paths: Sequence[str]) -> Traffic:
        """Return GET requests for the images at `paths`, in order."""
        fields = {path: self._page_fields(path) for path in set(paths)}
        return Traffic(([fields[path] for path in paths], self._referrers, self._visitors))

    def _page_fields(self, path: str) -> str:
        return (
            f"GET {self._parts.path}{quote(path)} HTTP/1.1\r\n"
            f"Host: {self._parts.netloc}\r\n"
            "Connection: keep-alive\r\n"
            "Accept: image/avif,image/webp,image/apng,image/svg+xml,image/*,*/*;q=0.8\r\n"
            "Sec-Fetch-Site: same-origin\r\nSec-Fetch-Mode: no-cors\r\nSec-Fetch-Dest: image\r\n"
        )


def _visitor_fields(rng: random.Random) -> str:
    """Return the header lines that are the same in all requests of one visitor, and the final empty line."""
    platform, version = rng.choice(list(_PLATFORMS)), rng.randrange(124, 132)
    cookies = [f"_ga=GA1.1.{rng.getrandbits(30)}.{rng.getrandbits(31)}", f"session={rng.randbytes(16).hex()}"]
    return (
        f"User-Agent: Mozilla/5.0 ({_PLATFORMS[platform]}) AppleWebKit/537.36 (KHTML, like Gecko) "
        f"Chrome/{version}.0.0.0 Safari/537.36\r\n"
        f'sec-ch-ua-platform: "{platform}"\r\n'
        "Accept-Encoding: gzip, deflate, br, zstd\r\n"
        f"Accept-Language: {rng.choice(_LANGUAGES)}\r\n"
        f"Cookie: {'; '.join(cookies)}\r\n\r\n"
    )
