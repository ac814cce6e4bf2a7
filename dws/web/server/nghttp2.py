"""The server's side of an HTTP/2 connection, without I/O: bytes and calls in, events and bytes out.

nghttp2 does the framing, HPACK, flow control and validation. This is the only module that calls it. An
exception cannot pass through C, so the callbacks only record what happened, and run no handler's code.

The C names are those of nghttp2.h without their prefix. All of them are in version 1.15 and later, and the
number in the library's file name guarantees their binary interface.
"""

import ctypes
import struct
from collections.abc import Callable, Sequence
from ctypes import (
    POINTER,
    PYFUNCTYPE,
    Structure,
    addressof,
    byref,
    c_char,
    c_char_p,
    c_int,
    c_int32,
    c_size_t,
    c_ssize_t,
    c_uint8,
    c_uint32,
    c_void_p,
    create_string_buffer,
    py_object,
    string_at,
)
from enum import IntEnum
from functools import cache
from typing import Final
from weakref import finalize

from msgspec import Struct

from dws.protocol.limits import FIELD_OVERHEAD_BYTES, HEAD_MAX_BYTES, MIB

FILE_NAME: Final = "libnghttp2.so.14"

DATA, HEADERS, PING = 0, 1, 6
FLAG_END_STREAM = FLAG_ACK = 1
DATA_FLAG_EOF, DATA_FLAG_NO_COPY = 1, 4
SETTINGS_MAX_CONCURRENT_STREAMS, SETTINGS_MAX_HEADER_LIST_SIZE = 3, 6
ERR_TEMPORAL_CALLBACK_FAILURE: Final = -521
FRAME_HEADER_BYTES: Final = 9

#: nghttp2_nv: the addresses of a name and a value, their lengths, and flags that are all zero.
NAME_VALUE: Final = struct.Struct("PPNNx0P")
#: nghttp2_settings_entry: an identifier and a value.
SETTINGS_ENTRY: Final = struct.Struct("iI")

#: The streams that a client may have open at once. Browsers assume this number until they are told another.
STREAMS_MAX: Final = 100
#: The receive window of a new stream (RFC 9113, 6.9.2).
INITIAL_WINDOW_BYTES: Final = 65_535
#: Only the windows of the streams limit memory. The connection's window is reopened as bytes arrive, so that
#: an upload that nobody reads cannot hold up the others.
_CONNECTION_WINDOW_BYTES: Final = 1024 * MIB
#: A head over HEAD_MAX_BYTES gets an error response. At this size, its stream is reset instead.
_HEAD_RESET_BYTES: Final = 2 * HEAD_MAX_BYTES
#: This many header fields count as one more control frame, since HPACK can encode each in a single byte.
_FIELDS_PER_FRAME: Final = 50
#: The library would drop a larger response head. No message from an app can hold one.
_RESPONSE_HEAD_MAX_BYTES: Final = 256 * MIB
#: The size of a setting's value, with which its frame ends.
_SETTING_BYTES: Final = 4


class FrameHeader(Structure):
    """nghttp2_frame_hd, with which every nghttp2_frame begins."""

    _fields_ = (("length", c_size_t), ("stream_id", c_int32), ("type", c_uint8), ("flags", c_uint8))


class DataProvider(Structure):
    _fields_ = (("source", c_void_p), ("read_callback", c_void_p))


_frame_at: Final = FrameHeader.from_address
_serialized_header_at: Final = (c_char * FRAME_HEADER_BYTES).from_address


def _callback(result: type, *arguments: type) -> Callable[[Callable[..., int]], c_void_p]:
    """Return a decorator that turns a function into a C callback, which is valid while it is referenced.

    Every callback also gets the session as its first argument, and the session's user data as its last.
    """
    prototype = PYFUNCTYPE(result, c_void_p, *arguments, py_object)
    return lambda function: ctypes.cast(prototype(function), c_void_p)


