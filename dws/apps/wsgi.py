"""Runs WSGI apps according to PEP 3333.

Guarantees
  - `handle` never raises. Every request ends with a response, an abort or a client disconnect.
  - Each body part is sent as soon as the app yields it. The thread waits while the client is slower.
  - The `close()` method of the app's response is always called.

The common case, a request without a body and a short response, needs no lock and no file.
"""

import io
import logging
import sys
import wsgiref.util
from collections.abc import Callable, Iterable
from threading import Condition
from types import TracebackType
from typing import Any, Final, TypeVar
from urllib.parse import unquote_to_bytes

from dws.apps.exchange import ROOM_BYTES, AppExchange, ClientDisconnected
from dws.apps.reply import (
    CLIENT_TIMEOUT_S,
    AppResponseWriter,
    InvalidResponse,
    as_bytes,
    checked_headers,
    cut,
)
from dws.protocol.addresses import split_netloc
from dws.protocol.limits import KIB
from dws.protocol.messages import AppRequest
from patterns.address import bracketed

_log = logging.getLogger("dws.app")

_T = TypeVar("_T")
_ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None]

_BLOCK_BYTES: Final = 64 * KIB

#: Header name → its environ key, or "" if apps must not see it. Limited in size, as clients choose names.
_keys: dict[str, str] = {}
_KEYS_MAX: Final = 1024
#: A cache of parsed status lines: "200 OK" → 200.
_statuses: dict[str, int] = {}
_STATUSES_MAX: Final = 1024


class Wsgi:
    """Calls a WSGI app. `name` appears in logs, `server` is the default host and port, and `threads` is the
    number of threads that may call `handle` at once."""

    def __init__(
        self, app: Callable[..., Iterable[bytes]], name: str, server: tuple[str, int], threads: int
    ) -> None:
        self._app = app
        self._name = name
        self._server = ("", "", "", "")
        """A cache of the last request's host and scheme, and the SERVER_NAME and SERVER_PORT for them."""
        self._environ = {
            "GATEWAY_INTERFACE": "CGI/1.1",
            "SERVER_SOFTWARE": "dws",
            "SERVER_PROTOCOL": "HTTP/1.1",
            "SERVER_NAME": bracketed(server[0]),
            "SERVER_PORT": str(server[1]),
            "wsgi.version": (1, 0),
            "wsgi.errors": sys.stderr,
            "wsgi.multithread": threads > 1,
            "wsgi.multiprocess": True,
            "wsgi.run_once": False,
            "wsgi.file_wrapper": FileWrapper,
            "wsgi.input_terminated": True,
        }

    def handle(self, exchange: AppExchange) -> None:
        call = _Call(exchange, self._name)
        parts: Any = None
        try:
            parts = self._app(self._environ_of(call), call.start_response)
            if type(parts) is list or type(parts) is tuple:
                call.send_list(parts)
                return
            call.send_parts(parts)
        except BaseException as error:  # including SystemExit, which would end the thread
            call.fail(error)
        close = getattr(parts, "close", None)
        if close is not None:
            try:
                close()
            except BaseException:
                _log.exception("%s: the response's close() method failed", call.where)

    def _environ_of(self, call: "_Call") -> dict[str, Any]:
        exchange = call.exchange
        request = exchange.request
        environ: dict[str, Any] = self._environ.copy()
        headers = request.headers
        try:
            for name, value in headers:
                environ[_keys[name]] = value
        except KeyError:
            pass  # an uncached header name: the length check below detects it
        if len(environ) != len(self._environ) + len(headers):
            environ.update(_joined(headers))
        environ.pop("", None)
        environ["REQUEST_METHOD"] = request.method
        root = request.root
        environ["SCRIPT_NAME"] = root if root.isascii() else _native(root)
        path = request.path
        environ["PATH_INFO"] = path if path.isascii() else _path_info(request)
        query = request.query
        environ["QUERY_STRING"] = query if query.isascii() else _native(query)
        if raw_path := request.raw_path:
            # gunicorn sets RAW_URI; uWSGI and mod_wsgi set REQUEST_URI.
            environ["RAW_URI"] = environ["REQUEST_URI"] = f"{raw_path}?{query}" if query else raw_path
        environ["wsgi.url_scheme"] = scheme = request.scheme
        address, _, port = request.client.rpartition(":")
        if ":" in address or not address:
            address, port = split_netloc(request.client)
        environ["REMOTE_ADDR"] = address
        environ["REMOTE_PORT"] = port
        host = request.host
        if host:
            server = self._server
            if server[0] != host or server[1] != scheme:
                server = self._server = _server_of(host, scheme)
            environ["SERVER_NAME"] = server[2]
            environ["SERVER_PORT"] = server[3]
            if "HTTP_HOST" not in environ:  # HTTP/2 has no Host header
                environ["HTTP_HOST"] = host
        size = request.size
        if request.more:
            environ["wsgi.input"] = io.BufferedReader(_Body(call), _BLOCK_BYTES)
        elif size:
            body = exchange.receive() or b""
            size = len(body)
            environ["wsgi.input"] = io.BytesIO(body)
        else:
            environ["wsgi.input"] = io.BytesIO()
        if size > 0:
            environ["CONTENT_LENGTH"] = str(size)
        elif "CONTENT_LENGTH" in environ:
            if size:
                del environ["CONTENT_LENGTH"]
            else:
                environ["CONTENT_LENGTH"] = "0"
        return environ


def _server_of(host: str, scheme: str) -> tuple[str, str, str, str]:
    name, port = split_netloc(host)
    return host, scheme, bracketed(name), port or ("443" if scheme == "https" else "80")


