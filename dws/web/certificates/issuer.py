"""The I/O layer of issuance.py: it finds the names that need a certificate, and carries out their orders."""

import asyncio
import hashlib
import logging
import time
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

from dws.auth.sealing import seal, unseal
from dws.auth.tls_pair import TlsPair
from dws.errors import ConfigError, Conflict, DwsError, IntegrityError
from dws.protocol.messages import ABSENT
from dws.sdk.async_client import AsyncClient
from dws.sdk.certificate_calls import install_certificate, read_orders, save_order
from dws.sdk.transport.config_watch import ConfigWatch
from dws.tenancy.certificates import certificate_for, usable_certificates
from dws.tenancy.config import ClusterConfig
from dws.tenancy.orders import ACCOUNTS, Order
from dws.tenancy.records import HostCertificate
from dws.tenancy.records.domains import CONSOLE_DOMAIN
from dws.web.certificates.authority_process import AuthorityProcess, AuthoritySession, NewKey, OrderStep
from dws.web.certificates.issuance import (
    TICK_S,
    Applicant,
    Ask,
    Effect,
    Install,
    Issuance,
    OrderFailed,
    Progress,
    ReplaceAccount,
    Save,
    Step,
    needs_order,
)
from dws.web.certificates.previews import PreviewCertificates
from dws.web.certificates.settings import HttpsSettings
from dws.web.certificates.store import CertificateStore
from patterns.zeromq.curve import KeyPair

_log = logging.getLogger("dws.https")

_CONCURRENT_ORDERS: Final = 4
#: A preview's order starts only while fewer orders are running, so that domains never wait for previews.
_CONCURRENT_PREVIEW_ORDERS: Final = 2
#: After an error in the cluster, such as a full disk, the gateway leaves the host name alone for this long.
_ERROR_PAUSE_S: Final = 5.0

#: Builds the request for a step, a host name, an order's URL and its key, within one account.
_StepBuilder = Callable[[Step, str, str, str], OrderStep]