frame_callback: Final = _callback(c_int, c_void_p)
# The library ends each name and value with a zero byte, and rejects fields that contain one.
header_callback: Final = _callback(c_int, c_void_p, c_char_p, c_size_t, c_char_p, c_size_t, c_uint8)
data_chunk_callback: Final = _callback(c_int, c_uint8, c_int32, c_void_p, c_size_t)
stream_close_callback: Final = _callback(c_int, c_int32, c_uint32)
send_callback: Final = _callback(c_ssize_t, c_void_p, c_size_t, c_int)
send_data_callback: Final = _callback(c_int, c_void_p, c_void_p, c_size_t, c_void_p)
read_callback: Final = _callback(c_ssize_t, c_int32, c_void_p, c_size_t, c_void_p, c_void_p)

#: The result type and the argument types of each function.
_FUNCTIONS: Final[dict[str, tuple[object, ...]]] = {
    "strerror": (c_char_p, c_int),
    "option_new": (c_int, POINTER(c_void_p)),
    "option_set_no_auto_window_update": (None, c_void_p, c_int),
    "option_set_max_send_header_block_length": (None, c_void_p, c_size_t),
    "session_callbacks_new": (c_int, POINTER(c_void_p)),
    "session_callbacks_set_on_begin_frame_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_header_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_invalid_header_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_data_chunk_recv_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_frame_recv_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_on_stream_close_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_send_callback": (None, c_void_p, c_void_p),
    "session_callbacks_set_send_data_callback": (None, c_void_p, c_void_p),
    "session_server_new2": (c_int, POINTER(c_void_p), c_void_p, py_object, c_void_p),
    "session_del": (None, c_void_p),
    "session_mem_recv": (c_ssize_t, c_void_p, c_char_p, c_size_t),
    "session_send": (c_int, c_void_p),
    "session_want_read": (c_int, c_void_p),
    "session_consume_connection": (c_int, c_void_p, c_size_t),
    "session_consume_stream": (c_int, c_void_p, c_int32, c_size_t),
    "session_set_local_window_size": (c_int, c_void_p, c_uint8, c_int32, c_int32),
    "session_get_remote_window_size": (c_int32, c_void_p),
    "session_get_stream_remote_window_size": (c_int32, c_void_p, c_int32),
    "session_get_last_proc_stream_id": (c_int32, c_void_p),
    "session_terminate_session": (c_int, c_void_p, c_uint32),
    "submit_settings": (c_int, c_void_p, c_uint8, c_char_p, c_size_t),
    "submit_headers": (c_int32, c_void_p, c_uint8, c_int32, c_void_p, c_char_p, c_size_t, c_void_p),
    "submit_data": (c_int, c_void_p, c_uint8, c_int32, POINTER(DataProvider)),
    "submit_rst_stream": (c_int, c_void_p, c_uint8, c_int32, c_uint32),
    "submit_ping": (c_int, c_void_p, c_uint8, c_char_p),
    "submit_shutdown_notice": (c_int, c_void_p),
    "submit_goaway": (c_int, c_void_p, c_uint8, c_int32, c_uint32, c_char_p, c_size_t),
}


@cache
def load() -> ctypes.CDLL:
    """Return the library with its functions declared. Raises OSError if it is not installed."""
    # No function blocks, so releasing the interpreter lock, as CDLL does, would only cost time.
    library = ctypes.PyDLL(FILE_NAME)
    for name, (result, *arguments) in _FUNCTIONS.items():
        function = getattr(library, f"nghttp2_{name}")
        function.restype, function.argtypes = result, arguments
    return library


class ErrorCode(IntEnum):
    NO_ERROR = 0
    INTERNAL_ERROR = 2
    REFUSED_STREAM = 7
    CANCEL = 8
    ENHANCE_YOUR_CALM = 11


class SessionError(ConnectionError):
    """The library has given up on a session, which must not be used any more."""


class RequestReceived(Struct, gc=False):
    """A request's head has arrived. `fields` has names and values in turn, with the pseudo-headers first."""

    stream_id: int
    fields: list[bytes]
    size_bytes: int
    has_body: bool


