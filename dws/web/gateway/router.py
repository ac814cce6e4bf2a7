"""Passes each request to the sites, S3 or the console, by its port and its host name.

Only the process's settings decide this. No domain, bucket or release can therefore put content on the
console's origin, or receive the credentials that are meant for S3.
"""

from collections.abc import Mapping
from datetime import datetime
from functools import lru_cache
from typing import Final

from dws.errors import DwsError
from dws.protocol.addresses import host_name
from dws.protocol.messages import FrontEndBeat
from dws.web.base.process import FrontEndApp
from dws.web.certificates.plain_http import CHALLENGES, answer_challenge
from dws.web.gateway.settings import CombinedSettings
from dws.web.server.exchange import Exchange
from dws.web.sites.gateway import Gateway

_CACHED_HOSTS: Final = 256


class Router(FrontEndApp):
    """The front end of a combined gateway. `apis` has the front ends `s3` and `console`, if they are on."""

    def __init__(self, settings: CombinedSettings, sites: Gateway, apis: Mapping[str, FrontEndApp]) -> None:
        self._sites = sites
        self._apis = apis
        self._by_name: dict[str, FrontEndApp] = dict.fromkeys(settings.site_hosts, sites)
        self._bucket_suffixes: tuple[str, ...] = ()
        if settings.hostname:
            self._by_name |= dict.fromkeys(settings.names.s3, apis["s3"])
            self._by_name |= dict.fromkeys(settings.names.console, apis["console"])
            self._bucket_suffixes = tuple(f".{domain}" for domain in settings.bucket_domains)
        self._for_host = lru_cache(_CACHED_HOSTS)(self._find)

    def _find(self, host_header: bytes | None) -> FrontEndApp:
        host = host_name(host_header.decode()) if host_header else ""
        default = self._apis["s3"] if host.endswith(self._bucket_suffixes) else self._sites
        return self._by_name.get(host, default)

    def for_port(self, label: str) -> FrontEndApp:
        return self._apis.get(label, self)

    def begin(self, request: Exchange, _: Exchange) -> bool:
        sites = self._sites
        return self._for_host(request.known.host) is sites and sites.begin(request, request)

    begin_other_method = begin

    async def __rsgi__(self, request: Exchange, _: Exchange) -> None:
        front_end = self._for_host(request.known.host)
        is_challenge = front_end is not self._sites and request.path.startswith(CHALLENGES)
        if not (is_challenge and await self._answer_challenge(request)):
            await front_end.__rsgi__(request, request)

    async def _answer_challenge(self, request: Exchange) -> bool:
        """Answer an ACME challenge on the main port, where a proxy may send it. The sites do this too."""
        try:
            return await answer_challenge(request, self._sites.link.client)
        except DwsError as error:
            self._sites.pipeline.send_failure(request, error)
            return True

    def on_certificate(self, expiry: datetime) -> None:
        self._sites.on_certificate(expiry)

    def report(self, beat: FrontEndBeat) -> None:
        self._sites.report(beat)

    def is_busy(self) -> bool:
        return self._sites.is_busy()

    def stopping(self) -> None:
        self._sites.stopping()

    def ending(self) -> None:
        for front_end in (self._sites, *self._apis.values()):
            front_end.ending()

    def close(self) -> None:
        for front_end in (self._sites, *self._apis.values()):
            front_end.close()
