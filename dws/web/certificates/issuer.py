"""The I/O layer of issuance.py: it carries out orders, and reviews when to renew.

The TXT record of a DNS-01 challenge is noted in a page before it is published. Any gateway can therefore
remove it, even if the one that published it was killed.
"""

import asyncio
import hashlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from functools import partial
from math import inf
from operator import is_
from random import Random
from typing import Final, NamedTuple

import msgspec

from dws.auth.sealing import seal, unseal
from dws.auth.tls_pair import TlsPair
from dws.errors import ConfigError, Conflict, DwsError, IntegrityError, Unavailable
from dws.protocol.messages import ABSENT, HttpsOffer, Record
from dws.sdk.async_client import AsyncClient
from dws.sdk.certificate_calls import install_certificate, read_orders, save_order, update_certificate
from dws.sdk.transport.config_watch import ConfigWatch
from dws.tenancy.audit import AuditEntry
from dws.tenancy.certificates import certificate_for, usable_certificates
from dws.tenancy.certification import (
    ACCOUNT_REJECTED,
    ACCOUNTS,
    DNS_REFUSED,
    TXT_RECORDS,
    Order,
    obstacle,
    source_of,
)
from dws.tenancy.config import ClusterConfig, wildcard_for
from dws.tenancy.records import HostCertificate, page_of
from dws.tenancy.records.certificates import BINDING_PAGE, DnsProvider
from dws.tenancy.records.domains import ACME, CONSOLE_DOMAIN, INTERNAL, OFF
from dws.web.certificates.authority_process import (
    AuthorityProcess,
    AuthoritySession,
    DnsAccess,
    FetchHint,
    NewKey,
    OrderStep,
    RecordStep,
    Sign,
)
from dws.web.certificates.issuance import (
    TICK_S,
    Applicant,
    Ask,
    Effect,
    Install,
    Issuance,
    OrderFailed,
    Progress,
    RenewalHint,
    ReplaceAccount,
    ReviewSchedule,
    Save,
    Stage,
    Step,
    needs_order,
    needs_record,
    reviewed,
)
from dws.web.certificates.previews import PreviewCertificates
from dws.web.certificates.settings import HttpsSettings
from dws.web.certificates.store import CertificateStore
from patterns.zeromq.curve import KeyPair

_log = logging.getLogger("dws.https")

_SWEEP_S: Final = 60.0
#: A removal that has failed is repeated this often, until the record is as old as _GIVE_UP_S.
_REMOVAL_RETRY_S: Final = 3600.0
_GIVE_UP_S: Final = 7 * 86_400.0

_CONCURRENT_ORDERS: Final = 4
#: A preview's order starts only while fewer orders are running, so that domains never wait for previews.
_CONCURRENT_PREVIEW_ORDERS: Final = 2
#: After an error in the cluster, such as a full disk, the gateway leaves the host name alone for this long.
_ERROR_PAUSE_S: Final = 5.0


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
                self._retry_at[page.name] = time.monotonic() + _REMOVAL_RETRY_S
                return
        await self._client.remove([page.name], with_config=True)

    async def _access(self, provider: DnsProvider) -> DnsAccess:
        try:
            options = unseal(await self._client.get(page_of(provider)), self._identity)
        except IntegrityError as error:
            text = f"cannot read the options of the DNS provider for {provider.domain}: {error}"
            raise OrderFailed(DNS_REFUSED, text, is_temporary=True) from None
        return DnsAccess(provider.provider, msgspec.json.decode(options), provider.name_servers)


class _Source(NamedTuple):
    """The authority for a host name, ACME or INTERNAL, and whether the name's domain has chosen it."""

    kind: str
    is_chosen: bool = False


class _Survey(NamedTuple):
    """The names that a gateway can certify, and those of them that need an order.

    It holds from `made_at` to `until`, for every configuration that shares the indexes in `inputs`.
    """

    inputs: tuple[object, ...]
    made_at: float
    until: float
    usable: dict[str, HostCertificate]
    sources: dict[str, _Source]
    needy: dict[str, _Source]


