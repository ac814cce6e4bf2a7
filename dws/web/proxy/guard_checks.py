"""Checks a request against its guards, such as a site's password, for sites and for the console.

A password's hash is slow on purpose. A process computes one at a time in a thread, and caches the result.
Guessing therefore delays neither visitors who have signed in nor those of other buckets.

Each address has a limit on wrong guesses. At the limit, only credentials that this same address has had
checked still work. Those of other addresses must not, or the cache would confirm guesses at full speed.
"""

import os
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from math import ceil
from time import monotonic
from typing import Final

from blake3 import blake3

from dws.access.basic_auth import NEEDS_PASSWORD, AuthRule, credentials_of
from dws.access.password_settings import Password, Protection
from dws.access.visitors import UNKNOWN_ADDRESS, Address, RateLimiter, parse_rate
from dws.errors import TryAgain
from dws.primitives.cache import Cache
from dws.routing.guards import Block, Guard, Token
from dws.routing.rules import AddressList, Login, RateLimit, admits
from dws.sdk.transport.cache_loader import LoadingSection
from dws.tenancy.config import PasswordSetting, top_folder
from dws.tenancy.passwords import matches
from dws.tenancy.records import SitePassword
from dws.web.base.auth.permission import Permission, authorization
from dws.web.base.transfers.resources import FairThreads
from dws.web.proxy.proxies import Proxies
from dws.web.proxy.visitor import asked_uris
from dws.web.server.budget import Claim, SharedBudget
from dws.web.server.exchange import Exchange
from dws.web.server.headers import HttpError
from dws.web.server.trusted_proxies import TrustedProxies

#: The different credentials that may wait for their verification.
WAITING_MAX: Final = 200
_WAIT_S: Final = 30.0
_KEY_BYTES: Final = 32
_BUSY: Final = "too many sign-ins to this site at once; retry later"
#: The wrong guesses that one address may make for one password. A repeated guess counts once.
GUESSES: Final = parse_rate("20/min")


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
        self, request: Exchange, guards: Sequence[Guard], host: str = "", copied: Collection[str] = (),
        sent: Callable[[], Iterable[str]] = tuple, passwords: Callable[[], Iterable[Protection]] = tuple,
    ) -> dict[str, str]:  # fmt: skip
        """Raise HttpError unless the request passes all guards. Return the headers that logins have set.

        A request that is checked again counts towards no rate limit, and no login service is asked twice:
        the cookies with which a service renews a session could no longer reach the browser.

        Args:
            copied: The names of the headers that any login of the domain may set.
            sent: Returns the URL paths of what the request would get, which a login service must admit too.
            passwords: Returns the passwords that the request may have without needing them.
        """
        vouched: dict[str, str] = {}
        address = self._proxies.address(request.connection.host, request.known)
        for guard in guards:
            if type(guard) is AddressList:
                self._check_addresses(request, guard, address)
                # Otherwise any web page could read the response through an admitted visitor's browser.
                request.is_origin_refused |= guard.allowed is not None
            elif type(guard) is RateLimit:
                if request.is_rechecked:
                    continue
                if wait_s := self._rates.take(guard.name, address.subscriber, guard.rate, monotonic()):
                    reason, retry = f"{guard.source} allows {guard.text}", ("retry-after", str(ceil(wait_s)))
                    raise HttpError(429, "too many requests; retry later", (retry,), reason=reason)
            elif type(guard) is Token and guard.withheld:
                self._permission.check_withheld(request, guard.withheld)
            elif type(guard) is Token:
                self._permission.check_read(request, guard.names, host, guard.listed)
                request.user = request.user or request.key
            elif type(guard) is Password:
                await self._passwords.check(guard.protection, fields := authorization(request), address)
                request.user, request.hides_authorization = credentials_of(fields).partition(":")[0], True
            elif type(guard) is Login:
                if request.is_rechecked and guard.url in request.logins:
                    continue
                await self.hide_credentials(request, passwords)
                for uri in asked_uris(request, sent()):
                    vouched |= await self._relays.ask(request, guard, uri, copied)
                request.logins += (guard.url,)
            else:
                assert isinstance(guard, Block)
                reason = f"the upstream could read the path as {guard.path}, which {guard.source} blocks"
                reason = reason if guard.path else f"{guard.source} blocks the request"
                raise HttpError(guard.status, "this URL is not available", reason=reason)
        return vouched

    async def hide_credentials(
        self, request: Exchange, passwords: Callable[[], Iterable[Protection]]
    ) -> None:
        """Keep a request's Authorization header from other servers if it has a token or one of `passwords`.

        Such a server may be a customer's, and the credential may open other sites.
        """
        if request.hides_authorization or self._permission.has_token(request):
            request.hides_authorization = True
            return
        address = self._proxies.address(request.connection.host, request.known)
        for field in filter(lambda it: credentials_of([it]), authorization(request)):
            for protection in passwords():
                if await self._passwords.may_be_right(protection, field, address):
                    request.hides_authorization = True
                    return

    def _check_addresses(self, request: Exchange, guard: AddressList, own: Address) -> None:
        if not admits(guard, own):
            reason = f"{guard.source} does not admit the address {own.text}"
            raise HttpError(403, f"the address {own.text} may not use this URL", reason=reason)
        for named in self._proxies.named(request.connection.host, request.known):
            if not (admits(guard, named) or (named is UNKNOWN_ADDRESS and guard.allowed is None)):
                reason = (
                    f"{guard.source} does not admit the address {named.text}, for which {own.text} forwards"
                )
                raise HttpError(403, f"the address {named.text} may not use this URL", reason=reason)


