"""The rules for single arguments of client calls. `signatures` checks the types of all public calls."""

import io
from collections.abc import AsyncIterable, Callable, Container, Iterable, Mapping, Sequence
from datetime import datetime
from inspect import iscoroutinefunction
from os import PathLike
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

from dws.auth.keys import ClientKey
from dws.client.page_stream import SelectRange
from dws.errors import BadArgument, BadRequest, ConfigError, OverBound
from dws.protocol.limits import (
    BATCH_MAX_PAGES,
    KEEP_MAX_S,
    LIST_MAX_ENTRIES,
    NAME_MAX_BYTES,
    PAGE_MAX_BYTES,
    SPANS_MAX,
    TIME_MAX,
)
from dws.protocol.messages import ContentType, ObjectLock, Span, Time
from dws.protocol.names import DATA, Kinds, check_name, kinds_below
from dws.protocol.places import parse_place
from dws.sdk.inputs.signatures import converted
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


def check_page_name(name: str) -> None:
    check_name(converted("name", name, str))


def checked_names(names: Iterable[str]) -> list[str]:
    """Return the page names as a new list. A single string is rejected, although it is iterable."""
    return cast("list[str]", converted("names", names, Iterable[str]))


def check_pages(pages: Mapping[str, object], *, can_await: bool = False) -> None:
    """Validate the `pages` argument of `put`. Async sources are allowed only if `can_await` is True."""
    for name, source in pages.items():
        if isinstance(source, _PLAIN_SOURCES):
            continue
        if isinstance(source, Span | list | tuple):
            _check_spans(f"pages[{name!r}]", [source] if isinstance(source, Span) else source)
            continue
        stream = source.stream if isinstance(source, SizedStream) else source
        read = getattr(stream, "read", None)
        if iscoroutinefunction(read) or (read is None and isinstance(stream, AsyncIterable)):
            if not can_await:
                raise BadArgument(f"pages[{name!r}]: {_kind(stream)} is asynchronous; use dws.connect_async")
        elif not callable(read) or isinstance(stream, io.TextIOBase):
            what = f"pages[{name!r}]: expected bytes, a pathlib.Path or a binary stream"
            # A str is never taken for a path, because text from a user could then name a local file.
            advice = "; use text.encode() or Path(file_name)" if isinstance(source, str) else ""
            raise BadArgument(f"{what}, not {_kind(source)}{advice}")


def _check_spans(what: str, spans: Sequence[Any]) -> None:
    if not 1 <= len(spans) <= SPANS_MAX:
        raise OverBound(f"{what}: a file must have 1 to {SPANS_MAX:,} spans, got {len(spans):,}")
    for span in spans:
        if not isinstance(span, Span):
            raise BadArgument(f"{what}: expected a list of dws.Span, but it contains {_kind(span)}")
        check_page_name(span.name)
        if any(type(number) is not int for number in (span.version, span.start, span.end)):
            raise BadArgument(f"{what}: expected integers as version, start and end, not {span}")
        if not (0 < span.version < 1 << 64 and 0 <= span.start <= span.end <= PAGE_MAX_BYTES):
            raise BadRequest(f"{what}: a span needs a file version and 0 <= start <= end <= size, got {span}")
    if (size := sum(span.size for span in spans)) > PAGE_MAX_BYTES:
        raise OverBound(f"{what}: the spans total {size:,} bytes (file size limit: {PAGE_MAX_BYTES:,})")


def check_batch(pages: Mapping[str, object]) -> None:
    if not pages:
        raise OverBound("a batch must contain at least one file")
    if len(pages) > BATCH_MAX_PAGES:
        raise OverBound(f"too many files in one batch: {len(pages):,} (limit: {BATCH_MAX_PAGES:,})")
    for name in pages:
        check_name(name)


def check_version(version: object) -> None:
    if not (type(version) is int and 0 <= version < 1 << 64):
        raise BadArgument(f"version: expected a file version, or 0 for the current one, got {version!r}")


