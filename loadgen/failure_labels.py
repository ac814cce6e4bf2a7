"""The words that reports and error messages use for each kind of failure.

A failure's kind is usually the name of an exception class. JSON reports keep the kind for programs.
"""

import re
from typing import Final

#: The labels of the kinds whose names would be unclear if they were only split into words.
_LABELS: Final = {
    # The load generator
    "BadAnswer": "invalid response",
    "Unexpected": "unexpected response body",
    "others": "other failures",
    # The dws client
    "BadName": "invalid page name",
    "Conflict": "write conflict",
    "DwsError": "cluster error",
    "Full": "storage full",
    "IntegrityError": "wrong checksum",
    "NotFound": "page not found",
    "NotHeld": "page not on the server",
    "OverBound": "limit exceeded",
    "Stale": "node restarted",
    "TryAgain": "temporarily unavailable",
    "Unavailable": "no live replica",
    # Python and pyzmq
    "Again": "timed out",
    "AssertionError": "check failed",
    "BadStatusLine": "invalid response",
    "BrokenPipeError": "connection dropped",
    "ConnectionRefusedError": "connection refused",
    "ConnectionResetError": "connection reset",
    "Exception": "error",
    "IncompleteRead": "incomplete response",
    "ModuleNotFoundError": "module not found",
    "OSError": "system error",
    "RemoteDisconnected": "connection dropped",
    "SSLCertVerificationError": "certificate not trusted",
    "SSLEOFError": "TLS connection closed",
    "SSLError": "TLS error",
    "TimeoutError": "timed out",
    "ValueError": "invalid value",
    "ZMQError": "ZeroMQ error",
    "gaierror": "host name not resolved",
}
_WORD_BOUNDARY: Final = re.compile(r"_+|(?<=[a-z\d])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


def label_of(kind: str) -> str:
    """Return the label of a kind of failure, such as "JSON decode error" for `JSONDecodeError`.

    A kind that is not an identifier, such as "HTTP 503", is already written for people and stays unchanged.
    """
    if kind in _LABELS:
        return _LABELS[kind]
    if not kind.isidentifier():
        return kind
    return " ".join(word if word.isupper() else word.lower() for word in _WORD_BOUNDARY.split(kind) if word)


def message_of(error: Exception) -> str:
    """Return an exception's message, or its label if the message is empty."""
    return str(error).strip() or label_of(type(error).__name__)
