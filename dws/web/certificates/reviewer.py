"""The I/O layer of renewal.py: it fetches renewal hints, and stores what a review has changed."""

import logging
import time
from random import Random

from dws.errors import Conflict, Unavailable
from dws.sdk.async_client import AsyncClient
from dws.sdk.certificate_calls import update_certificate
from dws.tenancy.audit import AuditEntry
from dws.web.certificates.authority_process import AuthorityProcess, FetchHint
from dws.web.certificates.issuance import OrderFailed
from dws.web.certificates.renewal import RenewalHint, ReviewSchedule, reviewed
from dws.web.certificates.settings import HttpsSettings
from dws.web.certificates.store import CertificateStore

_log = logging.getLogger("dws.https")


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