def checked_time(what: str, value: object) -> float:
    """Return a Unix time or a `datetime` as a Unix time. A `datetime` without a zone is local time."""
    at = value.timestamp() if isinstance(value, datetime) else value
    if not isinstance(at, int | float) or isinstance(at, bool):
        raise BadArgument(f"{what}: expected a datetime or seconds since 1970, not {_kind(value)}")
    if not 0 <= at <= TIME_MAX:
        raise BadRequest(f"{what}: expected a time from the year 1970 to 9999, got {value!r}")
    return float(at)


def checked_lock(what: str, lock: ObjectLock) -> ObjectLock:
    return ObjectLock(str(lock.mode), checked_time(what, lock.retain_until), bool(lock.legal_hold))


def checked_content_type(name: str, content_type: object) -> str:
    return cast(str, converted(f"content_types[{name!r}]", content_type or "", ContentType))


def checked_modified(name: str, modified: object) -> float:
    return cast(float, converted(f"modified[{name!r}]", modified, Time))


def check_expiry(keep_s: object, expires: Mapping[str, object]) -> None:
    if keep_s is not None and not (isinstance(keep_s, int | float) and 0 < keep_s <= KEEP_MAX_S):
        raise ConfigError(f"keep_s must be None or seconds in the range (0, {KEEP_MAX_S:,}], got {keep_s!r}")
    for name, end in expires.items():
        if not (isinstance(end, int | float) and 0 <= end <= TIME_MAX):
            raise ConfigError(f"expires[{name!r}] must be a time in seconds since 1970, got {end!r}")


def check_per_page(names: Container[str], **arguments: Mapping[str, object] | None) -> None:
    """Raise an error unless each keyword argument is None or a mapping keyed by page names in `names`.

    Such options are sent along with their page, so an entry for any other page would be silently ignored.
    """
    for argument, values in arguments.items():
        for name in values or ():
            if name not in names:
                raise ConfigError(
                    f"{argument}: {name!r} is not a file of this call; "
                    "each key must be the name of a file that the call stores or removes"
                )


def check_listing(limit: object, **texts: str) -> None:
    if not (type(limit) is int and 1 <= limit <= LIST_MAX_ENTRIES):
        raise ConfigError(f"limit must be an integer from 1 to {LIST_MAX_ENTRIES:,}, got {limit!r}")
    for argument, text in texts.items():
        if len(text) > NAME_MAX_BYTES or text.encode(errors="replace").decode() != text:
            rule = f"valid UTF-8 with at most {NAME_MAX_BYTES:,} characters"
            raise BadRequest(f"{argument} must be {rule}, got {text[:80]!r}")


def checked_kinds(prefix: str, kinds: Kinds | None) -> Kinds:
    """Return the kinds of page that a listing of `prefix` should have."""
    return kinds_below(prefix, DATA) if kinds is None else frozenset(kinds)


def range_selector(start: int | None, end: int | None) -> SelectRange:
    """Return a function that resolves `[start:end]` for a page's size. An empty range becomes (0, 0)."""

    def select(size: int) -> tuple[int, int]:
        first, last, _ = slice(start, end).indices(size)
        return (first, last) if first < last else (0, 0)

    return select


def checked_target(target: Any, *, can_await: bool) -> Path | BinaryIO:
    if not can_await and iscoroutinefunction(getattr(target, "write", None)):
        raise BadArgument(f"target: {_kind(target)} is asynchronous; use dws.connect_async")
    # A stream may also have a path, as the files of fsspec's local file system do.
    if callable(getattr(target, "write", None)) and not isinstance(target, Path):
        stream: BinaryIO = target
        return stream
    if not isinstance(target, str | PathLike):
        raise BadArgument(f"target: expected a path or a binary stream, not {_kind(target)}")
    return _checked_path("target", target)


def checked_directory(directory: LocalPath) -> Path:
    return _checked_path("directory", directory)


def _checked_path(argument: str, path: LocalPath) -> Path:
    # Path("") is the current directory, which an unset variable must not select by accident.
    if path == "":
        raise ConfigError(f"{argument}: the path is empty")
    return Path(path)


def _kind(value: Any) -> str:
    return type(value).__name__
