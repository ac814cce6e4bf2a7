"""Request routing and lifecycle shared by gateways and the HTTP processes of web servers.

To add a route, give it a path below /_dws/ and a branch: in `Application._shared_route` if every process
serves it, otherwise in `handle_reserved` of gateway.py or endpoint.py. By then `_authorize` has checked the
request:

- Any method except GET and HEAD counts as a write. A cross-site write is refused, and in a cluster with keys
  a write requires a token for its path: `dws token --write /_dws/NAME`.
- A read requires a token if the operator has made the path private. A route that must never be public calls
  `self.permission.check_read(scope, ["/_dws/"], path)` first.

Raise HttpError to end a request with an error. Apps get no such write checks, even for cross-site forms.
"""

import asyncio
import logging
from time import monotonic
from typing import Any, Final

import msgspec

from dws.auth.key_mismatch import KeyMismatchLog
from dws.auth.keyring import Keyring
from dws.errors import DwsError
from dws.http.app_proxy.reservations import AppReservations
from dws.http.app_proxy.router import AppRouter
from dws.http.app_proxy.translate import is_websocket_upgrade
from dws.http.auth.permission import HttpError, Permission, send_error
from dws.http.content import builtin_pages
from dws.http.content.builtin_pages import JSON_HEADERS, PREFLIGHT
from dws.http.content.urls import (
    HEALTH,
    HEALTH_PATHS,
    VERSIONS,
    is_normalized,
    is_reserved,
    names_read_by,
    normalize_path,
)
from dws.http.deploys import DeployHandler
from dws.http.static.handler import SiteHandler, send_page
from dws.http.static.response_cache import ResponseCache
from dws.http.uploads import UploadHandler
from dws.httpd.access_log import AccessLog
from dws.httpd.headers import ALLOW, TEXT_HEADERS
from dws.httpd.trusted_proxies import TrustedProxies
from dws.httpd.writer import ClientGone
from dws.releases import DEPLOY
from dws.sdk.async_client import AsyncClient
from dws.sdk.transport.asyncio_runner import LoopRunner
from dws.sdk.transport.leader_rpc import LeaderCalls
from dws.sdk.transport.lease_keeper import lease_clock

_log = logging.getLogger(__name__)

_TICK_S: Final = 1.0


