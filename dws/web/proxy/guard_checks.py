"""Checks a request against its guards, for sites and for the console."""

from collections.abc import Collection, Sequence
from math import ceil
from time import monotonic

from dws.access.basic_auth import AuthRule, credentials_of
from dws.access.password_settings import Password, Protection
from dws.access.rate_limits import RateLimiter
from dws.primitives.cache import Cache
from dws.routing.admission import AddressList, Login, RateLimit, admits
from dws.routing.guards import Block, Guard, Token
from dws.web.base.auth.password_checks import PasswordChecks
from dws.web.base.auth.permission import Permission, authorization
from dws.web.proxy.proxies import Proxies
from dws.web.server.exchange import Exchange
from dws.web.server.headers import HttpError
from dws.web.server.trusted_proxies import TrustedProxies


class GuardChecks:
    """The guards' state in one process. Use it only on the event loop's thread."""

    def __init__(
        self, cache: Cache, permission: Permission, proxies: TrustedProxies, relays: Proxies
    ) -> None:
        self._permission = permission
        self._proxies = proxies
        self._relays = relays
        self._passwords = PasswordChecks(cache)
        self._rates = RateLimiter()

    async def check(
        self, request: Exchange, guards: Sequence[Guard], host: str = "", copied: Collection[str] = ()
    ) -> dict[str, str]:
        """Raise HttpError unless the request passes all guards. Return the headers that logins have set.

        `copied` are the names of the headers that any login of the domain may set.
        """
        vouched: dict[str, str] = {}
        address = self._proxies.address(request.connection.host, request.known)
        for guard in guards:
            if type(guard) is AddressList:
                if not admits(guard, address):
                    reason = f"{guard.source} does not admit the address {address.text}"
                    raise HttpError(403, f"the address {address.text} may not use this URL", reason=reason)
                # Otherwise any web page could read the response through an admitted visitor's browser.
                request.is_origin_refused |= guard.allowed is not None
            elif type(guard) is RateLimit:
                if wait_s := self._rates.take(guard.name, address.subscriber, guard.rate, monotonic()):
                    reason, retry = f"{guard.source} allows {guard.text}", ("retry-after", str(ceil(wait_s)))
                    raise HttpError(429, "too many requests; retry later", (retry,), reason=reason)
            elif type(guard) is Token:
                self._permission.check_read(request, guard.names, host, guard.listed)
            elif type(guard) is Password:
                await self._passwords.check(guard.protection, authorization(request), address)
            elif type(guard) is Login:
                hides = self._permission.has_token(request) or any(type(it) is Password for it in guards)
                vouched |= await self._relays.ask(request, guard, copied, hides_credentials=hides)
            else:
                assert isinstance(guard, Block)
                reason = f"the upstream could read the path as {guard.path}, which {guard.source} blocks"
                reason = reason if guard.path else f"{guard.source} blocks the request"
                raise HttpError(guard.status, "this URL is not available", reason=reason)
        return vouched


def is_meant_for(protection: Protection, request: Exchange) -> bool:
    """Return True if a request's Authorization header is an answer to this password."""
    if isinstance(protection, AuthRule):
        return protection.refusal(authorization(request)) is None
    return credentials_of(authorization(request)).partition(":")[0] in protection.users
