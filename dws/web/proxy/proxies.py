"""The proxies of one HTTP process: their relays, their error pages and their reports."""

import asyncio
import logging
from collections.abc import Callable, Hashable, Iterable
from functools import partial
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from dws.errors import DwsError, IntegrityError, TryAgain
from dws.primitives.cache import Section
from dws.protocol.limits import KIB, PROXIES_MAX
from dws.protocol.messages import ProxyReport
from dws.routing.admission import Login
from dws.routing.rules import rule_proxies
from dws.runtime.log_format import LimitedLog
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import Proxy, page_of
from dws.web.base.content import builtin_pages
from dws.web.base.content.builtin_pages import PAGE_HEADERS, RETRY_AFTER
from dws.web.base.content.reasons import explain
from dws.web.base.link import ClusterLink
from dws.web.base.verdicts import Streak
from dws.web.proxy.connection import UpstreamError
from dws.web.proxy.connector import Connector
from dws.web.proxy.dialer import NotConnected
from dws.web.proxy.header_rules import for_error_page
from dws.web.proxy.login import TIMEOUT_S, Answer, question_headers, withheld_headers
from dws.web.proxy.memory import AppMemory
from dws.web.proxy.relay import Relay
from dws.web.proxy.request_head import HeaderChanges, Request, changed_headers
from dws.web.proxy.translate import AppRoute, forwarded_request
from dws.web.proxy.visitor import HttpVisitor
from dws.web.server.exchange import Exchange
from dws.web.server.forwarding import upgrade_of
from dws.web.server.headers import NO_STORE, NOSNIFF, Headers, HttpError
from dws.web.server.trusted_proxies import TrustedProxies
from dws.web.server.writer import ClientGone

_log = logging.getLogger("dws.proxy")

#: A broken upstream fails every request for the same reason, so each proxy logs at most this often.
_WARN_EVERY_S: Final = 1.0
_ERROR_PAGE_RETRY_S: Final = 5.0
#: A site's page may load its own styles and images, which the policy of the built-in pages would forbid.
_OWN_PAGE_HEADERS: Final[Headers] = [("content-type", "text/html; charset=utf-8"), NO_STORE, NOSNIFF]
#: The share of the cache for translated request headers, and the memory of an entry and of each header in it.
_HEADS_SHARE: Final = 1 / 32
_HEAD_BYTES: Final = 2 * KIB
_FIELD_BYTES: Final = 300
_TITLES: Final = {502: "Bad gateway", 503: "Service unavailable", 504: "Gateway timeout"}


class _Entry(Struct):
    relay: Relay
    error_page: bytes = b""
    loading: "asyncio.Task[None] | None" = None
    log: LimitedLog = field(default_factory=lambda: LimitedLog(_log, _WARN_EVERY_S))


