"""Validates the arguments of client calls. A wrong type raises TypeError, a bad value a DwsError."""

import io
from collections.abc import AsyncIterable, Callable, Container, Iterable, Mapping, Sequence
from datetime import datetime
from inspect import iscoroutinefunction
from os import PathLike
from pathlib import Path
from typing import Any, BinaryIO, Final, SupportsIndex

from dws.auth.keys import ClientKey
from dws.client.page_stream import SelectRange
from dws.errors import BadRequest, ConfigError, OverBound
from dws.protocol.limits import (
    BATCH_MAX_PAGES,
    KEEP_MAX_S,
    LIST_MAX_ENTRIES,
    NAME_MAX_BYTES,
    PAGE_MAX_BYTES,
    SPANS_MAX,
    TIME_MAX,
)
from dws.protocol.messages import ObjectLock, Span
from dws.protocol.names import check_name
from dws.protocol.namespace import DATA, Kind, Kinds, kinds_below
from dws.protocol.places import parse_place
from dws.sdk.inputs.sources import OpenFile, SizedStream

LocalPath = str | PathLike[str]

_PLAIN_SOURCES: Final = (bytes, bytearray, memoryview, Path, OpenFile)


def checked_key(key: str | ClientKey | None) -> Callable[[], ClientKey] | None:
    own = ClientKey.parse(key) if isinstance(key, str) else key
    return None if own is None else lambda: own


def checked_place(place: str) -> str:
    try:
        return parse_place(place)
    except ValueError as error:
        raise ConfigError(f"place: {error}") from None


def check_is_name(name: Any) -> None:
    if not isinstance(name, str):
        raise TypeError(f"name: expected a page name (str), not {_kind(name)}")


def check_page_name(name: str) -> None:
    check_is_name(name)
    check_name(name)


def checked_names(names: Iterable[str]) -> list[str]:
    """Return the page names as a list. A single string is rejected, although it is iterable."""
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        raise TypeError(f"names: expected several page names, such as a list of str, not {_kind(names)}")
    listed = list(names)
    for name in listed:
        check_is_name(name)
    return listed


def check_pages(pages: Any, *, can_await: bool = False) -> None:
    """Validate the `pages` argument of `put`. Async sources are allowed only if `can_await` is True."""
    if not isinstance(pages, Mapping):
        raise TypeError(f"pages: expected a mapping of page names to sources, not {_kind(pages)}")
    for name, source in pages.items():
        check_is_name(name)
        if isinstance(source, _PLAIN_SOURCES):
            continue
        if isinstance(source, Span | list | tuple):
            _check_spans(f"pages[{name!r}]", [source] if isinstance(source, Span) else source)
            continue
        stream = source.stream if isinstance(source, SizedStream) else source
        read = getattr(stream, "read", None)
        if iscoroutinefunction(read) or (read is None and isinstance(stream, AsyncIterable)):
            if not can_await:
                raise TypeError(f"pages[{name!r}]: {_kind(stream)} is asynchronous; use dws.connect_async")
        elif not callable(read) or isinstance(stream, io.TextIOBase):
            what = f"pages[{name!r}]: expected bytes, a pathlib.Path or a binary stream"
            # A str is never taken for a path, because text from a user could then name a local file.
            advice = "; use text.encode() or Path(file_name)" if isinstance(source, str) else ""
            raise TypeError(f"{what}, not {_kind(source)}{advice}")


def _check_spans(what: str, spans: Sequence[Any]) -> None:
    if not 1 <= len(spans) <= SPANS_MAX:
        raise OverBound(f"{what}: a page must have 1 to {SPANS_MAX:,} spans, got {len(spans):,}")
    for span in spans:
        if not isinstance(span, Span):
            raise TypeError(f"{what}: expected a list of dws.Span, but it contains {_kind(span)}")
        check_page_name(span.name)
        if any(type(number) is not int for number in (span.version, span.start, span.end)):
            raise TypeError(f"{what}: expected integers as version, start and end, not {span}")
        if not (0 < span.version < 1 << 64 and 0 <= span.start <= span.end <= PAGE_MAX_BYTES):
            raise BadRequest(f"{what}: a span needs a page version and 0 <= start <= end <= size, got {span}")
    if (size := sum(span.size for span in spans)) > PAGE_MAX_BYTES:
        raise OverBound(f"{what}: the spans total {size:,} bytes (page size limit: {PAGE_MAX_BYTES:,})")


def check_batch(pages: Mapping[str, object]) -> None:
    if not pages:
        raise OverBound("a batch must contain at least one page")
    if len(pages) > BATCH_MAX_PAGES:
        raise OverBound(f"too many pages in one batch: {len(pages):,} (limit: {BATCH_MAX_PAGES:,})")
    for name in pages:
        check_name(name)


def check_version(version: object) -> None:
    if type(version) is not int:
        advice = "; convert text with dws.protocol.names.parse_version" if isinstance(version, str) else ""
        raise TypeError(f"version: expected an int, not {_kind(version)}{advice}")
    if not 0 <= version < 1 << 64:
        raise BadRequest(f"version: expected a page version, or 0 for the current one, got {version}")


