"""The rules for HTTP connections that the server closes, shared by both HTTP clients of the load generator.

A request is dropped if its connection closes before the response is complete. The server may have acted on
it, so only an idempotent request is sent again, and only once (RFC 9110, section 9.2.2). A connection that is
found closed before a request is written has dropped nothing, and is simply replaced.
"""

import ssl
from typing import Final

#: What a read or a write raises if the server has closed the connection.
CLOSED_ERRORS: Final = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError, ssl.SSLZeroReturnError)
_IDEMPOTENT_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})


class Dropped(Exception):
    """The connection was closed before the response was complete."""

    #: Programs that read JSON reports know a drop by this kind, which it shares with invalid responses.
    kind: Final = "BadAnswer"
    label: Final = "connection dropped"


def may_retry(method: str, *, is_reused: bool) -> bool:
    """Return whether to resend a request that was dropped before the first byte of its response.

    A server may close an idle connection while a request is on its way. A new connection has no such excuse.
    A retry always uses a new connection, so it is never retried itself.
    """
    return is_reused and method in _IDEMPOTENT_METHODS
