"""Finds out who sent a request to the console, and protects a cluster without keys from other web sites."""

from typing import Final

from dws.access.principal import FrontEnd, Principal
from dws.auth.access_keys import UnknownKey
from dws.sdk.transport.config_watch import ConfigWatch
from dws.tenancy.records import TOKEN_PREFIX, BadToken
from dws.web.base.auth import csrf
from dws.web.base.auth.access import extract_token, is_bearer
from dws.web.base.auth.permission import Permission, authorization
from dws.web.base.transfers.resources import WRITE_TIMEOUT_S
from dws.web.console.requests.caller import Caller
from dws.web.server.exchange import Exchange
from dws.web.server.headers import READS, HttpError

_CHALLENGE: Final = (("www-authenticate", 'Bearer realm="dws"'),)
KEYLESS: Final = Principal(FrontEnd.CONSOLE, is_keyless=True, author="console")


class Authenticator:
    def __init__(self, permission: Permission, watch: ConfigWatch) -> None:
        self._permission = permission
        self._watch = watch

    def check_host(self, request: Exchange) -> None:
        """Without keys, refuse a host name that another site could point at this host (DNS rebinding)."""
        if not (self._permission.has_keys or csrf.is_dns_independent(request.headers.get("host", ""))):
            raise HttpError(403, "on a cluster without keys, open the console as 127.0.0.1 or localhost")

    async def caller_of(self, request: Exchange) -> Caller:
        """Return the sender of an API request. Raises HttpError, or DwsError without a balancer."""
        permission, fields = self._permission, authorization(request)
        timeout_s = 0.0 if request.method in READS else WRITE_TIMEOUT_S
        if not permission.has_keys:
            # Reads are checked too, because they return private data.
            permission.check_origin(request)
            return Caller(await self._watch.current_within(timeout_s), KEYLESS)
        # Basic credentials are refused, because a browser would add them to other sites' requests.
        token = extract_token(fields[0]) if is_bearer(fields) else ""
        if not token.startswith(TOKEN_PREFIX):
            raise HttpError(
                401, "send an access key's token as Authorization: Bearer dwskey:ID:SECRET", _CHALLENGE
            )
        config = await self._watch.current_within(timeout_s)
        try:
            return Caller(config, permission.verify(token, FrontEnd.CONSOLE, request))
        except UnknownKey as error:
            text = "the access key's id or secret is wrong"
            raise HttpError(401, text, _CHALLENGE, reason=error.reason) from None
        except BadToken as error:
            raise HttpError(401, f"the access key {error}", _CHALLENGE) from None