class Proxies:
    """The relays of one process, by the name of their proxy. Use it only on the event loop's thread.

    Args:
        own_origins: Like `proxies`, this determines the scheme and the client's address that upstreams see.
        count: Gets a proxy's scope and the bytes sent, for each request.
    """

    def __init__(
        self, link: ClusterLink, own_origins: frozenset[str], proxies: TrustedProxies, memory: AppMemory,
        count: Callable[[str, int], None],
    ) -> None:  # fmt: skip
        self._config = ClusterConfig()
        self._link = link
        self._own_origins = own_origins
        self._proxies = proxies
        self._memory = memory
        self._count = count
        self._records: dict[str, Proxy] = {}
        self._entries: dict[str, _Entry] = {}
        self._removed: list[Relay] = []
        """The relays of removed proxies that still have requests."""
        self._connector = Connector(link, memory, self._records.get)
        self._heads: Section[Hashable, Request] = Section(link.cache.split_off(_HEADS_SHARE))
        self._watches_all = False

    def watch_all(self) -> None:
        """Probe all proxies, and serve other hosts. Otherwise a relay starts with its first request."""
        self._watches_all = True
        self.configure(self._config)

    def configure(self, config: ClusterConfig) -> None:
        self._config = config
        self._records.clear()
        self._records |= {it.name: self._unsealed(it) for each in config.proxies.values() for it in each}
        self._records |= {it.name: it for it in rule_proxies(config.domains.values())}
        for name, entry in list(self._entries.items()):
            if (record := self._records.get(name)) is None:
                self._load_error_page(entry, None)
                self._removed.append(self._entries.pop(name).relay)
                entry.relay.end_streams()
            elif record != entry.relay.proxy:
                entry.relay.configure(record)
                self._load_error_page(entry, record)
        for record in self._records.values() if self._watches_all else ():
            self._entry(record)
        self.tick()

    def tick(self) -> None:
        for relay in [it for it in self._removed if not it.is_busy]:
            self._removed.remove(relay)
            relay.close()
        self._connector.tick(self._records.values(), serves_hosts=self._watches_all)

    def reports(self) -> tuple[ProxyReport, ...]:
        relays = [it.relay for it in self._entries.values()][:PROXIES_MAX]
        return tuple(ProxyReport(it.proxy.name, it.proxy.changed_at, it.reports()) for it in relays)

    def streaks(self) -> dict[str, tuple[Streak, ...]]:
        """Return the results of each proxy's requests, with the upstreams in the order of `reports`."""
        return {name: it.relay.streaks() for name, it in self._entries.items()}

    def announce(self, exchange: Exchange, name: str) -> None:
        """Give a proxy's response headers to any response that dws itself will send to this request."""
        exchange.is_for_app = True
        if (record := self._records.get(name)) is not None and record.response_headers:
            exchange.amend_headers = partial(_own_headers, record.response_headers)

    async def serve(self, exchange: Exchange, name: str, route: AppRoute, *, hides_credentials: bool) -> None:
        """Relay an authorized request. This needs no asyncio task. Raises HttpError or ClientGone."""
        if (record := self._records.get(name)) is None:
            _send_error_page(exchange, 503, b"", "the proxy was removed just now")
            return
        entry, visitor = self._entries.get(name) or self._entry(record), None
        head = self._head(exchange, record.path, hides_credentials, route.vouched, route.request_headers)
        request = replace(head, method=exchange.method, path=route.path, target=route.target(exchange))
        request.base_path = record.base_path
        if exchange.known.upgrade:
            request.upgrade = upgrade_of(exchange)
        try:
            visitor = HttpVisitor(exchange, route, record, self._memory)
            visitor.take_body(request)
            await entry.relay.forward(request, visitor)
        except NotConnected as error:
            # The relay has logged why each upstream is down.
            _send_error_page(exchange, error.status, entry.error_page, str(error))
        except (UpstreamError, TryAgain) as error:
            _warn(entry, exchange, str(error))
            # If the response has begun, this aborts it.
            status = error.status if isinstance(error, UpstreamError) else 503
            _send_error_page(exchange, status, entry.error_page, str(error))
        except HttpError as error:
            if error.status >= 500:
                _warn(entry, exchange, error.text)
            raise
        finally:
            if visitor is not None:
                visitor.close()
            self._count(record.scope, exchange.sent_bytes)

    async def ask(
        self, exchange: Exchange, login: Login, copied: Iterable[str], *, hides_credentials: bool
    ) -> dict[str, str]:
        """Ask a login service about a request, and return the headers that it sets. Raises HttpError."""
        if (record := self._records.get(login.proxy)) is None:
            raise HttpError(503, "the site's settings have just changed; retry later", (RETRY_AFTER,))
        entry, answer, own = self._entry(record), Answer(exchange), question_headers(exchange)
        head = self._head(exchange, "", hides_credentials, withheld_headers(copied))
        question = replace(head, method="GET", target=login.target, size=0, own_headers=own)
        try:
            with self._memory.admit(exchange, record.name):
                await entry.relay.forward(question, answer)
        except (UpstreamError, TryAgain, ClientGone) as error:
            cause = f"it did not respond within {TIMEOUT_S:g} s" if isinstance(error, ClientGone) else error
            _warn(entry, exchange, reason := f"the login service of {login.source} failed: {cause}")
            text = "the login service did not respond; retry later"
            raise HttpError(503, text, (RETRY_AFTER,), reason=reason) from None
        return answer.admit(login, question)

    def ending(self) -> None:
        self._watches_all = False
        self._connector.ending()
        for entry in self._entries.values():
            entry.relay.end_streams()

    def is_busy(self) -> bool:
        """Return True while other hosts still use their connections to this host's upstreams."""
        return self._connector.is_busy()

    def close(self) -> None:
        for entry in self._entries.values():
            self._load_error_page(entry, None)
        for relay in (*self._removed, *(it.relay for it in self._entries.values())):
            relay.close()
        self._connector.close()

    def _head(
        self, exchange: Exchange, root: str, hides_credentials: bool, vouched: HeaderChanges | None,
        changes: HeaderChanges | None = None,
    ) -> Request:  # fmt: skip
        """Return the shared template of a request. Clients repeat their headers, so the result is cached."""
        key = (
            exchange.head_key, root, hides_credentials, tuple(vouched.items()) if vouched else (),
            tuple(changes.items()) if changes else (),
        )  # fmt: skip
        if (head := self._heads.get(key)) is None:
            origins, proxies = self._own_origins, self._proxies
            head = forwarded_request(exchange, root, "", origins, proxies, hides_credentials, vouched)
            head.spelling, head.changes = exchange.spelling, changes
            # The key, the decoded headers and the serialized ones each hold a copy.
            texts = (name + (it or "") for name, it in (*exchange.headers.items(), *key[3], *key[4]))
            self._heads.put(key, head, _HEAD_BYTES + sum(_FIELD_BYTES + 3 * len(it) for it in texts))
        return head

    def _unsealed(self, proxy: Proxy) -> Proxy:
        """Return a proxy with its request headers decrypted, or unchanged if they are for other keys."""
        if not proxy.sealed_headers or (keyring := self._link.keyring) is None:
            return proxy
        from dws.auth.sealing import unseal  # imported lazily, because clusters without keys never need it

        try:
            values = {name: unseal(it, keyring.identity) for name, it in proxy.sealed_headers.items()}
        except IntegrityError:
            return proxy  # the connector reports this
        return replace(proxy, request_headers=proxy.request_headers | values, sealed_headers={})

    def _entry(self, record: Proxy) -> _Entry:
        if (entry := self._entries.get(record.name)) is None:
            entry = self._entries[record.name] = _Entry(Relay(record, self._connector.connect))
            self._load_error_page(entry, record)
        return entry

    def _load_error_page(self, entry: _Entry, record: Proxy | None) -> None:
        """Keep the page in memory, so that showing it depends on no other node."""

        async def load(page: str) -> None:
            while True:
                try:
                    entry.error_page = await self._link.client.get(page)
                    return
                except DwsError as error:
                    _log.debug("cannot read the error page in %s yet: %s", page, error)
                    await asyncio.sleep(_ERROR_PAGE_RETRY_S)

        if entry.loading is not None:
            entry.loading.cancel()
        if record is not None and record.has_error_page:
            entry.loading = self._link.loop.create_task(load(page_of(record)))
        else:
            entry.error_page = b""


def _own_headers(changes: HeaderChanges, headers: Headers) -> Headers:
    return changed_headers(headers, for_error_page(changes))


def _warn(entry: _Entry, exchange: Exchange, cause: str) -> None:
    name, path = entry.relay.proxy.name, ascii(exchange.path[:200])
    entry.log.warning("%s: %s %s: %s", name, exchange.method, path, cause)


def _send_error_page(exchange: Exchange, status: int, own_page: bytes, reason: str) -> None:
    explain(exchange, status, reason)
    headers = [*(_OWN_PAGE_HEADERS if own_page else PAGE_HEADERS), *[RETRY_AFTER] * (status == 503)]
    text = "<p>This site's backend did not respond.</p>\n<p>Please try again in a moment.</p>"
    exchange.response_bytes(status, headers, own_page or builtin_pages.page(_TITLES[status], text).encode())
