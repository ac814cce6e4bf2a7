"""Authenticates S3 requests, passes them to their operation, and turns failures into S3 error responses.

If the cluster uses authentication keys, CORS allows any origin, because browsers never sign a request
automatically. Otherwise signatures are not verified, so cross-origin writes and reads are blocked.
"""

import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from dws.errors import DwsError
from dws.http.auth import csrf
from dws.http.content.builtin_pages import RETRY_AFTER
from dws.httpd.budget import Claim, SharedBudget
from dws.httpd.exchange import Exchange
from dws.httpd.headers import ANY_ORIGIN
from dws.httpd.writer import ClientGone
from dws.s3.authentication import Authenticator
from dws.s3.bodies import UploadLimits
from dws.s3.errors import S3Error, s3_error
from dws.s3.request import READS, S3Request, target_of
from dws.s3.xml import DECLARATION

_log = logging.getLogger("dws.s3.door")

_REQUESTS_MAX: Final = 1000
#: Rate limit for warnings. While the balancer is down, every request fails for the same reason.
_WARN_EVERY_S: Final = 1.0
_CORS: Final = (ANY_ORIGIN, ("access-control-expose-headers", "*"))
_PREFLIGHT: Final = [
    ANY_ORIGIN,
    ("access-control-allow-methods", "GET, HEAD, PUT, POST, DELETE"),
    ("access-control-allow-headers", "*, authorization"),
    ("access-control-max-age", "3600"),
]


class S3Gateway:
    """The S3 request handler. `own_hosts` are its own host names, used to detect cross-origin writes."""

    def __init__(
        self, operate: Callable[[S3Request], Awaitable[None]], authenticator: Authenticator,
        limits: UploadLimits, own_hosts: frozenset[str] = frozenset(),
    ) -> None:  # fmt: skip
        self._operate = operate
        self._authenticator = authenticator
        self._limits = limits
        self._own_hosts = own_hosts
        # Sent even without an Origin header: a browser may give a script the cached response of an <img>.
        self._common_headers = _CORS if authenticator.has_keys else ()
        self._requests = SharedBudget(
            _REQUESTS_MAX, "too many concurrent requests on this S3 gateway; retry later"
        )
        self._warned_at = -math.inf

    async def handle(self, exchange: Exchange) -> None:
        if exchange.is_received:
            # Without this, after an empty body botocore reuses this response's status for the next one.
            exchange.send_continue()
        try:
            await self._dispatch(exchange)
        except S3Error as error:
            self._send_error(exchange, error)
        except DwsError as error:
            self._send_error(exchange, s3_error(error))
        except ClientGone:
            raise
        except Exception:
            _log.exception("%s %s", exchange.method, ascii(exchange.path[:200]))
            self._send_error(exchange, S3Error("InternalError", "internal error; see the S3 gateway's log"))

    async def _dispatch(self, exchange: Exchange) -> None:
        if not self._authenticator.has_keys and exchange.method not in READS:
            if csrf.csrf_error(exchange.headers, self._own_hosts):
                raise S3Error(
                    "AccessDenied", "cross-origin writes require a cluster with authentication keys (--keys)"
                )
        if exchange.method == "OPTIONS":
            exchange.response_empty(200, _PREFLIGHT)
            return
        target = target_of(exchange)
        with Claim(self._requests, 1):
            sender = await self._authenticator.authenticate(exchange, target.query)
            request = S3Request(exchange, target, sender, self._limits, self._common_headers)
            try:
                await self._operate(request)
            finally:
                request.close()

    def _send_error(self, exchange: Exchange, error: S3Error) -> None:
        """Send an S3 error response, or abort the response if it has already started."""
        headers = [("content-type", "application/xml"), *error.headers, *self._common_headers]
        if error.status == 503:
            headers.append(RETRY_AFTER)
        is_server_error = error.status >= 500 and error.code != "NotImplemented"
        if is_server_error and (now := time.monotonic()) - self._warned_at >= _WARN_EVERY_S:
            self._warned_at = now
            _log.warning("S3 request failed with %s: %a", error.code, str(error))
        exchange.response_bytes(error.status, headers, DECLARATION.encode() + error.document())