def _key(name: str) -> str:
    """Return and cache the WSGI environ key for a header name, or "" if apps must not see the header."""
    if "_" in name:
        key = ""  # X_User could impersonate an X-User header that a proxy has checked
    else:
        key = name.upper().replace("-", "_")
        if key not in ("CONTENT_TYPE", "CONTENT_LENGTH"):
            key = f"HTTP_{key}"
    if len(_keys) < _KEYS_MAX:
        _keys[name] = key
    return key


def _joined(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the WSGI environ entries for request headers, joining the values of repeated headers."""
    fields: dict[str, list[str]] = {}
    for name, value in headers:
        fields.setdefault(_key(name), []).append(value)
    return {key: ("; " if key == "HTTP_COOKIE" else ",").join(values) for key, values in fields.items()}


def _native(text: str) -> str:
    """Return the UTF-8 bytes of `text` decoded as latin-1, which is how WSGI represents strings."""
    return text if text.isascii() else text.encode().decode("latin-1")


def _path_info(request: AppRequest) -> str:
    """Return PATH_INFO for a non-ASCII path, preserving invalid UTF-8 bytes from the raw path."""
    raw = unquote_to_bytes(request.raw_path).removeprefix(request.root.encode())
    return raw.decode("latin-1") if raw.decode(errors="replace") == request.path else _native(request.path)


def _status_number(status: Any) -> int:
    """Return the code of a status line such as "200 OK". Raises InvalidResponse if it is invalid."""
    digits = status.partition(" ")[0] if isinstance(status, str) else ""
    # 1xx statuses are informational, and cannot be the final response.
    if not (len(digits) == 3 and digits.isascii() and digits.isdecimal() and digits >= "200"):
        raise InvalidResponse(f"the status must be a string such as '200 OK', got {status!r}")
    if len(_statuses) < _STATUSES_MAX:
        _statuses[status] = int(digits)
    return int(digits)


class _Call(AppResponseWriter):
    """One call of a WSGI app: provides `start_response` and `write`, and blocks for a slow client."""

    _progress: Condition | None = None  # created lazily, because few requests need to wait
    _wakeups = 0

    def start_response(
        self, status: str, headers: list[tuple[str, str]], exc_info: _ExcInfo | None = None
    ) -> Callable[[bytes], None]:
        if self.status:
            if exc_info is None:
                raise InvalidResponse("the app called start_response twice without exc_info")
            if self.exchange.status:
                try:
                    raise exc_info[1].with_traceback(exc_info[2])
                finally:
                    exc_info = None  # break the reference cycle with this frame
        number = _statuses.get(status) or _status_number(status)
        fields, length = checked_headers(headers)
        self.begin(number, fields, length)
        return self.write

    def write(self, data: bytes) -> None:
        for part in cut(as_bytes(data)):
            if part:
                self._check_begun()
                if not self.send(part):
                    self.wait(self._has_room)

    def send_list(self, parts: "list[bytes] | tuple[bytes, ...]") -> None:
        if not self.status:
            self._check_begun()
        if len(parts) == 1:
            body = parts[0]
            if type(body) is not bytes:
                body = as_bytes(body)
            size = len(body)
        else:
            size = sum([len(as_bytes(part)) for part in parts])
            body = b"".join(parts) if size <= ROOM_BYTES else b""
        if size <= ROOM_BYTES:
            self.send_all(body)
        else:
            self.expect(size)
            self.send_parts(parts)

    def send_parts(self, parts: Any) -> None:
        if isinstance(parts, (str, bytes)):
            raise InvalidResponse(
                f"the app returned {type(parts).__name__}: expected a list of bytes, such as [b'Hello']"
            )
        try:
            parts = iter(parts)
        except TypeError:
            text = f"the app returned {type(parts).__name__}: expected an iterable of bytes"
            raise InvalidResponse(text) from None
        for part in parts:
            self.write(part)
            if self.is_over:
                return
        self._check_begun()
        self.finish()

    def _check_begun(self) -> None:
        if not self.status:
            raise InvalidResponse("the app did not call start_response before returning its body")

    def watch(self) -> Condition:
        """Return a new Condition that is notified when the app can read or write more, or the client left."""
        # An app may read the request and write the response in different threads.
        progress = self._progress = Condition()

        def wake() -> None:
            with progress:
                self._wakeups += 1
                progress.notify_all()

        self.exchange.watch(wake)
        return progress

    def wait(self, poll: Callable[[], _T | None]) -> _T:
        """Block until `poll` returns a value other than None, and return it. Raises ClientDisconnected."""
        progress = self._progress or self.watch()
        while True:
            wakeups = self._wakeups
            # Poll without the lock: polling may call into the loop, which may be about to wake this thread.
            if (found := poll()) is not None:
                return found
            with progress:
                if self._wakeups == wakeups and not progress.wait(CLIENT_TIMEOUT_S):
                    raise ClientDisconnected(f"the client was inactive for {CLIENT_TIMEOUT_S:g} s")


class _Body(io.RawIOBase):
    """A readable stream for a request body that is still arriving."""

    def __init__(self, call: _Call) -> None:
        call.watch()
        self._call = call
        self._left = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._left:
            self._left = memoryview(self._next())
        size = min(len(buffer), len(self._left))
        buffer[:size] = self._left[:size]
        self._left = self._left[size:]
        if size:
            self._call.exchange.note_progress()
        return size

    def readall(self) -> bytes:
        left, self._left = self._left, memoryview(b"")
        return b"".join([left, *iter(self._next, b"")])

    def _next(self) -> bytes:
        return self._call.wait(self._call.exchange.receive)


class FileWrapper(wsgiref.util.FileWrapper):
    def __init__(self, file: Any, block_size: int = _BLOCK_BYTES) -> None:
        # Apps usually request 8 KiB, which suits sockets. Here each block costs a loop iteration.
        super().__init__(file, max(block_size, _BLOCK_BYTES))
