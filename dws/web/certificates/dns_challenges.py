"""A gateway's part in DNS-01: it has TXT records published, and removes them when they have served.

A record is noted in a page before it is published. Any gateway can therefore remove it, even if the one that
published it was killed.
"""

import logging
import time
from typing import Final

import msgspec

from dws.auth.sealing import unseal
from dws.errors import IntegrityError
from dws.protocol.messages import Record
from dws.sdk.async_client import AsyncClient
from dws.sdk.certificate_calls import read_orders
from dws.sdk.transport.config_watch import ConfigWatch
from dws.tenancy.orders import DNS_REFUSED, TXT_RECORDS, Order
from dws.tenancy.records import page_of
from dws.tenancy.records.certificates import DnsProvider
from dws.web.certificates.authority_process import AuthorityProcess, AuthoritySession, DnsAccess, RecordStep
from dws.web.certificates.issuance import OrderFailed, Progress, Stage, Step, needs_record
from patterns.zeromq.curve import KeyPair

_log = logging.getLogger("dws.https")

_SWEEP_S: Final = 60.0
#: A removal that has failed is repeated this often, until the record is as old as _GIVE_UP_S.
_RETRY_S: Final = 3600.0
_GIVE_UP_S: Final = 7 * 86_400.0


class DnsChallenges:
    """The TXT records of the cluster's orders. Use it only on the event loop's thread."""

    def __init__(
        self, identity: KeyPair, client: AsyncClient, watch: ConfigWatch, authority: AuthorityProcess
    ) -> None:
        self._identity = identity
        self._client = client
        self._watch = watch
        self._authority = authority
        self._started_at = time.time()
        self._sweep_at = 0.0
        self._retry_at: dict[str, float] = {}

    async def ask(
        self, session: AuthoritySession, provider: DnsProvider, step: Step, order: Order
    ) -> Progress:
        """Publish or check the record of an order. Raises OrderFailed or DwsError."""
        access = await self._access(provider)
        if step is Step.PUBLISH:
            await self._client.put({f"{TXT_RECORDS}{order.host}/{order.challenge}": b""})
        lagging = (await session.ask(RecordStep(access, step, order.host, order.challenge))).lagging_servers
        return Progress(order.url, Stage.PROPAGATING if lagging else Stage.PUBLISHED, lagging=tuple(lagging))

    def sweep_soon(self) -> None:
        self._sweep_at = 0.0

    async def sweep(self) -> None:
        """Remove the records that no order needs, if that is due. Raises DwsError."""
        config = await self._watch.current(is_periodic=True)
        if not config.dns_providers or time.monotonic() < self._sweep_at:
            return
        self._sweep_at = time.monotonic() + _SWEEP_S
        pages = [it async for it in self._client.list(TXT_RECORDS)]
        self._retry_at = {it.name: self._retry_at.get(it.name, 0.0) for it in pages}
        for page in (it for it in pages if time.monotonic() >= self._retry_at[it.name]):
            host, _, value = page.name.removeprefix(TXT_RECORDS).partition("/")
            [(order, _)] = await read_orders(self._client, [host])
            if not needs_record(order, value, self._started_at, time.time()):
                await self._remove(page, config.dns_provider_of(host), host, value)

    async def _remove(self, page: Record, provider: DnsProvider | None, host: str, value: str) -> None:
        try:
            if provider is None:
                raise OrderFailed(DNS_REFUSED, "its DNS provider was removed")
            async with self._authority.session() as session:
                await session.ask(RecordStep(await self._access(provider), None, host, value))
        except OrderFailed as failure:
            _log.warning("cannot remove the TXT record %s of %s: %s", value, host, failure)
            if time.time() < page.modified + _GIVE_UP_S:
                self._retry_at[page.name] = time.monotonic() + _RETRY_S
                return
        await self._client.remove([page.name], with_config=True)

    async def _access(self, provider: DnsProvider) -> DnsAccess:
        try:
            options = unseal(await self._client.get(page_of(provider)), self._identity)
        except IntegrityError as error:
            text = f"cannot read the options of the DNS provider for {provider.domain}: {error}"
            raise OrderFailed(DNS_REFUSED, text, is_temporary=True) from None
        return DnsAccess(provider.provider, msgspec.json.decode(options), provider.name_servers)