class DataReceived(Struct, gc=False):
    stream_id: int
    data: bytes


class BodyEnded(Struct, gc=False):
    stream_id: int


class StreamClosed(Struct, gc=False):
    """A stream is complete in both directions, or either side has reset it."""

    stream_id: int


class PingAnswered(Struct, gc=False):
    pass


Event = RequestReceived | DataReceived | BodyEnded | StreamClosed | PingAnswered


class PackedFields:
    """Response header fields in the library's format. `array` points into memory that this object owns."""

    __slots__ = ("_text", "array")

    def __init__(self, fields: Sequence[tuple[bytes, bytes]]) -> None:
        self._text = create_string_buffer(b"".join([name + value for name, value in fields]))
        address, entries = addressof(self._text), []
        for name, value in fields:
            entries.append(NAME_VALUE.pack(address, address + len(name), len(name), len(value)))
            address += len(name) + len(value)
        self.array = b"".join(entries)


class Session:
    """One nghttp2 session. Any method can raise SessionError, and add to `events` and `output`.

    Attributes:
        events: What has happened since the caller last emptied this list.
        output: The bytes for the client since the caller last emptied this list.
        control_frames: The frames without body bytes that arrived since the caller last set this to zero.
    """

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.output: list[bytes | memoryview] = []
        self.control_frames = 0
        self._fields: list[bytes] = []
        self._head_bytes = 0
        self._last_stream_id = 0
        self._received_bytes = 0
        self._unsent: dict[int, memoryview] = {}
        self._library = library = load()
        self._handle = handle = c_void_p()
        callbacks, options = _callbacks_and_options()
        _check(library.nghttp2_session_server_new2(byref(handle), callbacks, self, options))
        # There is no close method, so no call can reach a session that was freed.
        finalize(self, library.nghttp2_session_del, handle).atexit = False
        settings = [
            SETTINGS_ENTRY.pack(SETTINGS_MAX_CONCURRENT_STREAMS, STREAMS_MAX),
            SETTINGS_ENTRY.pack(SETTINGS_MAX_HEADER_LIST_SIZE, HEAD_MAX_BYTES),
        ]
        _check(library.nghttp2_submit_settings(handle, 0, b"".join(settings), len(settings)))
        self.set_receive_window(0, _CONNECTION_WINDOW_BYTES)

    @property
    def has_ended(self) -> bool:
        """True once GOAWAY has ended the session, at once or after its last stream."""
        return not self._library.nghttp2_session_want_read(self._handle)

    def receive(self, data: bytes) -> None:
        _check(self._library.nghttp2_session_mem_recv(self._handle, data, len(data)))
        if self._received_bytes:
            _check(self._library.nghttp2_session_consume_connection(self._handle, self._received_bytes))
            self._received_bytes = 0

    def set_receive_window(self, stream_id: int, size_bytes: int) -> None:
        _check(self._library.nghttp2_session_set_local_window_size(self._handle, 0, stream_id, size_bytes))

    def consume(self, stream_id: int, size_bytes: int) -> None:
        """Let the client send this many more bytes of a request body."""
        _check(self._library.nghttp2_session_consume_stream(self._handle, stream_id, size_bytes))

    def connection_window_bytes(self) -> int:
        """Return how many more body bytes the client accepts on all streams together."""
        return int(self._library.nghttp2_session_get_remote_window_size(self._handle))

    def stream_window_bytes(self, stream_id: int) -> int:
        """Return how many more body bytes the client accepts on one stream."""
        size_bytes = self._library.nghttp2_session_get_stream_remote_window_size(self._handle, stream_id)
        return max(0, int(size_bytes))

    def send_headers(self, stream_id: int, fields: Sequence[PackedFields], *, is_last: bool) -> None:
        array = b"".join([each.array for each in fields])
        flags, count = FLAG_END_STREAM * is_last, len(array) // NAME_VALUE.size
        _check(self._library.nghttp2_submit_headers(self._handle, flags, stream_id, None, array, count, None))

    def send_data(self, stream_id: int, data: bytes | memoryview, *, is_last: bool) -> None:
        """Serialize bytes of a response body, which must fit both of the client's windows."""
        self._unsent[stream_id] = memoryview(data)
        flags = FLAG_END_STREAM * is_last
        _check(self._library.nghttp2_submit_data(self._handle, flags, stream_id, _DATA_PROVIDER))
        self.serialize()

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        """Reset a stream. Its frames that are not yet serialized are dropped."""
        _check(self._library.nghttp2_submit_rst_stream(self._handle, 0, stream_id, code))

    def announce_stream_limit(self, count: int) -> None:
        """Ask the client to keep at most `count` streams open. Only STREAMS_MAX is enforced."""
        # The library would end the whole connection if the client's acknowledgement overtook a request in the
        # client's queue. It therefore sends its usual limit, and only the bytes for the client are changed.
        self.serialize()
        start = len(self.output)
        entry = SETTINGS_ENTRY.pack(SETTINGS_MAX_CONCURRENT_STREAMS, STREAMS_MAX)
        _check(self._library.nghttp2_submit_settings(self._handle, 0, entry, 1))
        self.serialize()
        if frame := b"".join(self.output[start:]):
            self.output[start:] = [frame[:-_SETTING_BYTES], count.to_bytes(_SETTING_BYTES)]

    def announce_shutdown(self) -> None:
        """Ask the client to open no more streams. PingAnswered follows the last one that it has opened."""
        _check(self._library.nghttp2_submit_shutdown_notice(self._handle))
        # A queued PING would overtake the GOAWAY.
        self.serialize()
        _check(self._library.nghttp2_submit_ping(self._handle, 0, None))

    def refuse_new_streams(self) -> None:
        """Send the final GOAWAY. The session ends when the open streams are complete."""
        last_id = self._library.nghttp2_session_get_last_proc_stream_id(self._handle)
        _check(self._library.nghttp2_submit_goaway(self._handle, 0, last_id, ErrorCode.NO_ERROR, None, 0))

    def terminate(self, code: ErrorCode) -> None:
        """Send GOAWAY, and end the session without completing its streams."""
        _check(self._library.nghttp2_session_terminate_session(self._handle, code))

    def serialize(self) -> None:
        """Move the queued frames to `output`."""
        _check(self._library.nghttp2_session_send(self._handle))


