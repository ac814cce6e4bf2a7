"""Requests to apps, made up, and a visitor who takes what an app answers: no socket, no loop."""

from typing import Any

from dws.apps.exchange import AppExchange
from dws.protocol.messages import AppRequest


def request(method: str = "GET", path: str = "/", **others: Any) -> AppRequest:
    given: dict[str, Any] = {
        "scheme": "http",
        "host": "shop.example",
        "client": "192.0.2.7:4242",
        "root": "/shop",
        "query": "",
        "headers": [],
    }
    return AppRequest(call=1, method=method, path=path, **(given | others))


class Visitor:
    """Has one request and takes its answer: all at once, or, if it is slow, with each `take`."""

    def __init__(self, asked: AppRequest | None = None, body: bytes = b"", *, is_slow: bool = False) -> None:
        self.parts: list[bytes] = []
        """As they came out."""
        self.exchange = AppExchange(asked or request(size=len(body)), body, self._changed)
        self._is_slow = is_slow

    def _changed(self, exchange: AppExchange) -> None:
        if not self._is_slow:
            self.take()

    def take(self) -> None:
        while self.exchange.has_parts:
            self.parts.append(self.exchange.take(1)[0])

    @property
    def status(self) -> int:
        return self.exchange.status

    @property
    def headers(self) -> dict[str, str]:
        return {name.lower(): value for name, value in self.exchange.headers}

    @property
    def body(self) -> bytes:
        """All of the answer's, which is complete."""
        assert self.exchange.ended
        assert not self.exchange.broken
        return b"".join(self.parts)
