"""Every request's way to its operation, and every failure's to an answer as S3 gives it.

With keys, pages of any origin may send requests: no browser signs one by itself. Without keys a signature
proves nothing, so other web sites can neither write nor see an answer. What must not live here: who is let in
(request.py), and the connection to the cluster (process.py).
"""

import logging
import math
import time
from collections.abc import Awaitable, Callable
from typing import Final

from dws.errors import DwsError
from dws.http import origins
from dws.http.exchange import Exchange
from dws.http.heads import ANY_ORIGIN
from dws.http.outlet import ClientGone
from dws.http.pages import RETRY_AFTER
from dws.http.room import Claim, Room
from dws.nodes.keyring import Keyring
from dws.s3.bodies import Intake
from dws.s3.errors import S3Error, s3_error
from dws.s3.request import READS, Request
from dws.s3.xml import DECLARATION

_log = logging.getLogger(__name__)

_REQUESTS_MAX: Final = 1000
#: While the balancer is away every request fails for the same reason.
_WARN_EVERY_S: Final = 1.0
_CORS: Final = (ANY_ORIGIN, ("access-control-expose-headers", "*"))
_PREFLIGHT: Final = [
    ANY_ORIGIN,
    ("access-control-allow-methods", "GET, HEAD, PUT, POST, DELETE"),
    ("access-control-allow-headers", "*, authorization"),
    ("access-control-max-age", "3600"),
]


class Door:
    """operate: answers a request, or raises. own_hosts: what browsers may call it (dws/http/origins.py)."""

    def __init__(
        self, operate: Callable[[Request], Awaitable[None]], keyring: Keyring | None, intake: Intake,
        own_hosts: frozenset[str] = frozenset(),
    ) -> None:  # fmt: skip
        self._operate = operate
        self._keyring = keyring
        self._intake = intake
        self._own_hosts = own_hosts
        # Also without an Origin: a browser's cache gives a script the answer that an <img> got.
        self._common = _CORS if keyring is not None else ()
        self._requests = Room(_REQUESTS_MAX, "the door has as many requests under way as it takes: try again")
        self._warned_at = -math.inf

    async def answer(self, exchange: Exchange) -> None:
        if exchange.is_received:
            # Else botocore, after an empty body, takes this answer's status for that of the next one too.
            exchange.send_continue()
        try:
            await self._let_in(exchange)
        except S3Error as error:
            self._refuse(exchange, error)
        except DwsError as error:
            self._refuse(exchange, s3_error(error))
        except ClientGone:
            raise
        except Exception:
            _log.exception("%s %s", exchange.method, ascii(exchange.path[:200]))
            self._refuse(exchange, S3Error("InternalError", "this is a fault of the door; its log says more"))

    async def _let_in(self, exchange: Exchange) -> None:
        secrets = tuple(self._keyring.secrets()) if self._keyring is not None else None
        if secrets is None and exchange.method not in READS:
            if origins.refusal(exchange.headers, self._own_hosts):
                raise S3Error(
                    "AccessDenied", "pages of other web sites may write only to a cluster with keys"
                )
        if exchange.method == "OPTIONS":
            exchange.response_empty(200, _PREFLIGHT)
            return
        request = Request(exchange, secrets, time.time(), self._intake, self._common)
        try:
            with Claim(self._requests, 1):
                await self._operate(request)
        finally:
            request.close()

    def _refuse(self, exchange: Exchange, error: S3Error) -> None:
        """An answer that has begun is broken off instead."""
        headers = [("content-type", "application/xml"), *error.headers, *self._common]
        if error.status == 503:
            headers.append(RETRY_AFTER)
        is_trouble = error.status >= 500 and error.code != "NotImplemented"
        if is_trouble and (now := time.monotonic()) - self._warned_at >= _WARN_EVERY_S:
            self._warned_at = now
            _log.warning("answered %s: %a", error.code, str(error))
        exchange.response_bytes(error.status, headers, DECLARATION.encode() + error.document())
