"""A size-limited list of the servers whose registration (Hello) was rejected, for status reports."""

from typing import Final

from msgspec.structs import replace

from dws.errors import DwsError
from dws.protocol.limits import REFUSED_MAX, TEXT_MAX
from dws.protocol.messages import Hello, RefusedServer

#: A rejected server retries every second. After this long without a retry, it is no longer reported.
_GONE_S: Final = 30.0


class RejectedHellos:
    def __init__(self) -> None:
        self._last: dict[bytes, tuple[RefusedServer, float]] = {}  # id → (refusal, time), oldest first

    def refused(self, hello: Hello, why: DwsError, now: float) -> None:
        self._last.pop(hello.server, None)
        if len(self._last) == REFUSED_MAX:
            del self._last[next(iter(self._last))]
        refusal = RefusedServer(hello.name, hello.pages, why.code, str(why)[:TEXT_MAX], age_s=0.0)
        self._last[hello.server] = refusal, now

    def accepted(self, server: bytes) -> None:
        self._last.pop(server, None)

    def recent(self, now: float) -> list[RefusedServer]:
        """Return the recently rejected servers, newest first."""
        newest_first = reversed(self._last.values())
        return [replace(refusal, age_s=now - at) for refusal, at in newest_first if now - at < _GONE_S]
