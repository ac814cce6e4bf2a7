"""Path patterns for site rules, such as `/news/*`, `/blog/:year/:slug` and `/*.css`.

A path is tested only against patterns whose rarest literal it has, in file order, each in linear time.
Patterns are not regular expressions, because anyone who can upload a page could otherwise write a slow one.

`*` matches anything, including slashes, and `/news/*` also matches `/news`. A placeholder (`:slug`) matches
non-empty text without a slash, and may have a suffix (`/:slug.html`). In the middle of a segment
(`/post-:id`), `:id` is literal text unless the rule refers to it elsewhere, because many page names contain
colons (`/wiki/Help:Contents`). A trailing slash is ignored, except after `*`.

As on Netlify, the name of a placeholder that starts a segment may contain hyphens (`/:post-id`). If the rule
refers to `:post` instead, `-id` is a suffix.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from copy import copy
from operator import itemgetter
from typing import Final, Generic, NamedTuple, TypeVar
from urllib.parse import quote, unquote

Rule = TypeVar("Rule")

PLACEHOLDER: Final = re.compile(r":(\w+(?:-+\w+)*)")
#: The same syntax as Cloudflare's. False matches such as "Help:Contents" are recognized by their unused name.
_SHORT_PLACEHOLDER: Final = re.compile(r":([A-Za-z]\w*)", re.ASCII)

_ENCODED_SLASH: Final = re.compile("%2f", re.IGNORECASE)

#: A piece of a path: the index of a segment, and the bounds of a slice of that segment.
_Place = tuple[int, int, int | None]


class _Segment(NamedTuple):
    """One segment of a path pattern: literal text, an optional `:name` placeholder and a literal suffix."""

    start: str
    name: str = ""
    end: str = ""

    def match_into(self, text: str, found: dict[str, str]) -> bool:
        """Return True if `text` matches this segment, and add the placeholder's value to `found`."""
        if not self.name:
            return text == self.start
        end = len(text) - len(self.end)
        if end <= len(self.start) or not text.startswith(self.start) or not text.endswith(self.end):
            return False
        found[self.name] = text[len(self.start) : end]
        return True


class Pattern:
    """A compiled path pattern, such as `/news/*`. `%2A` is a literal `*`. Raises ValueError if invalid."""

    __slots__ = ("_after", "_before", "_chunks", "folder")

    def __init__(self, text: str, used: Collection[str] = ()) -> None:
        segments = _ENCODED_SLASH.sub("/", text).removeprefix("/").split("/")
        leading = {found[1] for it in segments if (found := PLACEHOLDER.match(it))}
        others = (f":{name}" for name in used if name == "splat" or name not in leading)
        used = set(_SHORT_PLACEHOLDER.findall("".join(others)))
        starred = [index for index, segment in enumerate(segments) if "*" in segment]
        first, last = (starred[0], starred[-1] + 1) if starred else (len(segments), len(segments))
        self._before = _parse(segments[:first], used)
        self._after = _parse(segments[last:], used)
        # The segments from the first `*` to the last, joined by slashes.
        middle = "/".join(segments[first:last])
        self._chunks = tuple(_decode(chunk) for chunk in middle.split("*")) if starred else ()
        if any(segment.startswith(":") for segment in segments[first:last]):
            raise ValueError("a placeholder and * cannot share a segment")
        if len(self._chunks) > 2 and "splat" in used:
            raise ValueError(":splat needs exactly one *")
        #: The literal prefix: only paths in this folder can match. Without wildcards it is the whole path.
        self.folder = ""
        for segment in self._before:
            if segment.name:
                break
            self.folder += "/" + segment.start

    def lowered(self) -> "Pattern":
        """Return this pattern with its literal text in lower case."""
        new = copy(self)
        new._before, new._after = (
            tuple(_Segment(it.start.lower(), it.name, it.end.lower()) for it in segments)
            for segments in (self._before, self._after)
        )
        new._chunks, new.folder = tuple(map(str.lower, self._chunks)), self.folder.lower()
        return new

    def with_contents(self) -> list["Pattern"]:
        """Return this pattern, and one for everything below its paths unless it matches that already."""
        if self._chunks and not (self._after or self._chunks[-1]):
            return [self]
        chunks = list(self._chunks or [""])
        for segment in self._after:
            chunks[-1] += f"/{segment.start}"
            chunks += [segment.end] if segment.name else []
        below = copy(self)
        below._after, below._chunks = (), (*chunks[:-1], chunks[-1] + "/" * bool(self._chunks), "")
        return [self, below]

    def literals(self) -> list[tuple[_Place, str]]:
        """Return pieces of text that every matching path has, each with its place."""
        segments = [*enumerate(self._before), *enumerate(self._after, -len(self._after))]
        if chunks := self._chunks:
            segments.append((len(self._before), _Segment(chunks[0], "*")))
            segments.append((-1 - len(self._after), _Segment("", "*", chunks[-1])))
        starts = [((at, 0, len(it.start) if it.name else None), it.start) for at, it in segments if it.start]
        return starts + [((at, -len(it.end), None), it.end) for at, it in segments if it.end]

    def is_within(self, folder: str) -> bool:
        """Return True if the pattern starts with a literal folder, which is `folder` or lies below it."""
        return bool(self.folder) and f"{self.folder}/".startswith(f"{folder}/")

    def match(self, path: str) -> dict[str, str] | None:
        """Return the values of `*` (as "splat") and the placeholders, or None if the path does not match."""
        return self.match_segments(path.removeprefix("/").split("/"))

    def match_segments(self, segments: Sequence[str]) -> dict[str, str] | None:
        if segments[-1] == "" and (self._after or not self._chunks):
            segments = segments[:-1]
        end = len(segments) - len(self._after)
        if end < len(self._before) or (end > len(self._before) and not self._chunks):
            return None
        found: dict[str, str] = {}
        for expected, segment in zip(self._before, segments, strict=False):
            if not expected.match_into(segment, found):
                return None
        for expected, segment in zip(self._after, segments[end:], strict=True):
            if not expected.match_into(segment, found):
                return None
        if self._chunks:
            middle = "/".join(segments[len(self._before) : end])
            if not matches_chunks(self._chunks, middle):
                return None
            if len(self._chunks) == 2:
                found["splat"] = middle[len(self._chunks[0]) : len(middle) - len(self._chunks[1])]
        return found


