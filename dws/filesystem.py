"""An fsspec file system, through which pandas, pyarrow, xarray and others read and write `dws://` URLs.

    dws://127.0.0.1:5600/data/a.parquet    the page /data/a.parquet in the cluster of that balancer
    dws://data/a.parquet                   the same page in the cluster that DWS_BALANCER names

As in S3, a directory exists as long as it contains a page. Listings are never cached. fsspec imports this
module through an entry point, so the rest of dws does not depend on fsspec.
"""

import errno
import os
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, Literal, NotRequired, TypedDict

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.utils import stringify_path

from dws.addresses import split_list
from dws.apps.cluster import shared_client
from dws.errors import Conflict, NotAllowed, NotFound
from dws.messages import ABSENT, Record, Span
from dws.names import RESERVED_PREFIX
from dws.sdk.arguments import LocalPath
from dws.sdk.client import Client
from dws.sdk.page_reader import OpenPage
from dws.sdk.page_writer import PageWriter
from dws.sdk.results import PutResult
from dws.sdk.transfers import Source

#: The first part of a URL names a balancer only if it has a port. Otherwise, it is a top-level folder.
_URL: Final = re.compile(r"dws://(?:(?P<balancer>[^/]+:\d+)(?=/|$))?(?P<path>.*)", re.DOTALL)
#: fsspec's arguments for tuning its own buffered files. Open pages adapt their read-ahead by themselves.
_BUFFER_HINTS: Final = ("block_size", "cache_type", "cache_options")


class Info(TypedDict):
    """The description of a page or a directory, as `info` and `ls` return it."""

    name: str
    type: Literal["file", "directory"]
    size: int
    mtime: NotRequired[float]
    version: NotRequired[int]
    content_type: NotRequired[str]


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


class DwsFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The pages of a dws cluster as an fsspec file system. Paths are page names.

    The arguments are those of `dws.connect`. `balancer`, `key` and `place` default to DWS_BALANCER, DWS_KEY
    and DWS_PLACE. Inside a hosted app, the default is the cluster that hosts it.

    `asynchronous` and `anon` have no effect. zarr passes the first to every file system, and pandas passes
    the second when it retries after a PermissionError.
    """

    protocol = "dws"
    root_marker = "/"

    def __init__(
        self, balancer: str | None = None, *, key: str | None = None, place: str | None = None,
        timeout_s: float = 10.0, max_stale_s: float = 0.0, asynchronous: bool = False, anon: bool = False,
    ) -> None:  # fmt: skip
        super().__init__()
        self._settings = balancer, key, place, timeout_s, max_stale_s
        # The base class calls this on every path. Only an instance can reject the URL of another cluster.
        self._strip_protocol = self._checked_page_name  # type: ignore[method-assign]

    @property
    def _client(self) -> Client:
        # fsspec caches an instance for each thread. They share one client, and must follow the environment.
        return shared_client(*self._settings)

    def _checked_page_name(self, path: LocalPath) -> str:
        named = self._get_kwargs_from_urls(stringify_path(path)).get("balancer")
        if named and named not in split_list(own := self._client.balancer):
            raise ValueError(f"{path} is not in the cluster of this file system ({own})")
        return _page_name(path)

    @classmethod
    def _strip_protocol(cls, path: LocalPath) -> str:
        return _page_name(path)

    @staticmethod
    def _get_kwargs_from_urls(path: str) -> dict[str, str]:
        url = _URL.fullmatch(path)
        return {"balancer": f"tcp://{url['balancer']}"} if url and url["balancer"] else {}

    def info(self, path: LocalPath, **_hints: object) -> Info:
        name = self._strip_protocol(path)
        if (record := self._record(name)) is not None:
            return _page_info(record)
        with _os_errors(name):
            if name == self.root_marker or self._client.listing(_prefix(name), limit=1).records:
                return _directory_info(name)
        raise _os_error(errno.ENOENT, name)

    # The next four methods raise authentication errors and timeouts, which fsspec would report as "no file".

    def exists(self, path: LocalPath, **_hints: object) -> bool:
        try:
            self.info(path)
        except FileNotFoundError:
            return False
        return True

    def isfile(self, path: LocalPath) -> bool:
        return self._record(self._strip_protocol(path)) is not None

    def isdir(self, path: LocalPath) -> bool:
        try:
            return self.info(path)["type"] == "directory"
        except FileNotFoundError:
            return False

    def walk(
        self, path: LocalPath, maxdepth: int | None = None, topdown: bool = True,
        on_error: str | Callable[[OSError], None] = _raise_unless_missing, **hints: object,
    ) -> Iterator[tuple[str, Collection[str], Collection[str]]]:  # fmt: skip
        yield from super().walk(path, maxdepth, topdown, on_error, **hints)

    def modified(self, path: LocalPath) -> datetime:
        return datetime.fromtimestamp(self._existing_record(path).modified, UTC)

    def ls(self, path: LocalPath, detail: bool = True, **_hints: object) -> list[Info] | list[str]:
        name = self._strip_protocol(path)
        entries: list[Info] = []
        after, has_more = "", True
        while has_more:
            with _os_errors(name):
                listing = self._client.listing(_prefix(name), after=after, delimiter="/")
            entries += map(_page_info, listing.records)
            entries += [_directory_info(each[:-1]) for each in listing.folders if each != RESERVED_PREFIX]
            after, has_more = listing.last, listing.more
        if not entries and name != self.root_marker:
            entries = [_page_info(self._existing_record(name))]
        entries.sort(key=lambda entry: entry["name"])
        return entries if detail else [entry["name"] for entry in entries]

    def find(
        self, path: LocalPath, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False,
        **hints: object,
    ) -> dict[str, Info] | list[str]:  # fmt: skip
        """List everything below a directory. Without `maxdepth`, one listing replaces a walk of the tree."""
        name = self._strip_protocol(path)
        found: dict[str, Info] = {}
        if maxdepth is not None:
            found = super().find(name, maxdepth, withdirs, detail=True, **hints)
            return found if detail else list(found)
        with _os_errors(name):
            for record in self._client.list(_prefix(name)):
                if not record.name.startswith(RESERVED_PREFIX):
                    found[record.name] = _page_info(record)
        for page in list(found) if withdirs else ():
            while page != name and (page := page.rpartition("/")[0] or self.root_marker) not in found:
                found[page] = _directory_info(page)
        if (own := self._record(name)) is not None:
            found[name] = _page_info(own)
        return dict(sorted(found.items())) if detail else sorted(found)

    def _open(
        self, path: LocalPath, mode: str = "rb", autocommit: bool = True, **options: Any
    ) -> OpenPage | PageWriter:
        """Open a page. `options` are those of `Client.open`."""
        name = self._strip_protocol(path)
        options = {option: value for option, value in options.items() if option not in _BUFFER_HINTS}
        if mode == "rb":
            with _os_errors(name):
                return self._client.open(name, "rb", **options)
        if mode not in ("wb", "xb"):
            raise ValueError(f"cannot open {name} with mode {mode!r}: a page can only be read or replaced")
        if mode == "xb":
            if self.isfile(name):
                raise _os_error(errno.EEXIST, name)
            options["if_version"] = ABSENT
        writer = PageWriter if autocommit else _TransactionWriter
        return writer(self._put, name, **options)

    def pipe_file(self, path: LocalPath, value: bytes, mode: str = "overwrite", **options: Any) -> None:
        # The base class checks for an existing file only before it writes, which is not atomic.
        with self.open(path, "xb" if mode == "create" else "wb", **options) as file:
            file.write(value)

    def put_file(
        self, lpath: LocalPath, rpath: LocalPath, callback: Callback = DEFAULT_CALLBACK,
        mode: str = "overwrite", **options: Any,
    ) -> None:  # fmt: skip
        source, name = Path(lpath), self._strip_protocol(rpath)
        if mode == "create":
            options["if_version"] = ABSENT
        if self._intrans or options or source.is_dir():
            super().put_file(lpath, rpath, callback, mode, **options)
            return
        # Upload directly, without the copy in a temporary file that `open` would make.
        callback.set_size(source.stat().st_size)
        self._put({name: source}, on_progress=lambda progress: callback.absolute_update(progress.bytes_done))

    def cp_file(
        self, path1: LocalPath, path2: LocalPath, on_copied: Callable[[Record, str], None] | None = None
    ) -> None:
        """Copy a page with its metadata inside the cluster. A directory needs no copy.

        `on_copied` is called with the source's record and the name of the copy.
        """
        source, name = self._strip_protocol(path1), self._strip_protocol(path2)
        record = self._record(source)
        if record is not None:
            span = Span(source, record.version, 0, record.size)
            self._put({name: span}, content_types={name: record.content_type}, extras={name: record.extra})
            if on_copied is not None:
                on_copied(record, name)
        elif not self.exists(source):
            raise _os_error(errno.ENOENT, source)

    def mv(
        self, path1: LocalPath | list[LocalPath], path2: LocalPath | list[LocalPath], recursive: bool = False,
        maxdepth: int | None = None,
    ) -> None:  # fmt: skip
        """Copy pages, and then remove exactly the versions that were copied.

        The base class would remove whatever matches `path1` afterwards, which can include the copies.
        """
        sources: dict[str, int] = {}
        copies: set[str] = set()

        def note(source: Record, copy: str) -> None:
            sources[source.name] = source.version
            copies.add(copy)

        self.copy(path1, path2, recursive=recursive, maxdepth=maxdepth, on_error="raise", on_copied=note)
        if not sources:
            raise OSError(errno.EISDIR, "no page was moved; a directory needs recursive=True", str(path1))
        moved = {name: version for name, version in sources.items() if name not in copies}
        with _os_errors(str(path1)):
            self._client.remove(list(moved), conditions=moved)

    def rm(
        self, path: LocalPath | list[LocalPath], recursive: bool = False, maxdepth: int | None = None
    ) -> None:
        names = self.expand_path(path, recursive=recursive, maxdepth=maxdepth)
        with _os_errors(names[0]):
            removed = self._client.remove([name for name in names if name != self.root_marker]).removed
        if not removed and not recursive:
            raise _os_error(errno.EISDIR if self.exists(names[0]) else errno.ENOENT, names[0])

    def rm_file(self, path: LocalPath) -> None:
        # Unlike `rm`, this must not treat characters such as "*" as wildcards.
        name = self._strip_protocol(path)
        with _os_errors(name):
            if not self._client.remove([name]).removed:
                raise _os_error(errno.ENOENT, name)

    def rmdir(self, path: LocalPath) -> None:
        if self.isdir(path):
            raise _os_error(errno.ENOTEMPTY, self._strip_protocol(path))

    def _put(self, pages: dict[str, Source], **options: Any) -> PutResult:
        [name] = pages
        with _os_errors(name):
            return self._client.put(pages, **options)

    def _record(self, name: str) -> Record | None:
        with _os_errors(name):
            [stat] = self._client.stat([name])
        return None if stat is None else stat.record

    def _existing_record(self, path: LocalPath) -> Record:
        name = self._strip_protocol(path)
        if (record := self._record(name)) is None:
            raise _os_error(errno.ENOENT, name)
        return record


class _TransactionWriter(PageWriter):
    """A file of an fsspec transaction. It keeps its data until the transaction commits or discards it."""

    def _finish(self) -> None:
        self.flush()

    def commit(self) -> None:
        if not self.closed:  # an exception in the file's own `with` block has discarded it
            super().commit()


def _page_name(path: LocalPath) -> str:
    """Return the page name in a path or URL."""
    text: str = stringify_path(path)
    url = _URL.fullmatch(text)
    return "/" + (url["path"] if url else text).strip("/")


def _prefix(directory: str) -> str:
    return directory.rstrip("/") + "/"


def _page_info(record: Record) -> Info:
    return Info(
        name=record.name, type="file", size=record.size, mtime=record.modified, version=record.version,
        content_type=record.content_type,
    )  # fmt: skip


def _directory_info(name: str) -> Info:
    return Info(name=name, type="directory", size=0)


def _os_error(code: int, name: str, text: str = "") -> OSError:
    """Return the subclass of OSError that belongs to the error number `code`."""
    return OSError(code, text or os.strerror(code), name)


@contextmanager
def _os_errors(name: str) -> Iterator[None]:
    """Convert the errors that have an equivalent in a local file system, as fsspec's callers expect."""
    try:
        yield
    except NotFound as error:
        raise _os_error(errno.ENOENT, name, str(error)) from None
    except Conflict as error:
        raise _os_error(errno.EEXIST, name, str(error)) from None
    except NotAllowed as error:
        raise _os_error(errno.EACCES, name, str(error)) from None