def _check(result: int) -> None:
    if result < 0:
        raise SessionError(load().nghttp2_strerror(result).decode())


# -- called by nghttp2 -------------------------------------------------------------------------------


@frame_callback
def _on_begin_frame(_handle: int, address: int, session: Session) -> int:
    frame = _frame_at(address)
    if frame.type == HEADERS:
        # The previous head is counted here, because a rejected one never reaches `_on_frame`.
        session.control_frames += len(session._fields) // (2 * _FIELDS_PER_FRAME)
        session._fields, session._head_bytes = [], 0
    session.control_frames += frame.type != DATA or not frame.length
    return 0


@header_callback
def _on_header(
    _handle: int, _frame: int, name: bytes, name_bytes: int, value: bytes, value_bytes: int, _flags: int,
    session: Session,
) -> int:  # fmt: skip
    session._head_bytes = head_bytes = session._head_bytes + name_bytes + value_bytes + FIELD_OVERHEAD_BYTES
    if head_bytes > _HEAD_RESET_BYTES:
        return ERR_TEMPORAL_CALLBACK_FAILURE
    session._fields += name, value.strip()
    return 0


@header_callback
def _on_invalid_header(*_: object) -> int:
    # Some versions would otherwise drop the field, which might be a precondition.
    return ERR_TEMPORAL_CALLBACK_FAILURE


