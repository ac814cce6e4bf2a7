"""Token and CSRF checks for HTTP requests. Each check raises HttpError if the request is denied."""

import time
from collections.abc import Sequence
from typing import Self

from dws.auth.keyring import Keyring
from dws.errors import ConfigError
from dws.http.auth import access, csrf
from dws.http.auth.access import Refusal
from dws.httpd.exchange import Exchange
from dws.httpd.headers import TEXT_HEADERS
from dws.runtime.optional_dependencies import has_tokens, how_to_install


class HttpError(Exception):
    """An error that ends a request, with the status, message and WWW-Authenticate headers to send."""

    def __init__(self, status: int, text: str, challenges: tuple[tuple[str, str], ...] = ()) -> None:
        super().__init__(text)
        self.status = status
        self.text = text
        self.challenges = challenges

    @classmethod
    def of(cls, refusal: Refusal) -> Self:
        return cls(refusal.status, refusal.text, refusal.challenges)


class Permission:
    """The token and CSRF checks of one HTTP process.

    `keyring` holds the cluster's security keys, if any, and `own_hosts` the trusted host names and origins.
    Raises ConfigError if there are keys but the packages for verifying tokens are not installed.
    """

    def __init__(self, keyring: Keyring | None = None, own_hosts: frozenset[str] = frozenset()) -> None:
        if keyring is not None and not has_tokens():
            raise ConfigError(how_to_install())
        self._keyring = keyring
        self._own_hosts = own_hosts

    @property
    def has_keys(self) -> bool:
        return self._keyring is not None

    def check_read(self, request: Exchange, private: Sequence[str], *names: str) -> None:
        """Require a token with read access for each of `names` that is below a private prefix."""
        if private:
            self._check(False, request, private, names)

    def check_write(self, request: Exchange, name: str) -> None:
        """Raise HttpError for a cross-site write, or if a required write token is missing or invalid."""
        if self._keyring is not None:
            self._check(True, request, (), (name,))
        self.check_origin(request)

    def check_origin(self, request: Exchange) -> None:
        """Reject a cross-site request, which could abuse a browser's network access or cached password."""
        if self._keyring is not None and access.is_bearer(authorization(request)):
            # Browsers never add a Bearer token automatically, so the sender really has the token.
            return
        if reason := csrf.csrf_error(request.headers, self._own_hosts):
            raise HttpError(403, reason)

    def _check(self, writes: bool, request: Exchange, private: Sequence[str], names: Sequence[str]) -> None:
        secrets = None if self._keyring is None else self._keyring.secrets()
        refusal = access.check_access(writes, names, authorization(request), secrets, private, time.time())
        if refusal is not None:
            raise HttpError.of(refusal)


def authorization(request: Exchange) -> list[str]:
    """Return the values of all the request's Authorization headers, since a proxy may check any of them."""
    return request.headers.get_all("authorization")


def send_error(request: Exchange, error: HttpError) -> None:
    request.response_str(error.status, [*TEXT_HEADERS, *error.challenges], f"{error.text}\n")
