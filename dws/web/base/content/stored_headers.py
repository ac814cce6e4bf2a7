"""The response headers that were stored with a page, as S3 clients do with an object.

They are kept in the page's user metadata. That may contain anything, so only valid headers are returned.
"""

from typing import Final

from dws.protocol.messages import Record
from dws.web.server.headers import is_header

STORED_HEADERS: Final = (
    "cache-control", "content-disposition", "content-encoding", "content-language", "expires",
)  # fmt: skip


def stored_headers(record: Record) -> dict[str, str]:
    """Return the headers among STORED_HEADERS that a page has."""
    pairs = record.extra.items()
    return {
        name: value for name, value in pairs if name in STORED_HEADERS and value and is_header(name, value)
    }
