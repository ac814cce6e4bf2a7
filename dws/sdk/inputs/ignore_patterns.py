"""Patterns that exclude files from an upload, in .gitignore syntax, relative to the uploaded directory.

    *.bak       any file or directory with a matching name, at any depth
    /drafts     only at the top level; any slash except a trailing one anchors a pattern
    build/      directories only
    a/**/z      any number of directories in between
    !keep.bak   include this file, although an earlier pattern excluded it

Unlike in .gitignore, a pattern may start with `#`. Nothing below an excluded directory can be included again.
On Windows, a backslash also separates directories, unless it escapes a bracket.

A pattern may also be a local path into the directory, such as `./drafts`, `site/drafts/` or an absolute one.
"""

import os
import re
import sys
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dws.errors import ConfigError, ErrorReason
from dws.hazards import Hazard
from dws.protocol.names import folders_above
from dws.sdk.inputs.local_names import composed

if TYPE_CHECKING:
    from pathspec import GitIgnoreSpec

#: The parts of a pattern that only say where a name may be, and whether it is a directory.
_POSITION: Final = re.compile(r"\A(\.?/|\*\*/)+|(/\**)+\Z")
#: Two names are similar if they have this share of letters in common, as `drafts` and `darfts` do.
_SIMILAR: Final = 0.83


class PatternUse:
    """A record of the user's patterns that have matched nothing so far, or that have two meanings."""

    def __init__(self, patterns: Sequence[str] = ()) -> None:
        self._patterns = patterns
        self.unmatched = set(patterns)
        self.ambiguous: dict[str, str] = {}
        """For each pattern that is also a local path, the pattern that would match that path."""

    def warnings(self) -> list[str]:
        return [f"the exclude pattern {it!r} matches nothing" for it in sorted(self.unmatched)]

    def hazards(self, folder: str, names: Collection[str]) -> list[Hazard]:
        """Return the patterns that seem to be meant for some of the pages `names`, which are in `folder`."""
        hazards, start = [], len(folder.rstrip("/")) + 1
        for pattern, other in self.ambiguous.items():
            text = f"the exclude pattern {pattern!r} is both a local path and a path inside the directory"
            remedy = f"write {other!r} for the first, or {'/' + pattern.lstrip('/')!r} for the second"
            hazards.append(Hazard(ErrorReason.NO_EFFECT, text, (), remedy))
        patterns = sorted(it for it in self.unmatched if not it.startswith("!"))
        paths = {it[:-1] for name in names for it in folders_above(name)}.union(names) if patterns else ()
        for pattern in patterns:
            near = (it[start:] for it in _near_misses(pattern, paths) if len(it) > start)
            if missed := sorted(it for it in near if f"!{it}" not in self._patterns):
                text = f"the exclude pattern {pattern!r} matches nothing, but it resembles"
                remedy = f"correct or remove it, or keep each file with a pattern like {'!' + missed[0]!r}"
                hazards.append(Hazard(ErrorReason.NO_EFFECT, text, missed, remedy))
        return hazards


def _near_misses(pattern: str, paths: Collection[str]) -> Iterator[str]:
    """Yield the paths that a pattern would match in another letter case, position or spelling."""
    from difflib import get_close_matches
    from fnmatch import fnmatchcase

    meant = _POSITION.sub("", composed(pattern)).lower()
    depth, is_literal = meant.count("/") + 1, re.search(r"[*?[]", meant) is None
    for path in paths if meant.strip("*") else ():
        end = "/".join(path.lower().split("/")[-depth:])
        # A standing pattern such as `*.scss` is no misspelling of `*.css`, nor `scss` of `css`.
        starts_alike = end.lstrip("._")[:1] == meant.lstrip("._")[:1]
        may_be_typo = is_literal and starts_alike and abs(len(end) - len(meant)) <= 1
        if fnmatchcase(end, meant) or (may_be_typo and get_close_matches(meant, [end], 1, _SIMILAR)):
            yield path