class Application:
    """The base class for request handling in gateways and web servers. Subclasses create the page handler
    (`site`) and add their own routes.

    Args:
        own_hosts: The host names and origins from which the CSRF check accepts browser writes.
        keyring: The cluster's encryption and token-signing keys, if it has any.
        max_stale_s: The maximum staleness of the pages served.
    """

    calls: LeaderCalls
    runner: LoopRunner
    site: SiteHandler

    def __init__(
        self,
        name: str,
        balancer: str,
        own_hosts: frozenset[str],
        keyring: Keyring | None = None,
        max_stale_s: float = 0.0,
        place: str = "",
    ) -> None:
        self.name = name
        self.balancer = balancer
        self.permission = Permission(keyring, own_hosts)
        self.access_log: AccessLog | None = None
        self.proxies = TrustedProxies()
        self.response_cache = ResponseCache(lease_clock)
        self._own_hosts = own_hosts
        self._health = msgspec.json.encode({"status": "healthy", "server": name})
        self._keyring = keyring
        self._max_stale_s = max_stale_s
        self.place = place
        """The location label of this process, such as its zone and rack. Nearby replicas are preferred."""
        self._key_mismatches = KeyMismatchLog(keyring.key if keyring else None)
        self._expired = 0

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        raise NotImplementedError

    def tick(self, now: float) -> None:
        """Run periodic work. Called once a second."""

    def stop(self) -> None:
        """Release resources at shutdown, before the cluster connections are closed."""

    async def readiness_error(self) -> str:
        """Return the reason why this process should get no traffic now, or "" if it is ready."""
        raise NotImplementedError

    async def health_error(self) -> str:
        """Return the reason why this process cannot serve anything, or "" if it is healthy."""
        return ""

    async def handle_reserved(self, path: str, scope: Any, proto: Any) -> bool:
        """Handle an authorized request for a subclass's route below /_dws/. Return False if none matches."""
        return False

    def __rsgi_init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        secure = self._keyring.secure if self._keyring else None
        self.calls = LeaderCalls(loop, self.balancer, secure, self._max_stale_s, self.place)
        self.runner = LoopRunner(self.calls, key=self._keyring.key if self._keyring else None)
        self._uploads = UploadHandler(AsyncClient(self.runner), self.name, permission=self.permission)
        self._deploys = DeployHandler(AsyncClient(self.runner))
        self._reservations = AppReservations(loop, AsyncClient(self.runner))
        self.apps = AppRouter(
            loop, self.calls, self.balancer, self._own_hosts, self.response_cache.clear,
            self._reservations.reserve, self.proxies,
        )  # fmt: skip
        self.start(loop)
        self.site.rest = self._to_root_app
        self.site.is_hidden = lambda site, path: self.apps.route(site, path) is not None
        self._tick()

    def ending(self) -> None:
        """Begin a graceful shutdown. Called before the server waits for responses to finish."""
        self.site.holding.release()
        self.apps.ending()
        self._uploads.ending()

    def __rsgi_del__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._timer.cancel()
        self.apps.close()
        self._reservations.close()
        self.stop()
        self.runner.close()

    def _tick(self) -> None:
        now = monotonic()
        self.tick(now)
        self.apps.tick(now)
        if self.apps:
            self.site.learn_private()
        self._check_key_mismatch()
        self._timer = self._loop.call_later(_TICK_S, self._tick)

    def _check_key_mismatch(self) -> None:
        if self.calls.expired != self._expired:
            self._expired = self.calls.expired
            self._key_mismatches.silent(self.calls.balancer)
        if self._key_mismatches.given_up():
            self.calls.drop(self.calls.balancer)

    def begin(self, scope: Any, proto: Any) -> bool:
        """Try to handle the request without creating an asyncio task. Return False if it needs one."""
        if self.response_cache.answer(scope):
            return True
        if not self.apps.are_known:
            return False
        if self.apps:
            if (route := self.apps.route(self.site.root_of(scope), scope.path)) is not None:
                # Paths that may be private or are not normalized need the full checks.
                if self.site.is_open and is_normalized(scope.path):
                    self.apps.serve(scope, proto, route)
                    return True
                return False
            if scope.path.startswith(VERSIONS):
                return False
        return self.site.begin(scope, proto)

    async def __rsgi__(self, scope: Any, proto: Any) -> None:
        try:
            await self._route(scope.method, scope, proto)
        except HttpError as error:
            send_error(proto, scope.method, error)
        except ClientGone:
            raise
        except DwsError as error:
            self.site.not_now(proto, error)
        except Exception:
            _log.exception("%s %s", scope.method, ascii(scope.path[:200]))
            proto.response_str(500, TEXT_HEADERS, f"internal server error; see the log of {self.name}\n")

    async def _route(self, method: str, scope: Any, proto: Any) -> None:
        path = normalize_path(scope.path)
        if not self.apps.are_known and (not is_reserved(path) or path.startswith(VERSIONS)):
            # Otherwise an app's data could be served, and a PUT to an app would become a page.
            await self.apps.refresh()
        if not is_reserved(path) and self.apps and await self._to_app(path, scope, proto):
            return
        if method == "OPTIONS":
            proto.response_empty(204, PREFLIGHT)
        elif is_reserved(path):
            await self._authorize(path, method, scope)
            if not await self.handle_reserved(path, scope, proto):
                await self._shared_route(path, method, scope, proto)
        elif method in ("GET", "HEAD"):
            await self.site.answer(scope, proto)
        elif method in ("PUT", "DELETE"):
            await self._uploads.handle(scope, proto, self.site.root_of(scope) + path)
        elif route := self.apps.root_route(site := self.site.root_of(scope), path):
            # A GET reaches this app through `site.answer`, which makes the same checks.
            await self.site.check_token_and_password(scope, site + path)
            await self.apps.answer(scope, proto, route)
        else:
            proto.response_str(405, [*TEXT_HEADERS, ALLOW], f"method {method[:20]} is not allowed\n")

    async def _to_app(self, path: str, scope: Any, proto: Any) -> bool:
        """Forward the request if `path` is below an app's prefix. Return True if it was forwarded."""
        site = self.site.root_of(scope)
        route = self.apps.route(site, path)
        if route is not None:
            await self.site.check_token(scope, site + path)
            self._authorize_websocket(scope, site + path)
            await self.apps.answer(scope, proto, route)
        return route is not None

    async def _to_root_app(self, scope: Any, proto: Any, path: str) -> bool:
        """Forward a request that matches no page to the app mounted at `/`. Return False if there is none."""
        site = self.site.root_of(scope)
        route = self.apps.root_route(site, path)
        if route is not None:
            self._authorize_websocket(scope, site + path)
            await self.apps.answer(scope, proto, route)
        return route is not None

    def _authorize_websocket(self, scope: Any, name: str) -> None:
        """Raise HttpError for a cross-site WebSocket to a private path.

        Browsers let any site open a WebSocket and read from it, and they send the cached password.
        """
        if is_websocket_upgrade(scope) and self.site.is_private(name):
            self.permission.check_origin(scope)

    async def _authorize(self, path: str, method: str, scope: Any) -> None:
        """Raise HttpError unless the request is allowed. Runs before every route below /_dws/."""
        if path not in HEALTH_PATHS:
            await self.site.check_read(scope, *names_read_by(path))
        if method not in ("GET", "HEAD"):
            self.permission.check_write(scope, path)

    async def _shared_route(self, path: str, method: str, scope: Any, proto: Any) -> None:
        if method in ("POST", "PUT") and path.startswith(f"{DEPLOY}/") and path.endswith("/"):
            await self._deploys.handle(scope, proto, path)
        elif method not in ("GET", "HEAD"):
            allow = ("allow", "GET, HEAD, OPTIONS")
            proto.response_str(405, [*TEXT_HEADERS, allow], f"{path[:200]} is read-only\n")
        elif path.startswith(VERSIONS) and self.apps.route("", names_read_by(path)[-1]) is None:
            # Pages below an app's prefix are never served directly, because the app may store data there.
            await self.site.version(scope, proto, path)
        elif path == HEALTH and (reason := await self.health_error()):
            body = {"status": "unhealthy", "server": self.name, "reason": reason}
            proto.response_bytes(503, [*JSON_HEADERS, builtin_pages.RETRY_AFTER], msgspec.json.encode(body))
        elif path in (HEALTH, "/_dws/livez"):
            proto.response_bytes(200, JSON_HEADERS, self._health)
        elif path != "/_dws/readyz":
            send_page(proto, method, 404, builtin_pages.not_found(path))
        elif reason := await self.readiness_error():
            proto.response_str(503, [*TEXT_HEADERS, builtin_pages.RETRY_AFTER], f"{reason}\n")
        else:
            proto.response_str(200, TEXT_HEADERS, "ok\n")