class PasswordChecks:
    """The password checks of one process. Use it only on the event loop's thread."""

    def __init__(self, cache: Cache) -> None:
        self._results: LoadingSection[Hashable, bool] = LoadingSection(cache)
        self._attempts: LoadingSection[Hashable, bool] = LoadingSection(cache)
        self._guesses = RateLimiter()
        self._key = os.urandom(_KEY_BYTES)
        self._waiting = SharedBudget(WAITING_MAX, _BUSY)
        self._hashing = FairThreads(1, when_full=_BUSY, wait_s=_WAIT_S)

    async def check(self, protection: Protection, authorization: Sequence[str], address: Address) -> None:
        """Raise HttpError unless the values of a request's Authorization headers satisfy `protection`."""
        if isinstance(protection, AuthRule) and protection.error and (refusal := protection.refusal(())):
            raise HttpError(*refusal)
        try:
            if not await self._accepts(protection, authorization, address.subscriber):
                raise HttpError(*NEEDS_PASSWORD, reason=_reason(authorization))
        except TryAgain as error:
            raise HttpError(429, str(error), (("retry-after", f"{GUESSES.interval_s:.0f}"),)) from None

    async def may_be_right(self, protection: Protection, field: str, address: Address) -> bool:
        """Return False if an Authorization header certainly does not have this password."""
        if isinstance(protection, AuthRule):
            return protection.refusal([field]) is None
        try:
            is_user = credentials_of([field]).partition(":")[0] in protection.users
            return is_user and await self._accepts(protection, [field], address.subscriber)
        except TryAgain:
            return True

    async def _accepts(self, protection: Protection, authorization: Sequence[str], visitor: int) -> bool:
        if not (credentials := credentials_of(authorization)):
            return False
        limit = protection if isinstance(protection, AuthRule) else protection.prefix
        user, _, password = credentials.partition(":")
        stored = protection if isinstance(protection, AuthRule) else protection.users.get(user)
        digest = blake3(credentials.encode(), key=self._key).digest()

        async def attempt() -> tuple[bool, int]:
            # The guess counts before its result is known, so that parallel guesses are limited too.
            if self._guesses.take(limit, visitor, GUESSES, monotonic()):
                raise TryAgain("too many wrong passwords from this address; retry later")
            if isinstance(protection, AuthRule):
                is_right = protection.refusal(authorization) is None
            else:
                is_right = await self._matches(protection, user, password, digest)
            if is_right:
                self._guesses.give_back(limit, visitor, GUESSES)
            return is_right, 3 * _KEY_BYTES

        return await self._attempts.load((visitor, limit, stored, digest), attempt)

    async def _matches(self, setting: PasswordSetting, user: str, password: str, digest: bytes) -> bool:
        # An unknown user takes as long as a known one, so the time does not reveal the names.
        record = setting.users.get(user) or next(iter(setting.users.values()), SitePassword("", user))

        async def verify() -> tuple[bool, int]:
            bucket = top_folder(setting.prefix)
            with Claim(self._waiting, 1, bucket):
                return await self._hashing.run(bucket, matches, record, password), 2 * _KEY_BYTES

        is_right = await self._results.load((setting.prefix, record.scrypt, digest), verify)
        return is_right and user in setting.users


def _reason(authorization: Sequence[str]) -> str:
    """Return the reason for a refusal. It omits the user name, which may be a password in the wrong field."""
    if credentials_of(authorization):
        return "the user name or the site's password is wrong"
    return "the site requires a password, but the request has none"
