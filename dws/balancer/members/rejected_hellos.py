"""A size-limited list of the servers whose registration (Hello) was rejected, for status reports."""

from typing import Final

from msgspec import Struct

from dws.errors import DwsError
from dws.protocol.limits import REFUSED_MAX, TEXT_MAX
from dws.protocol.messages import Hello, RefusedServer

#: A rejected server retries every second. After this long without a retry, it is no longer reported.
_GONE_S: Final = 30.0


class _Rejection(Struct):
    name: str
    pages: int
    code: str
    text: str
    at: float


class RejectedHellos:
    def __init__(self) -> None:
        self._last: dict[bytes, _Rejection] = {}  # by server id, oldest first

    def refused(self, hello: Hello, why: DwsError, now: float) -> None:
        self._last.pop(hello.server, None)
        if len(self._last) == REFUSED_MAX:
            del self._last[next(iter(self._last))]
        self._last[hello.server] = _Rejection(hello.name, hello.pages, why.code, str(why), now)

    def accepted(self, server: bytes) -> None:
        self._last.pop(server, None)

    def recent(self, now: float) -> list[RefusedServer]:
        """Return the recently rejected servers, newest first."""
        recent = [each for each in reversed(self._last.values()) if now - each.at < _GONE_S]
        return [
            RefusedServer(each.name, each.pages, each.code, each.text[:TEXT_MAX], now - each.at)
            for each in recent
        ]
