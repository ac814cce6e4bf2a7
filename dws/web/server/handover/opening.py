"""Finds the host name in the first bytes of a connection: a TLS ClientHello or an HTTP request head.

There is no I/O. The result only chooses a process, which parses the same bytes again, strictly.
"""

import re
from typing import Final, NamedTuple

from dws.protocol.addresses import host_name
from dws.protocol.limits import KIB

#: A ClientHello with post-quantum keys has about 2 KiB, and clients send the Host header early.
OPENING_MAX_BYTES: Final = 8 * KIB

# The layout of a ClientHello is in RFC 8446, 4.1.2 and 5.1, and that of the server name in RFC 6066, 3.
_HANDSHAKE_RECORD: Final = b"\x16"
_SERVER_NAME: Final = b"\x00\x00"
_VERSION_AND_RANDOM_BYTES: Final = 34
#: These limits bound the CPU time for one ClientHello.
_RECORDS_MAX: Final = 16
_EXTENSIONS_MAX: Final = 64

_REQUEST_LINE: Final = re.compile(rb"[A-Z]+ ([^ ?]+)(?:\?[^ ]*)? HTTP/1\.[01]\r?")
_HOST_OR_END: Final = re.compile(rb"\n(?:host:(.*)|\r?)\n", re.IGNORECASE)


class Opening(NamedTuple):
    """The normalized host name and the path that a client asks for first. An unknown part is ""."""

    host: str = ""
    path: str = ""


def parse_opening(data: bytes) -> Opening | None:
    """Return what a connection that starts with `data` asks for, or None if more bytes are needed."""
    opening = _from_tls(data) if data.startswith(_HANDSHAKE_RECORD) else _from_http(data)
    return Opening() if opening is None and len(data) >= OPENING_MAX_BYTES else opening


def _from_http(data: bytes) -> Opening | None:
    line, newline, _ = data.partition(b"\n")
    if not newline:
        return None if data[:1].isupper() else Opening()
    if (request := _REQUEST_LINE.fullmatch(line)) is None:
        return Opening()
    if (header := _HOST_OR_END.search(data)) is None:
        return None
    return Opening(host_name((header[1] or b"").decode("latin-1")), request[1].decode("latin-1"))


def _from_tls(data: bytes) -> Opening | None:
    message, end = b"", 0
    for _ in range(_RECORDS_MAX):
        start = end + 5  # a record's type, version and length come first
        if len(data) < (end := start + int.from_bytes(data[start - 2 : start])):
            return None
        message += data[start:end]
        if len(message) >= 4 + int.from_bytes(message[1:4]):  # the message's type and length come first
            return Opening(_server_name(message[4:]))
    return Opening()


def _server_name(hello: bytes) -> str:
    at = _VERSION_AND_RANDOM_BYTES
    for length_bytes in 1, 2, 1:  # the session, the ciphers and the compression methods
        at += length_bytes + int.from_bytes(hello[at : at + length_bytes])
    at += 2  # the length of all extensions
    for _ in range(_EXTENSIONS_MAX):
        end = at + 4 + int.from_bytes(hello[at + 2 : at + 4])  # an extension's type and length come first
        if hello.startswith(_SERVER_NAME, at):
            # The list has one name, after the list's length and the name's type and length.
            return host_name(hello[at + 9 : end].decode("latin-1"))
        at = end
    return ""