class Issuer:
    """Orders and renews the certificates of all domains, of `own_hosts` and of admitted previews.

    Use it only on the event loop's thread.

    Args:
        name: The gateway's name.
        identity: The cluster's key pair, for which secrets are encrypted.
    """

    def __init__(
        self, name: str, settings: HttpsSettings, own_hosts: Collection[str], identity: KeyPair,
        client: AsyncClient, watch: ConfigWatch, store: CertificateStore, authority: AuthorityProcess,
        previews: PreviewCertificates,
    ) -> None:  # fmt: skip
        # A backup of another cluster may bring an account whose key this cluster cannot decrypt.
        account = hashlib.sha256(settings.directory.encode() + identity.public).hexdigest()[:32]
        self._applicant = Applicant(name, account, time.time())
        self._account_page = ACCOUNTS + account
        self._settings = settings
        self._own_hosts = own_hosts
        self._identity = identity
        self._client = client
        self._watch = watch
        self._store = store
        self._authority = authority
        self._previews = previews
        self._rng = Random()
        self._running: dict[str, asyncio.Task[None]] = {}
        self._seen_at: dict[Order, float] = {}
        """The monotonic time at which each order was first read. A misdated backoff counts from then."""

    def stop(self) -> None:
        for task in self._running.values():
            task.cancel()

    async def start_due_orders(self) -> None:
        """Begin the orders that are due, up to the limit of concurrent orders. Raises DwsError."""
        config = await self._watch.current(is_periodic=True)
        if len(self._running) >= _CONCURRENT_ORDERS or not (due := self._due(config)):
            return
        orders = await read_orders(self._client, list(due))
        # Another gateway may have installed a certificate meanwhile. If it does so from now on, it changes
        # the order's page, and this gateway's claim fails.
        due, now = self._due(await self._watch.current()), time.time()
        # In a random order, gateways rarely compete for the same name.
        self._rng.shuffle(orders)
        read_at = time.monotonic()
        self._seen_at = {order: self._seen_at.get(order, read_at) for order, _ in orders}
        for stored, version in orders:
            order = stored.redated(now - (read_at - self._seen_at[stored]))
            host = order.host
            limit = _CONCURRENT_PREVIEW_ORDERS if self._is_preview(host) else _CONCURRENT_ORDERS
            if len(self._running) < limit and host in due and self._applicant.may_claim(order, now):
                self._running[host] = asyncio.create_task(self._attempt(order, version, due[host]))

    def _due(self, config: ClusterConfig) -> dict[str, HostCertificate | None]:
        """Return the names that need an order and have none running here, with their current certificates."""
        usable, now = usable_certificates(config, self._identity.public.decode()), time.time()
        budget = self._previews.budget
        previews = (it for it in budget.hosts if budget.attempting(it, now, is_renewal=it in usable))
        hosts = {*config.domains_by_name, *self._own_hosts, *previews} - {*self._running, CONSOLE_DOMAIN}
        current = ((host, certificate_for(usable, host)) for host in hosts)
        return {host: it for host, it in current if needs_order(host, it, now)}

    def _is_preview(self, host: str) -> bool:
        return host not in self._watch.config.domains_by_name and host not in self._own_hosts

    async def _attempt(self, order: Order, version: int, current: HostCertificate | None) -> None:
        is_preview = self._is_preview(order.host)
        for_domain = not is_preview and order.host not in self._own_hosts
        try:
            if is_preview and not await self._previews.charge_attempt(order.host, is_renewal=bool(current)):
                await asyncio.sleep(_ERROR_PAUSE_S)
                return
            old_chain = ""
            if current is not None and current.directory == self._settings.directory:
                old_chain = self._store.chain_of(current)
            async with self._authority.session() as session:
                account_key, account_version = await self._account_key(session)
                issuance = Issuance(self._applicant, order, current, self._rng)
                first = issuance.start(await self._new_sealed_key(session), for_domain, time.time())
                build_step = partial(OrderStep, account_key, old_chain)
                await self._carry_out(issuance, first, version, session, build_step, account_version)
        except Conflict:
            _log.debug("someone else has taken over the certificate order for %s", order.host)
        except Exception as error:
            text = "cannot order a certificate for %s: %s; retrying"
            _log.warning(text, order.host, error, exc_info=not isinstance(error, DwsError))
            await asyncio.sleep(_ERROR_PAUSE_S)
        finally:
            del self._running[order.host]

    async def _new_sealed_key(self, session: AuthoritySession) -> bytes:
        return seal((await session.ask(NewKey())).key, self._identity.public)

    async def _account_key(self, session: AuthoritySession) -> tuple[str, int]:
        """Return the private key of the cluster's account, and its page's version. Create it if necessary."""
        page = self._account_page
        [stat] = await self._client.stat([page])
        if stat is None:
            await self._store_new_account_key(session, ABSENT)
            [stat] = await self._client.stat([page])
        return unseal(await self._client.get(page), self._identity), stat.record.version if stat else ABSENT

    async def _store_new_account_key(self, session: AuthoritySession, version: int) -> None:
        page, key = self._account_page, await self._new_sealed_key(session)
        with suppress(Conflict):  # another order was faster, and its key serves all orders
            await self._client.put({page: key}, conditions={page: version})

    async def _carry_out(
        self, issuance: Issuance, first: list[Effect], version: int, session: AuthoritySession,
        build_step: _StepBuilder, account_version: int,
    ) -> None:  # fmt: skip
        """Run an attempt's effects until there are none left. `version` is that of the order's page."""
        effects = deque(first)
        request: asyncio.Task[Progress] | None = None
        try:
            while effects or request is not None:
                try:
                    match effects.popleft() if effects else None:
                        case Save(order):
                            version = await save_order(self._client, order, version)
                            if not order.claimed_until:
                                _log.warning("the order for %s failed: %s", order.host, order.error)
                        case Ask() as ask:
                            request = asyncio.create_task(self._ask(session, build_step, ask))
                        case Install() as install:
                            await self._install(install, version)
                        case ReplaceAccount():
                            await self._store_new_account_key(session, account_version)
                        case None if request is not None and request.done():
                            finished, request = request, None
                            effects += issuance.on_progress(finished.result(), time.time())
                        case None if request is not None:
                            await asyncio.wait([request], timeout=TICK_S)
                            effects += issuance.on_tick(time.time())
                except OrderFailed as failure:
                    effects += issuance.on_failure(failure, time.time())
        finally:
            if request is not None and not request.cancel():
                _log.debug("dropped the authority's reply: %s", request.exception() or request.result().stage)

    async def _ask(self, session: AuthoritySession, build_step: _StepBuilder, ask: Ask) -> Progress:
        await asyncio.sleep(ask.after_s)
        order, key = ask.order, self._key_of(ask.order)
        reply = await session.ask(build_step(ask.step, order.host, order.url, key))
        assert reply.progress is not None
        return reply.progress

    def _key_of(self, order: Order) -> str:
        try:
            return unseal(order.sealed_key, self._identity)
        except IntegrityError as error:
            raise OrderFailed("invalidOrder", str(error)) from None

    async def _install(self, install: Install, version: int) -> None:
        order, directory = install.order, self._settings.directory
        try:
            pair = TlsPair(install.chain, self._key_of(order), "the authority's reply", "the order's key")
            details = pair.details()
            if time.time() >= HostCertificate(order.host, details.not_before, details.not_after).renew_at:
                # Installing it would start the next order at once, without any backoff.
                raise ConfigError("the new certificate is already due for renewal; check this host's clock")
            certificate = await install_certificate(
                self._client, order, version, pair, details, self._identity.public, directory,
                by=self._applicant.name,
            )  # fmt: skip
        except ConfigError as error:
            raise OrderFailed("badCertificate", str(error)) from None
        until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(certificate.not_after))
        _log.info("obtained a certificate for %s from %s, valid until %s", order.host, directory, until)
