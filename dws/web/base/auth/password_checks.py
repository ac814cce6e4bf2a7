"""Verifies visitors' credentials against site passwords.

The hash of a setting is slow on purpose. A process computes one at a time in a thread, and caches the result.
Guessing therefore delays neither visitors who have signed in nor those of other buckets.
"""

import os
from collections.abc import Sequence
from typing import Final

from blake3 import blake3

from dws.access.basic_auth import NEEDS_PASSWORD, AuthRule, credentials_of
from dws.access.password_settings import Protection
from dws.errors import TryAgain
from dws.primitives.cache import Cache
from dws.sdk.transport.cache_loader import LoadingSection
from dws.tenancy.config import PasswordSetting, top_folder
from dws.tenancy.passwords import matches
from dws.tenancy.records import SitePassword
from dws.web.base.content.builtin_pages import RETRY_AFTER
from dws.web.base.transfers.fair_threads import FairThreads
from dws.web.server.budget import Claim, SharedBudget
from dws.web.server.headers import HttpError

#: The different credentials that may wait for their verification.
WAITING_MAX: Final = 200
_WAIT_S: Final = 30.0
_KEY_BYTES: Final = 32
_BUSY: Final = "too many sign-ins to this site at once; retry later"


class PasswordChecks:
    """The password checks of one process. Use it only on the event loop's thread."""

    def __init__(self, cache: Cache) -> None:
        self._results: LoadingSection[tuple[bytes, bytes], bool] = LoadingSection(cache)
        self._key = os.urandom(_KEY_BYTES)
        self._waiting = SharedBudget(WAITING_MAX, _BUSY)
        self._hashing = FairThreads(1, when_full=_BUSY, wait_s=_WAIT_S)

    async def check(self, protection: Protection, authorization: Sequence[str]) -> None:
        """Raise HttpError unless the values of a request's Authorization headers satisfy `protection`."""
        if isinstance(protection, AuthRule):
            if refusal := protection.refusal(authorization):
                raise HttpError(*refusal, reason="" if protection.error else _reason(authorization))
            return
        try:
            if not ((given := credentials_of(authorization)) and await self._accepts(protection, given)):
                raise HttpError(*NEEDS_PASSWORD, reason=_reason(authorization))
        except TryAgain as error:
            raise HttpError(429, str(error), (RETRY_AFTER,)) from None

    async def _accepts(self, setting: PasswordSetting, credentials: str) -> bool:
        user, _, password = credentials.partition(":")
        # An unknown user takes as long as a known one, so the time does not reveal the names.
        record = setting.users.get(user) or SitePassword(setting.prefix, user)

        async def verify() -> tuple[bool, int]:
            bucket = top_folder(setting.prefix)
            with Claim(self._waiting, 1, bucket):
                return await self._hashing.run(bucket, matches, record, password), 2 * _KEY_BYTES

        digest = blake3(f"{setting.prefix} {credentials}".encode(), key=self._key).digest()
        return await self._results.load((record.scrypt, digest), verify)


def _reason(authorization: Sequence[str]) -> str:
    """Return the reason for a refusal. It omits the user name, which may be a password in the wrong field."""
    if credentials_of(authorization):
        return "the user name or the site's password is wrong"
    return "the site requires a password, but the request has none"