class RuleIndex(Generic[Rule]):
    """An index that finds the site rules matching a path quickly, by the rarest literal of each pattern."""

    def __init__(self, rules: Iterable[tuple[Pattern, Rule]] = ()) -> None:
        entries = [(index, pattern, rule) for index, (pattern, rule) in enumerate(rules)]
        counts = Counter(literal for _, pattern, _ in entries for literal in pattern.literals())
        self._by_place: dict[_Place, dict[str, list[tuple[int, Pattern, Rule]]]] = {}
        for entry in entries:
            place, text = min(entry[1].literals(), key=counts.__getitem__, default=((0, 0, 0), ""))
            self._by_place.setdefault(place, {}).setdefault(text, []).append(entry)

    def __bool__(self) -> bool:
        return bool(self._by_place)

    def matching(self, path: str) -> Iterator[tuple[Rule, dict[str, str]]]:
        """Yield each rule that matches `path`, in file order, with the values of its wildcards."""
        candidates: list[tuple[int, Pattern, Rule]] = []
        segments = path.removeprefix("/").removesuffix("/").split("/")
        for (at, start, end), by_text in self._by_place.items():
            if -len(segments) <= at < len(segments):
                candidates += by_text.get(segments[at][start:end], ())
        candidates.sort(key=itemgetter(0))
        segments = path.removeprefix("/").split("/")
        for _, pattern, rule in candidates:
            found = pattern.match_segments(segments)
            if found is not None:
                yield rule, found


def matches_chunks(chunks: Sequence[str], text: str) -> bool:
    """Return True if `text` consists of `chunks` in order, with arbitrary text between them."""
    if len(chunks) == 1:
        return text == chunks[0]
    first, *inner, last = chunks
    at, end = len(first), len(text) - len(last)
    if at > end or not text.startswith(first) or not text.endswith(last):
        return False
    for chunk in inner:
        at = text.find(chunk, at, end)
        if at < 0:
            return False
        at += len(chunk)
    return True


def matches_wildcards(pattern: str, text: str) -> bool:
    """Return True if `text` matches a pattern whose only special character is `*`, as in a bucket policy."""
    return matches_chunks(pattern.split("*"), text) if "*" in pattern else text == pattern


def common_pattern(first: str, second: str) -> str:
    """Return a pattern as in `matches_wildcards` whose matches fit two others, or "" if no text fits both."""
    if "*" not in first:
        return first if matches_wildcards(second, first) else ""
    if "*" not in second:
        return second if matches_wildcards(first, second) else ""
    # The wildcards of each pattern can take all inner chunks of the other, so only the ends can conflict.
    chunks = first.split("*"), second.split("*")
    starts, ends = (sorted((it[at] for it in chunks), key=len) for at in (0, -1))
    if not (starts[1].startswith(starts[0]) and ends[1].endswith(ends[0])):
        return ""
    return "*".join([starts[1], *chunks[0][1:-1], *chunks[1][1:-1], ends[1]])


def _parse(segments: Sequence[str], used: Collection[str]) -> tuple[_Segment, ...]:
    if segments and segments[-1] == "":
        segments = segments[:-1]
    parsed = []
    for segment in segments:
        names = [each for each in _SHORT_PLACEHOLDER.finditer(segment) if each[1] in used]
        if (leading := PLACEHOLDER.match(segment)) and not (names and names[0].start() == 0):
            names.insert(0, leading)
        if len(names) > 1:
            raise ValueError(f"{segment[:80]!r} has more than one placeholder")
        if names:
            start, end = names[0].span()
            # The name is encoded like the target URL that refers to it.
            parsed.append(_Segment(_decode(segment[:start]), quote(names[0][1]), _decode(segment[end:])))
        else:
            parsed.append(_Segment(_decode(segment)))
    return tuple(parsed)


def _decode(text: str) -> str:
    return unquote(text, errors="strict")
