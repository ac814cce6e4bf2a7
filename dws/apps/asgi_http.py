"""The ASGI `receive` and `send` calls for one HTTP request, with backpressure and disconnect detection."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

from dws.apps.exchange import AppExchange, ClientDisconnected
from dws.apps.reply import (
    CLIENT_TIMEOUT_S,
    PART_BYTES,
    AppResponseWriter,
    InvalidResponse,
    as_bytes,
    checked_headers,
    cut,
)

_T = TypeVar("_T")
Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]

#: How many body messages are ignored after the response has ended. More suggest an endless stream.
_IGNORED_MAX: Final = 100


class HttpCall(AppResponseWriter):
    """One HTTP request to an ASGI app. `send_message` waits while the client is slower than the app."""

    def __init__(self, exchange: AppExchange, app_name: str) -> None:
        super().__init__(exchange, app_name)
        self._has_read = False
        self._ignored = 0
        self._progress: asyncio.Event | None = None

    async def run(self, app: Callable[..., Awaitable[None]], scope: Message) -> None:
        """Run the ASGI app for this request. Raises its exception, InvalidResponse or ClientDisconnected."""
        await app(scope, self.receive, self.send_message)
        self._check_end()

    async def receive(self) -> Message:
        exchange = self.exchange
        if not self._has_read:
            try:
                part = exchange.receive()
                if part is None:
                    part = await self._wait_for_client(exchange.receive)
            except ClientDisconnected:
                return {"type": "http.disconnect"}
            self._has_read = not (part and exchange.request.more)
            return {"type": "http.request", "body": part, "more_body": not self._has_read}
        await self._wait_for_value(self._is_done)
        return {"type": "http.disconnect"}

    def _is_done(self) -> bool | None:
        return self.exchange.is_gone or self.exchange.ended or None

    async def send_message(self, message: Message) -> None:
        kind = message["type"]
        if kind == "http.response.start":
            if self.status:
                raise InvalidResponse("the app sent http.response.start twice")
            status = message["status"]
            if not isinstance(status, int) or not 200 <= status <= 999:
                raise InvalidResponse(f"the status must be an integer such as 200, got {status!r}")
            self.begin(int(status), *checked_headers(decoded(message.get("headers", ()))))
        elif kind != "http.response.body":
            raise InvalidResponse(f"the app sent the unsupported message type {kind}")
        elif not self.status:
            raise InvalidResponse("the app sent http.response.body before http.response.start")
        else:
            part = as_bytes(message.get("body", b""))
            more = bool(message.get("more_body", False))
            try:
                await self._send_body(part, more)
            except ClientDisconnected:
                # After its last message, an app may continue with background work. A streaming app must stop.
                if more:
                    raise

    async def _send_body(self, part: bytes, more: bool) -> None:
        if self.exchange.ended:
            self._ignore(part)
        elif not more and len(part) <= PART_BYTES:
            self.send_all(part)
        elif not part:
            self.flush()
        else:
            if not more:
                self.expect(len(part))
            for piece in cut(part):
                if not self.send(piece):
                    await self._wait_for_client(self._has_room)
            if not more:
                self.finish()
        if not more:
            self.is_over = True
        if self._is_done():
            self._wake_waiters()  # wake any task that waits for the response to end
        if more:
            await asyncio.sleep(0)  # let other requests run, even if this client is fast

    def _ignore(self, part: bytes) -> None:
        """Discard body data sent after the response ended. Raise ClientDisconnected if it keeps coming."""
        if part:
            self.send(part)
        self._ignored += 1
        if self._ignored > _IGNORED_MAX:
            raise ClientDisconnected("the response has ended, but the app keeps sending body data")

    def _check_end(self) -> None:
        """Raise an exception if the app returned without completing its response."""
        if self.exchange.ended:
            return
        if self.exchange.is_gone:
            raise ClientDisconnected
        if not self.status:
            raise InvalidResponse("the app returned without sending http.response.start")
        raise InvalidResponse("the app returned without sending a final http.response.body")

    async def _wait_for_client(self, poll: Callable[[], _T | None]) -> _T:
        """Wait for `poll` to return a value. Raises ClientDisconnected if the client stalls or leaves."""
        try:
            async with asyncio.timeout(CLIENT_TIMEOUT_S):
                return await self._wait_for_value(poll)
        except TimeoutError:
            raise ClientDisconnected(f"the client was inactive for {CLIENT_TIMEOUT_S:g} s") from None

    async def _wait_for_value(self, poll: Callable[[], _T | None]) -> _T:
        loop = asyncio.get_running_loop()
        if self._progress is None:
            self._progress = asyncio.Event()
            self.exchange.watch(lambda: _notify(loop, self._wake_waiters))
        while (found := poll()) is None:
            self._progress.clear()
            await self._progress.wait()
        return found

    def _wake_waiters(self) -> None:
        if self._progress is not None:
            self._progress.set()


def _notify(loop: asyncio.AbstractEventLoop, callback: Callable[[], None]) -> None:
    try:
        loop.call_soon_threadsafe(callback)
    except RuntimeError:
        pass  # the app was stopped, and the loop is closed


def decoded(headers: Any) -> list[tuple[str, str]]:
    try:
        return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]
    except (TypeError, ValueError, AttributeError):
        raise InvalidResponse("the response headers must be a list of (name, value) pairs of bytes") from None
