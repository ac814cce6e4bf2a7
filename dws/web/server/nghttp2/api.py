"""The declarations of the C functions, structures and constants that dws uses from libnghttp2.

The names are those of nghttp2.h without their prefix. All of them are in version 1.15 and later, and the
number in the library's file name guarantees their binary interface.
"""

import ctypes
from collections.abc import Callable
from ctypes import (
    POINTER,
    PYFUNCTYPE,
    Structure,
    c_char_p,
    c_int,
    c_int32,
    c_size_t,
    c_ssize_t,
    c_uint8,
    c_uint32,
    c_void_p,
    py_object,
)
from functools import cache
from struct import Struct
from typing import Final

FILE_NAME: Final = "libnghttp2.so.14"

DATA, HEADERS, PING = 0, 1, 6
FLAG_END_STREAM = FLAG_ACK = 1
DATA_FLAG_EOF, DATA_FLAG_NO_COPY = 1, 4
SETTINGS_MAX_CONCURRENT_STREAMS, SETTINGS_MAX_HEADER_LIST_SIZE = 3, 6
ERR_TEMPORAL_CALLBACK_FAILURE: Final = -521
FRAME_HEADER_BYTES: Final = 9

#: nghttp2_nv: the addresses of a name and a value, their lengths, and flags that are all zero.
NAME_VALUE: Final = Struct("PPNNx0P")
#: nghttp2_settings_entry: an identifier and a value.
SETTINGS_ENTRY: Final = Struct("iI")


class FrameHeader(Structure):
    """nghttp2_frame_hd, with which every nghttp2_frame begins."""

    _fields_ = (("length", c_size_t), ("stream_id", c_int32), ("type", c_uint8), ("flags", c_uint8))


class DataProvider(Structure):
    _fields_ = (("source", c_void_p), ("read_callback", c_void_p))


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
