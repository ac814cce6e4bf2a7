"""The console as an application for the HTTP server (dws/httpd/service.py): routing and error responses."""

import logging
from typing import Final

from dws.console.api.call import Call, Services
from dws.console.api.routes import handler_for
from dws.console.assets import Assets
from dws.console.requests.owners import owner_of
from dws.console.requests.responses import INERT, send_error, send_json
from dws.console.services.links import LINKS
from dws.errors import DwsError
from dws.httpd.bodies import BodyLimits, BodyReader
from dws.httpd.budget import Claim, SharedBudget
from dws.httpd.exchange import Exchange
from dws.httpd.headers import READS, TEXT, HttpError
from dws.httpd.writer import ClientGone
from dws.protocol.error_table import report_of

_log = logging.getLogger("dws.console")

_API: Final = "/api/"
_REQUESTS_MAX: Final = 256


class Console:
    def __init__(self, services: Services, assets: Assets) -> None:
        self._services = services
        self._assets = assets
        busy = "the console has too many requests in progress; retry later"
        self._requests = SharedBudget(_REQUESTS_MAX, busy)
        self._unverified = SharedBudget(_REQUESTS_MAX, busy)

    async def handle(self, request: Exchange) -> None:
        reader = BodyReader(request, -1, BodyLimits())
        headers: tuple[tuple[str, str], ...] = ()
        try:
            await self._route(request, reader)
            return
        except HttpError as error:
            status, text, headers = error.status, error.text, error.headers
        except DwsError as error:
            status, text = report_of(error).http_status, str(error)
        except ClientGone:
            raise
        except Exception:
            _log.exception("%s %s", request.method, ascii(request.path[:200]))
            status, text = 500, "internal error; see the console's log"
        if status != 408 and (reader.is_begun or "expect" not in request.headers):
            await reader.drain()
        if request.path.startswith(_API):
            send_error(request, status, text, headers)
        else:
            request.response_str(status, [*INERT, TEXT], f"{text}\n")

    async def _route(self, request: Exchange, reader: BodyReader) -> None:
        services, path = self._services, request.path
        services.authenticator.check_host(request)
        if path.startswith(_API):
            with Claim(self._unverified, 1):
                caller = await services.authenticator.caller_of(request)
            with Claim(self._requests, 1, owner_of(caller.principal)):
                handler = handler_for(request.method, path)
                if (document := await handler(Call(request, reader, caller, services))) is not None:
                    send_json(request, document)
        elif request.method not in READS:
            raise HttpError(405, f"only the paths below {_API} accept this method", (("allow", "GET, HEAD"),))
        elif path.startswith(f"{LINKS}/"):
            with Claim(self._unverified, 1):
                download = await services.links.verified(request)
            await services.links.send(request, download)
        elif path in self._assets:
            self._assets.send(request)
        else:
            raise HttpError(404, "there is no such page in the console")
