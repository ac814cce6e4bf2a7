"""Compares what two `_redirects` files keep from visitors, with rules such as `/drafts/* /404.html 404!`."""

from collections.abc import Iterable, Iterator
from typing import Final

from dws.access.site_rules import Redirect, Rewrite, Rules

#: Each file is compared for every origin that a rule is limited to, so their number needs a bound.
_ORIGINS_MAX: Final = 8


class BlockingChange:
    """A change of a site's `_redirects` file. All paths are relative to the site."""

    def __init__(self, before: bytes, after: bytes) -> None:
        self._before, self._after = Rules.parse(before), Rules.parse(after)
        self._origins = sorted({origin for origin, _ in self._before.denials})[:_ORIGINS_MAX]

    @property
    def had_blocking_rules(self) -> bool:
        return bool(self._origins)

    def opens_file(self, path: str, old_path: str) -> bool:
        """Return True if a file was blocked at `old_path`, and is served at `path` afterwards."""
        return any(
            _opens(
                self._before.target(old_path, "", page_exists=True, origin=origin),
                self._after.target(path, "", page_exists=True, origin=origin),
            )
            for origin in self._origins
        )

    def opened_app_paths(self, prefixes: Iterable[str]) -> Iterator[str]:
        """Yield the paths that were blocked, and reach an app afterwards. A prefix ends with a slash."""
        for prefix in prefixes:
            for origin, sample in self._before.denials:
                path = sample if f"{sample}/".startswith(prefix) else prefix
                request = path, "", prefix[:-1], origin
                if _opens(self._before.app_target(*request), self._after.app_target(*request)):
                    yield path


def _opens(before: Redirect | Rewrite | None, after: Redirect | Rewrite | None) -> bool:
    return before is not None and 400 <= before.status < 500 and (after is None or after.status == 200)
