"""Patterns that exclude files from an upload, in .gitignore syntax, relative to the uploaded directory.

    *.bak       any file or directory with a matching name, at any depth
    /drafts     only at the top level; any slash except a trailing one anchors a pattern
    build/      directories only
    a/**/z      any number of directories in between
    !keep.bak   include this file, although an earlier pattern excluded it

Unlike in .gitignore, a pattern may start with `#`. Nothing below an excluded directory can be included again.
On Windows, a backslash also separates directories, unless it escapes a bracket.
"""

import re
import sys
from collections.abc import Sequence

from dws.errors import ConfigError
from dws.sdk.inputs.local_names import composed


def _gitignore_line(pattern: str) -> str:
    if sys.platform == "win32":
        # Such a pattern would match nothing, and so the files would be published.
        if re.match(r"!?[A-Za-z]:", pattern):
            raise ConfigError(f"cannot exclude {pattern!r}: write it relative to the uploaded directory")
        pattern = re.sub(r"^\.\\|\\(?![\[\]])", "/", pattern)
    return composed(f"\\{pattern}" if pattern.startswith("#") else pattern)


class IgnorePatterns:
    """A list of exclude patterns, in which later ones win. Raises ConfigError for an invalid pattern."""

    def __init__(self, patterns: Sequence[str] = ()) -> None:
        self._spec = None
        if not patterns:
            return
        from pathspec import GitIgnoreSpec  # imported lazily, because most uploads exclude nothing

        lines = [_gitignore_line(pattern) for pattern in patterns]
        for pattern, line in zip(patterns, lines, strict=True):
            try:
                is_empty = all(each.include is None for each in GitIgnoreSpec.from_lines([line]).patterns)
            except ValueError as error:
                raise ConfigError(f"cannot exclude {pattern!r}: {error}") from None
            if is_empty:
                raise ConfigError(f"cannot exclude {pattern!r}: it matches nothing")
        self._spec = GitIgnoreSpec.from_lines(lines)

    def names(self, path: str, *, is_directory: bool = False) -> bool:
        """Return True if the patterns match this relative path itself, ignoring its parent directories."""
        return self._spec is not None and self._spec.match_file(composed(path) + "/" * is_directory)

    def covers(self, path: str) -> bool:
        """Return True if the patterns match this file or one of its parent directories."""
        if self._spec is None:
            return False
        ends = [end for end, letter in enumerate(path) if letter == "/"]
        return any(self.names(path[:end], is_directory=True) for end in ends) or self.names(path)
