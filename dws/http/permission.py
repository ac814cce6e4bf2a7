"""The checks that a request passes before it reads or writes. Each raises HttpError if it does not.

What lives here: the keys, the clock and a request's fields, brought to the decisions of access.py (tokens)
and origins.py (other web sites); and how a refusal is sent. What must not: those decisions, and which names
a request is about (site.py, application.py).
"""

import time
from collections.abc import Sequence
from typing import Any, Self

from dws.errors import ConfigError
from dws.http import access, origins
from dws.http.access import Refusal
from dws.http.heads import TEXT_HEADERS
from dws.nodes.http_extra import has_tokens, how_to_install
from dws.nodes.keyring import Keyring


class HttpError(Exception):
    """The request ends with this answer. text: for people. challenges: its WWW-Authenticate fields."""

    def __init__(self, status: int, text: str, challenges: tuple[tuple[str, str], ...] = ()) -> None:
        super().__init__(text)
        self.status = status
        self.text = text
        self.challenges = challenges

    @classmethod
    def of(cls, refusal: Refusal) -> Self:
        return cls(refusal.status, refusal.text, refusal.challenges)


class Permission:
    """keyring: None in a cluster without keys. own_hosts: what browsers may call this process, by
    `origins.own_hosts`. Raises ConfigError if there are keys, and no way to check a token."""

    def __init__(self, keyring: Keyring | None = None, own_hosts: frozenset[str] = frozenset()) -> None:
        if keyring is not None and not has_tokens():
            raise ConfigError(how_to_install())
        self._keyring = keyring
        self._own_hosts = own_hosts

    @property
    def has_keys(self) -> bool:
        return self._keyring is not None

    def check_read(self, scope: Any, private: Sequence[str], *names: str) -> None:
        """Names below a private prefix take a token that may read them."""
        if private:
            self._check(False, scope, private, names)

    def check_write(self, scope: Any, name: str) -> None:
        """A write takes a token that reaches the name, if there are keys, and is not another web site's."""
        if self._keyring is not None:
            self._check(True, scope, (), (name,))
        self.check_origin(scope)

    def check_origin(self, scope: Any) -> None:
        """Another web site may not borrow what a visitor's browser can reach, or remembers."""
        if self._keyring is not None and access.is_bearer(authorization(scope)):
            # No browser sends it by itself, so the page's author has the token.
            return
        if why := origins.refusal(scope.headers, self._own_hosts):
            raise HttpError(403, why)

    def _check(self, writes: bool, scope: Any, private: Sequence[str], names: Sequence[str]) -> None:
        secrets = None if self._keyring is None else self._keyring.secrets()
        refusal = access.refusal(writes, names, authorization(scope), secrets, private, time.time())
        if refusal is not None:
            raise HttpError.of(refusal)


def authorization(scope: Any) -> list[str]:
    """All of the request's Authorization fields: of several, a proxy in front may have gone by another."""
    headers = scope.headers
    if "authorization" not in headers:
        return []
    return [value for name, value in headers.items() if name == "authorization"]


def send_refusal(proto: Any, method: str, refusal: HttpError) -> None:
    headers = [*TEXT_HEADERS, *refusal.challenges]
    if method == "HEAD":
        proto.response_empty(refusal.status, headers)
    else:
        proto.response_str(refusal.status, headers, refusal.text + "\n")
