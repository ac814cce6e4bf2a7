"""A writable file that becomes a page when it is closed without an error.

The data is collected in an unnamed temporary file and stored by one atomic put. The writer may therefore seek
and take any amount of time, and the put can start again on another server if one fails.
"""

import io
import os
import sys
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from types import TracebackType
from typing import cast

from dws.client.results import PutResult
from dws.protocol.extras import pack_extra
from dws.protocol.limits import CHUNK_BYTES
from dws.sdk.inputs.arguments import check_expiry, check_page_name
from dws.sdk.inputs.signatures import checked
from dws.sdk.inputs.sources import OpenFile


class PageWriter(io.BufferedRandom):
    """A binary file whose content is stored as a page by `close`. Create it with `Client.open`.

    Nothing is stored if the file is closed because of an exception, or if it is never closed. `put` is the
    client's method of that name.
    """

    _is_ready = False  # stays False if an argument is invalid

    @checked
    def __init__(
        self, put: Callable[..., PutResult], name: str, *, content_type: str | None = None,
        extra: Mapping[str, str] | None = None, copies: int | None = None, keep_s: float | None = None,
        if_version: int | None = None, timeout_s: float = 60.0,
    ) -> None:  # fmt: skip
        import tempfile

        # Check the arguments now, so that a mistake does not surface only after all the data is written.
        check_page_name(name)
        check_expiry(keep_s, {})
        pack_extra(extra or {})
        self._put = partial(
            put, copies=copies, keep_s=keep_s, timeout_s=timeout_s,
            content_types=None if content_type is None else {name: content_type},
            extras=None if extra is None else {name: extra},
            conditions=None if if_version is None else {name: if_version},
        )  # fmt: skip
        self._page_name = name
        self._pid = os.getpid()
        self._is_abandoned = False
        self._exception_at_open = sys.exception()
        self.result: PutResult | None = None
        """The result of the put, once the page is stored."""
        # On Windows, this is a wrapper that has the methods of a raw file.
        super().__init__(cast(io.RawIOBase, tempfile.TemporaryFile(buffering=0, prefix="dws-")))  # noqa: SIM115
        self._is_ready = True

    def commit(self) -> None:
        """Store the page and close the file, even while an exception is being handled. See `Client.put`."""
        try:
            self.flush()
            is_large = self.raw.seek(0, os.SEEK_END) > CHUNK_BYTES
            self.raw.seek(0)
            self.result = self._put({self._page_name: OpenFile(self.raw) if is_large else self.raw.readall()})
        finally:
            self.discard()

    def discard(self) -> None:
        """Close the file without storing anything."""
        # Do not flush: after a fork, that would write to the temporary file of the parent process.
        self.raw.close()

    def close(self) -> None:
        """Store the page and close the file. If this returns, the page is stored, unless it was discarded.

        Wrappers such as `io.TextIOWrapper` also call `close` when their `with` block fails. If an exception
        is being handled, this method therefore discards the data and raises that exception again.
        """
        if self.closed or self._is_abandoned:
            self.discard()
            return
        error = sys.exception()
        if error is not None and error is not self._exception_at_open:
            self.discard()
            error.add_note(f"{self._page_name} was not stored because of this error; commit() would store it")
            raise error
        self._finish()

    def _finish(self) -> None:
        """Handle a close without an error."""
        self.commit()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if error is not None:
            self.discard()
        elif not self.closed:
            self._finish()

    def _dealloc_warn(self, _source: object, /) -> None:
        """Make `close` discard the data. A wrapper from `io` calls this when it is garbage-collected."""
        if not (self.raw.closed or self._is_abandoned):
            self._is_abandoned = True
            # The user must notice the lost data, and Python hides a ResourceWarning by default.
            if os.getpid() == self._pid:
                warnings.warn(f"unclosed file {self._page_name} was not stored", RuntimeWarning, stacklevel=2)

    def __del__(self) -> None:
        if self._is_ready:
            try:
                self._dealloc_warn(self)
            finally:
                self.discard()