def checked_time(what: str, value: object) -> float:
    """Return a Unix time or a `datetime` as a Unix time. A `datetime` without a zone is local time."""
    at = value.timestamp() if isinstance(value, datetime) else value
    if not isinstance(at, int | float) or isinstance(at, bool):
        raise TypeError(f"{what}: expected a datetime or seconds since 1970, not {_kind(value)}")
    if not 0 <= at <= TIME_MAX:
        raise BadRequest(f"{what}: expected a time from the year 1970 to 9999, got {value!r}")
    return float(at)


def checked_lock(what: str, lock: object) -> ObjectLock:
    if not isinstance(lock, ObjectLock):
        raise TypeError(f"{what}: expected a dws.ObjectLock, not {_kind(lock)}")
    return ObjectLock(str(lock.mode), checked_time(what, lock.retain_until), bool(lock.legal_hold))


def check_copies(copies: object) -> None:
    if copies is not None and (not isinstance(copies, int) or isinstance(copies, bool)):
        raise TypeError(f"copies: expected an int or None, not {_kind(copies)}")


def check_expiry(keep_s: object, expires: Mapping[str, object]) -> None:
    if keep_s is not None and not (isinstance(keep_s, int | float) and 0 < keep_s <= KEEP_MAX_S):
        raise ConfigError(f"keep_s must be None or seconds in the range (0, {KEEP_MAX_S:,}], got {keep_s!r}")
    for name, end in expires.items():
        if not (isinstance(end, int | float) and 0 <= end <= TIME_MAX):
            raise ConfigError(f"expires[{name!r}] must be a time in seconds since 1970, got {end!r}")


def check_per_page(names: Container[str], **arguments: object) -> None:
    """Raise an error unless each keyword argument is None or a mapping keyed by page names in `names`.

    Such options are sent along with their page, so an entry for any other page would be silently ignored.
    """
    for argument, values in arguments.items():
        if values is None:
            continue
        if not isinstance(values, Mapping):
            raise TypeError(f"{argument}: expected a mapping with page names as keys, not {_kind(values)}")
        for name in values:
            if name not in names:
                raise ConfigError(
                    f"{argument}: {name!r} is not a page of this call; "
                    "each key must be the name of a page that the call stores or removes"
                )


def check_listing(limit: object, **texts: object) -> None:
    if not (type(limit) is int and 1 <= limit <= LIST_MAX_ENTRIES):
        raise ConfigError(f"limit must be an integer from 1 to {LIST_MAX_ENTRIES:,}, got {limit!r}")
    for argument, text in texts.items():
        if not isinstance(text, str):
            raise TypeError(f"{argument}: expected a str, not {_kind(text)}")
        if len(text) > NAME_MAX_BYTES or text.encode(errors="replace").decode() != text:
            rule = f"valid UTF-8 with at most {NAME_MAX_BYTES:,} characters"
            raise BadRequest(f"{argument} must be {rule}, got {text[:80]!r}")


def checked_kinds(prefix: str, kinds: Kinds | None) -> Kinds:
    """Return the kinds of page that a listing of `prefix` should have."""
    if kinds is None:
        return kinds_below(prefix, DATA)
    if not all(isinstance(kind, Kind) for kind in kinds):
        raise TypeError(f"kinds: expected a set such as {{dws.Kind.FILE}}, got {kinds!r}")
    return frozenset(kinds)


def range_selector(start: object, end: object) -> SelectRange:
    """Return a function that resolves `[start:end]` for a page's size. An empty range becomes (0, 0)."""
    for argument, offset in (("start", start), ("end", end)):
        if offset is not None and (isinstance(offset, bool) or not isinstance(offset, SupportsIndex)):
            raise TypeError(f"{argument}: expected a byte offset (int) or None, not {_kind(offset)}")

    def select(size: int) -> tuple[int, int]:
        first, last, _ = slice(start, end).indices(size)
        return (first, last) if first < last else (0, 0)

    return select


def checked_target(target: Any, *, can_await: bool) -> Path | BinaryIO:
    if not can_await and iscoroutinefunction(getattr(target, "write", None)):
        raise TypeError(f"target: {_kind(target)} is asynchronous; use dws.connect_async")
    # A stream may also have a path, as the files of fsspec's local file system do.
    if callable(getattr(target, "write", None)) and not isinstance(target, Path):
        stream: BinaryIO = target
        return stream
    if not isinstance(target, str | PathLike):
        raise TypeError(f"target: expected a path or a binary stream, not {_kind(target)}")
    return _checked_path("target", target)


def checked_directory(directory: object) -> Path:
    if not isinstance(directory, str | PathLike):
        raise TypeError(f"directory: expected a path, not {_kind(directory)}")
    return _checked_path("directory", directory)


def _checked_path(argument: str, path: LocalPath) -> Path:
    # Path("") is the current directory, which an unset variable must not select by accident.
    if path == "":
        raise ConfigError(f"{argument}: the path is empty")
    return Path(path)


def check_exclude(patterns: Any) -> None:
    """Validate the `exclude` patterns. Reject a bare string, whose characters would each be a pattern."""
    if isinstance(patterns, str | bytes) or not isinstance(patterns, Iterable):
        raise TypeError(f"exclude: expected several patterns, such as a list of str, not {_kind(patterns)}")


def _kind(value: Any) -> str:
    return type(value).__name__