@data_chunk_callback
def _on_data_chunk(
    _handle: int, _flags: int, stream_id: int, address: int, size_bytes: int, session: Session
) -> int:
    session._received_bytes += size_bytes
    session.events.append(DataReceived(stream_id, string_at(address, size_bytes)))
    return 0


@frame_callback
def _on_frame(_handle: int, address: int, session: Session) -> int:
    frame = _frame_at(address)
    kind, stream_id, flags = frame.type, frame.stream_id, frame.flags
    # A second HEADERS frame on a stream has trailer fields, which are dropped.
    if kind == HEADERS and stream_id > session._last_stream_id:
        session._last_stream_id = stream_id
        has_body = not flags & FLAG_END_STREAM
        session.events.append(RequestReceived(stream_id, session._fields, session._head_bytes, has_body))
    elif kind in (DATA, HEADERS) and flags & FLAG_END_STREAM:
        session.events.append(BodyEnded(stream_id))
    elif kind == PING and flags & FLAG_ACK:
        session.events.append(PingAnswered())
    return 0


@stream_close_callback
def _on_stream_close(_handle: int, stream_id: int, _code: int, session: Session) -> int:
    session._unsent.pop(stream_id, None)
    session.events.append(StreamClosed(stream_id))
    return 0


@send_callback
def _send(_handle: int, address: int, size_bytes: int, _flags: int, session: Session) -> int:
    session.output.append(string_at(address, size_bytes))
    return size_bytes


@read_callback
def _size_of_data_frame(
    _handle: int, stream_id: int, _buffer: int, max_bytes: int, flags: int, _source: int, session: Session
) -> int:
    left_bytes = len(session._unsent[stream_id])
    is_last = left_bytes <= max_bytes
    c_uint32.from_address(flags).value = DATA_FLAG_NO_COPY | DATA_FLAG_EOF * is_last
    return left_bytes if is_last else max_bytes


@send_data_callback
def _send_data(_handle: int, frame: int, header: int, size_bytes: int, _source: int, session: Session) -> int:
    stream_id = _frame_at(frame).stream_id
    data = session._unsent.pop(stream_id)
    session.output += _serialized_header_at(header).raw, data[:size_bytes]
    if len(data) > size_bytes:
        session._unsent[stream_id] = data[size_bytes:]
    return 0


_DATA_PROVIDER: Final = byref(DataProvider(None, _size_of_data_frame))


@cache
def _callbacks_and_options() -> tuple[c_void_p, c_void_p]:
    """Return the library's objects that configure a session. All sessions share them."""
    library, callbacks, options = load(), c_void_p(), c_void_p()
    _check(library.nghttp2_session_callbacks_new(byref(callbacks)))
    library.nghttp2_session_callbacks_set_on_begin_frame_callback(callbacks, _on_begin_frame)
    library.nghttp2_session_callbacks_set_on_header_callback(callbacks, _on_header)
    library.nghttp2_session_callbacks_set_on_invalid_header_callback(callbacks, _on_invalid_header)
    library.nghttp2_session_callbacks_set_on_data_chunk_recv_callback(callbacks, _on_data_chunk)
    library.nghttp2_session_callbacks_set_on_frame_recv_callback(callbacks, _on_frame)
    library.nghttp2_session_callbacks_set_on_stream_close_callback(callbacks, _on_stream_close)
    library.nghttp2_session_callbacks_set_send_callback(callbacks, _send)
    library.nghttp2_session_callbacks_set_send_data_callback(callbacks, _send_data)
    _check(library.nghttp2_option_new(byref(options)))
    library.nghttp2_option_set_no_auto_window_update(options, 1)
    library.nghttp2_option_set_max_send_header_block_length(options, _RESPONSE_HEAD_MAX_BYTES)
    # Some clients send spaces around a value, which HTTP/1.1 allows. Versions before 1.50 lack this option.
    if allow := getattr(library, "nghttp2_option_set_no_rfc9113_leading_and_trailing_ws_validation", None):
        allow(options, 1)
    return callbacks, options
