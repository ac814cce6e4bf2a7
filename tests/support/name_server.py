"""A replacement for the system's resolver. Lookups by libzmq itself would not see its names."""

import socket
import threading
from collections.abc import Iterator
from functools import cache

import pytest

from patterns.zeromq import resolver


def reset_resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the test a resolver that remembers nothing from other tests, and repeats its lookups quickly."""
    monkeypatch.setattr(resolver, "_cached", cache(resolver._cached.__wrapped__))
    monkeypatch.setattr(resolver, "_LOOKUP_INTERVAL_S", 0.01)
    monkeypatch.setattr(resolver, "_RETRY_INTERVAL_S", 0.01)


class NameServer:
    """Answers from `records`. The lookup of a name in `silent` hangs until the test ends."""

    def __init__(self) -> None:
        self.records: dict[str, list[str]] = {"127.0.0.1": ["127.0.0.1"]}
        self.silent: set[str] = set()
        self.unanswered: set[str] = set()
        self.closed = threading.Event()

    def getaddrinfo(self, host: str, port: int | None, family: int, kind: int) -> list[tuple]:
        found = [each for each in self.records.get(host, []) if family != socket.AF_INET or ":" not in each]
        if host in self.silent:
            self.unanswered.add(host)
            self.closed.wait()
            raise TimeoutError
        if not found:
            self.unanswered.add(host)
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET6 if ":" in it else socket.AF_INET, kind, 0, "", (it, port)) for it in found]


@pytest.fixture(name="dns")
def dns_fixture(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    reset_resolver(monkeypatch)
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.closed.set()