class IgnorePatterns:
    """A list of exclude patterns, in which later ones win. Raises ConfigError for an invalid pattern.

    Args:
        directory: The directory to which the matched paths are relative.
        use: Is updated as paths are matched.
    """

    def __init__(
        self, patterns: Sequence[str] = (), directory: Path | None = None, use: PatternUse | None = None
    ) -> None:
        self._use = use or PatternUse()
        self.lines: list[str] = []
        """The patterns in a form that does not depend on the working directory."""
        self._watched: dict[str, GitIgnoreSpec] = {}
        for pattern in patterns:
            negation = "!" * pattern.startswith("!")
            readings = _readings(pattern, directory, self._use)
            self.lines += (negation + it for it in readings)
            spec = _compile(pattern, readings)
            if pattern in self._use.unmatched:
                self._watched[pattern] = spec
        self._spec = _compile("", self.lines) if self.lines else None

    def names(self, path: str, *, is_directory: bool = False) -> bool:
        """Return True if the patterns match this relative path itself, ignoring its parent directories."""
        if self._spec is None:
            return False
        path = _on_one_line(composed(path)) + "/" * is_directory
        for pattern in [it for it, spec in self._watched.items() if spec.match_file(path)]:
            self._use.unmatched.discard(pattern)
            del self._watched[pattern]
        return self._spec.match_file(path)

    def covers(self, path: str) -> bool:
        """Return True if the patterns match this file or one of its parent directories."""
        if self._spec is None:
            return False
        ends = [end for end, letter in enumerate(path) if letter == "/"]
        return any(self.names(path[:end], is_directory=True) for end in ends) or self.names(path)


def _on_one_line(text: str) -> str:
    """Replace line breaks, which pathspec's expressions do not match, with a character that no path has."""
    return text.replace("\n", "\0")


def _compile(pattern: str, lines: Sequence[str]) -> "GitIgnoreSpec":
    from pathspec import GitIgnoreSpec  # imported lazily, because most uploads exclude nothing

    try:
        spec = GitIgnoreSpec.from_lines(map(_on_one_line, lines))
    except ValueError as error:
        raise ConfigError(f"cannot exclude {pattern!r}: {error}") from None
    if all(each.include is None for each in spec.patterns):
        raise ConfigError(f"cannot exclude {pattern!r}: it matches nothing")
    return spec


def _readings(pattern: str, directory: Path | None, use: PatternUse) -> list[str]:
    """Return the .gitignore lines that a pattern stands for, without its `!`."""
    from glob import iglob

    text = pattern.removeprefix("!")
    if sys.platform == "win32":
        text = re.sub(r"\\(?![\[\]])", "/", text)
    line = re.sub(r"^\./(?=.)", "/", re.sub(r"/(\.?/)+", "/", text))
    readings = [f"\\{line}" if line.startswith(("#", "!")) else line]
    local = _anchored(text, directory) if directory and "/" in text.rstrip("/") else ""
    if local and local.lstrip("/") != line.lstrip("/"):
        is_only_a_path = not {".", ".."}.isdisjoint(text.split("/"))
        if is_only_a_path or not any(iglob(line.lstrip("/"), root_dir=directory, include_hidden=True)):
            readings.append(local)
        elif any(iglob(text, include_hidden=True)) and not pattern.startswith("!"):
            use.ambiguous[pattern] = local
    if sys.platform == "win32" and re.match(r"[A-Za-z]:", text) and not (local or os.path.lexists(text)):
        # Git Bash makes such a path of `/drafts`, and the drafts would be published.
        raise ConfigError(f"cannot exclude {pattern!r}: write it relative to the uploaded directory")
    # In the name of an existing file, such as `pages/[id].js`, brackets are ordinary characters.
    literal = [it for it in readings if directory and "[" in it and os.path.lexists(f"{directory}/{it}")]
    return list(map(composed, readings + [it.replace("[", r"\[") for it in literal]))


def _anchored(path: str, directory: Path) -> str:
    """Return a local path as a pattern for the top of `directory`, or "" if the path is not below it."""
    named = Path(os.path.abspath(os.path.expanduser(path)))
    root = os.path.realpath(directory)
    # Either path may lead through a link, as $PWD often does.
    top = next((it for it in reversed(named.parents) if os.path.realpath(it) == root), None)
    return f"/{named.relative_to(top).as_posix()}{'/' * path.endswith('/')}" if top else ""