class Issuer:
    """Orders or signs, and renews, the certificates of all domains, of `own_hosts` and of admitted previews.

    Use it only on the event loop's thread.

    Args:
        name: The gateway's name.
        identity: The cluster's key pair, for which secrets are encrypted.
    """

    def __init__(
        self, name: str, settings: HttpsSettings, offer: HttpsOffer, own_hosts: Collection[str],
        identity: KeyPair, client: AsyncClient, watch: ConfigWatch, store: CertificateStore,
        authority: AuthorityProcess, previews: PreviewCertificates, challenges: DnsChallenges,
    ) -> None:  # fmt: skip
        self._name = name
        self._started_at = time.time()
        self._challenges = challenges
        self._survey: _Survey | None = None
        self._settings = settings
        self._offer = offer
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
        due, now = self._due(config := await self._watch.current()), time.time()
        # In a random order, gateways rarely compete for the same name.
        self._rng.shuffle(orders)
        read_at = time.monotonic()
        self._seen_at = {order: self._seen_at.get(order, read_at) for order, _ in orders}
        for stored, version in orders:
            order = stored.redated(now - (read_at - self._seen_at[stored]))
            host = order.host
            limit = _CONCURRENT_PREVIEW_ORDERS if self._is_preview(host) else _CONCURRENT_ORDERS
            if len(self._running) < limit and host in due:
                source, current = due[host]
                # The cluster's own authority has no rate limits, so no earlier failure delays it.
                if source == INTERNAL:
                    self._start(host, partial(self._sign, order, version))
                elif self._applicant(config, host).may_claim(order, now):
                    self._start(host, partial(self._attempt, config, order, version, current))

    def _applicant(self, config: ClusterConfig, host: str) -> Applicant:
        # A backup of another cluster may bring an account whose key this cluster cannot decrypt. Only a new
        # account can be bound to an external one.
        parts = self._settings.directory.encode(), self._identity.public
        digest = hashlib.sha256(b"".join(parts) + (config.binding.key_id.encode() if config.binding else b""))
        records = config.dns_provider_of(host), config.binding
        credentials = " ".join(str(it.added_at) for it in records if it)
        return Applicant(self._name, digest.hexdigest()[:32], self._started_at, credentials)

    def _surveyed(self, config: ClusterConfig, now: float) -> _Survey:
        """Examine the domains and own names, unless nothing has happened that could change the result."""
        inputs, last = (config.domains, config.certificates, config.dns_providers), self._survey
        if last and all(map(is_, inputs, last.inputs)) and last.made_at <= now < last.until:
            return last
        chosen = dict.fromkeys(self._own_hosts, "")
        chosen |= {host: it.certificate for host, it in config.domains_by_name.items()}
        sources = {
            host: _Source(source_of(host, it, self._offer), bool(it)) for host, it in chosen.items()
            if host != CONSOLE_DOMAIN and it != OFF and not obstacle(config, host, it, self._offer)
        }  # fmt: skip
        usable = usable_certificates(config, self._identity.public.decode())
        needy = {
            host: it for host, it in sources.items()
            if needs_order(host, certificate_for(usable, host), now, *it)
        }  # fmt: skip
        times = (at for it in usable.values() for at in (it.renew_at, it.overdue_at, it.not_after))
        until = min((at for at in times if at > now), default=inf)
        self._survey = _Survey(inputs, now, until, usable, sources, needy)
        return self._survey

    def _due(self, config: ClusterConfig) -> dict[str, tuple[str, HostCertificate | None]]:
        """Return the names that need an order and have none running here, with source and certificate."""
        survey = self._surveyed(config, now := time.time())
        budget, usable, sources, due = self._previews.budget, survey.usable, survey.sources, {}
        # A preview that has a certificate of its own keeps a valid one, as it may hide the wildcard.
        previews = {
            it: sources.get(wildcard_for(it), _Source(ACME)) for it in budget.hosts
            if (it in usable or wildcard_for(it) not in sources) and self._is_preview(it)
            and budget.attempting(it, now, is_renewal=it in usable)
        }  # fmt: skip
        for host, source in (previews | survey.needy).items():
            current = certificate_for(usable, host)
            if host not in self._running and needs_order(host, current, now, *source):
                due[host] = source.kind, current
        return due

    def _is_preview(self, host: str) -> bool:
        return host not in self._watch.config.domains_by_name and host not in self._own_hosts

    def _start(self, host: str, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except Conflict:
                _log.debug("someone else has taken over the certificate order for %s", host)
            except Exception as error:
                text = "cannot order a certificate for %s: %s; retrying"
                _log.warning(text, host, error, exc_info=not isinstance(error, DwsError | OrderFailed))
                await asyncio.sleep(_ERROR_PAUSE_S)
            finally:
                del self._running[host]
                self._challenges.sweep_soon()

        self._running[host] = asyncio.create_task(run())

    def _is_for_domain(self, host: str) -> bool:
        return not self._is_preview(host) and host not in self._own_hosts

    async def _sign(self, order: Order, version: int) -> None:
        async with self._authority.session() as session:
            reply = await session.ask(Sign(self._identity.secret.decode(), order.host))
        order = Order(order.host, for_domain=self._is_for_domain(order.host))
        await self._install(order, reply.chain, reply.key, version, INTERNAL)

    async def _attempt(
        self, config: ClusterConfig, order: Order, version: int, current: HostCertificate | None
    ) -> None:
        host, applicant, old_chain = order.host, self._applicant(config, order.host), ""
        if self._is_preview(host) and not await self._previews.charge_attempt(host, is_renewal=bool(current)):
            await asyncio.sleep(_ERROR_PAUSE_S)
            return
        if current is not None and (current.host, current.directory) == (host, self._settings.directory):
            old_chain = self._store.chain_of(current)
        provider = config.dns_provider_of(host)
        async with self._authority.session() as session:
            account_page = ACCOUNTS + applicant.account
            account_key, account_version = await self._account_key(session, account_page)

            async def ask(it: Ask) -> Progress:
                await asyncio.sleep(it.after_s)
                if provider and it.step in (Step.PUBLISH, Step.CHECK):
                    return await self._challenges.ask(session, provider, it.step, it.order)
                account = account_key, old_chain, await self._binding(config), bool(provider)
                request = OrderStep(*account, it.step, host, it.order.url, self._key_of(it.order))
                reply = await session.ask(request)
                assert reply.progress is not None
                return reply.progress

            issuance = Issuance(applicant, order, current, self._rng, by_dns=bool(provider))
            sealed_key = await self._new_sealed_key(session)
            first = issuance.start(sealed_key, self._is_for_domain(host), time.time())
            replace_account = partial(self._store_new_account_key, session, account_page, account_version)
            await self._carry_out(issuance, first, version, ask, replace_account)

    async def _binding(self, config: ClusterConfig) -> tuple[str, str] | None:
        if config.binding is None:
            return None
        try:
            return config.binding.key_id, unseal(await self._client.get(BINDING_PAGE), self._identity)
        except IntegrityError as error:
            raise OrderFailed(ACCOUNT_REJECTED, f"cannot read the account binding: {error}", True) from None

    async def _new_sealed_key(self, session: AuthoritySession) -> bytes:
        return seal((await session.ask(NewKey())).key, self._identity.public)

    async def _account_key(self, session: AuthoritySession, page: str) -> tuple[str, int]:
        """Return the private key of the cluster's account, and its page's version. Create it if necessary."""
        [stat] = await self._client.stat([page])
        if stat is None:
            await self._store_new_account_key(session, page, ABSENT)
            [stat] = await self._client.stat([page])
        return unseal(await self._client.get(page), self._identity), stat.record.version if stat else ABSENT

    async def _store_new_account_key(self, session: AuthoritySession, page: str, version: int) -> None:
        key = await self._new_sealed_key(session)
        with suppress(Conflict):  # another order was faster, and its key serves all orders
            await self._client.put({page: key}, conditions={page: version})

    async def _carry_out(
        self, issuance: Issuance, first: list[Effect], version: int,
        send: Callable[[Ask], Coroutine[None, None, Progress]],
        replace_account: Callable[[], Awaitable[None]],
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
                            request = asyncio.create_task(send(ask))
                        case Install(order, chain):
                            key, directory = self._key_of(order), self._settings.directory
                            await self._install(order, chain, key, version, directory)
                        case ReplaceAccount():
                            await replace_account()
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

    def _key_of(self, order: Order) -> str:
        try:
            return unseal(order.sealed_key, self._identity)
        except IntegrityError as error:
            raise OrderFailed("invalidOrder", str(error)) from None

    async def _install(self, order: Order, chain: str, key: str, version: int, directory: str) -> None:
        try:
            pair = TlsPair(chain, key, "the authority's reply", "the order's key")
            details = pair.details()
            if time.time() >= HostCertificate(order.host, details.not_before, details.not_after).renew_at:
                # Installing it would start the next order at once, without any backoff.
                raise ConfigError("the new certificate is already due for renewal; check this host's clock")
            certificate = await install_certificate(
                self._client, order, version, pair, details, self._identity.public, directory,
                by=self._name,
            )  # fmt: skip
        except ConfigError as error:
            raise OrderFailed("badCertificate", str(error)) from None
        until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(certificate.not_after))
        _log.info("obtained a certificate for %s from %s, valid until %s", order.host, directory, until)


class Reviewer:
    """Reviews the certificates in `store` for the gateway `name`. Use it only on the event loop's thread."""

    def __init__(
        self, name: str, settings: HttpsSettings, store: CertificateStore, client: AsyncClient,
        authority: AuthorityProcess,
    ) -> None:  # fmt: skip
        self._authority = authority
        self._name = name
        self._settings = settings
        self._store = store
        self._client = client
        self._schedule = ReviewSchedule()
        self._rng = Random()

    async def review_next(self) -> None:
        """Review one certificate, if any is due. Raises DwsError."""
        if not self._store.was_updated:
            return
        if (old := self._schedule.next_due(self._store.certificates(), time.time())) is None:
            return
        directory, hint = self._settings.directory, None
        if old.directory == directory:
            hint = await self._fetch_hint(self._store.chain_of(old))
        else:
            _log.warning("the certificate for %s is from %s, not from %s", old.host, old.directory, directory)
        if (new := reviewed(old, directory, hint, time.time(), self._rng)) != old:
            detail = time.strftime("renewal is due at %Y-%m-%d %H:%M UTC", time.gmtime(new.renew_at))
            entry = AuditEntry(time.time(), self._name, "cert review", old.host, detail)
            try:
                await update_certificate(self._client, old, new, entry)
                _log.info("reviewed the certificate for %s: %s", old.host, detail)
            except Conflict:
                _log.debug("someone else has changed the certificate for %s", old.host)
        self._schedule.on_reviewed(old, hint, time.time())

    async def _fetch_hint(self, chain: str) -> RenewalHint | None:
        async with self._authority.session() as session:
            try:
                return (await session.ask(FetchHint(chain))).hint
            except OrderFailed as failure:
                raise Unavailable(str(failure)) from None
