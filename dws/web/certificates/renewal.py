"""The decisions about when to move a certificate's renewal, without I/O.

A gateway reviews each ordered certificate from time to time. It checks that the certificate is from the
configured authority, and asks that authority when to renew it (ACME Renewal Information, RFC 9773).
"""

from collections.abc import Iterable
from random import Random
from typing import Final
from urllib.parse import urlsplit

from msgspec import Struct
from msgspec.structs import replace

from dws.primitives.stored_times import credible
from dws.tenancy.records import HostCertificate

REVIEW_EVERY_S: Final = 6 * 3600.0
REVIEW_RETRY_S: Final = 3600.0
_REVIEW_MIN_S: Final = 60.0
_REVIEW_MAX_S: Final = 86_400.0
#: Whatever the authority suggests, a renewal starts while this share of the lifetime is left.
_RESERVE_SHARE: Final = 1 / 6


class RenewalHint(Struct, frozen=True):
    """The period in which the authority wants a certificate renewed, and how soon to ask again, or 0."""

    start: float
    end: float
    retry_after_s: float = 0.0


class ReviewSchedule:
    """When one gateway reviews each certificate.

    The certificates that exist at its start are reviewed at once. A newer one waits for a whole interval, so
    that an authority which always suggests a renewal cannot cause an endless series of orders.
    """

    def __init__(self) -> None:
        self._due_at: dict[tuple[str, float], float] = {}
        self._first_delay_s = 0.0

    def next_due(self, certificates: Iterable[HostCertificate], now: float) -> HostCertificate | None:
        """Return one of the current certificates to review. Without `on_reviewed`, it is retried later."""
        ordered = (it for it in certificates if it.directory and not it.is_internal)
        current = {_key(it): it for it in ordered if now < it.renew_at}
        first_at = now + self._first_delay_s
        self._due_at = {key: credible(self._due_at.get(key, first_at), now, _REVIEW_MAX_S) for key in current}
        self._first_delay_s = REVIEW_EVERY_S
        key = min(self._due_at, key=self._due_at.__getitem__, default=None)
        if key is None or now < self._due_at[key]:
            return None
        self._due_at[key] = now + REVIEW_RETRY_S
        return current[key]

    def on_reviewed(self, certificate: HostCertificate, hint: RenewalHint | None, now: float) -> None:
        delay_s = hint.retry_after_s if hint and hint.retry_after_s else REVIEW_EVERY_S
        self._due_at[_key(certificate)] = now + min(max(delay_s, _REVIEW_MIN_S), _REVIEW_MAX_S)


def reviewed(
    certificate: HostCertificate, directory: str, hint: RenewalHint | None, now: float, rng: Random
) -> HostCertificate:
    """Return a certificate's record after a review by a gateway that orders from `directory`.

    The record changes only if it must, because each change makes all gateways reload the configuration.
    """
    if certificate.directory != directory:
        # No browser trusts a staging server's certificates. Any other certificate stays, or else one trial
        # with another authority would replace the certificates of live sites.
        if _is_staging(certificate.directory) and not _is_staging(directory):
            return replace(certificate, renewal_requested_at=now)
        return replace(certificate, other_directory=directory)
    certificate = replace(certificate, other_directory="")
    if hint is None or hint.start <= certificate.renew_at <= hint.end:
        return certificate
    latest = certificate.not_after - (certificate.not_after - certificate.not_before) * _RESERVE_SHARE
    start, end = (min(max(at, now), latest) for at in (hint.start, hint.end))
    return replace(certificate, renewal_suggested_at=rng.uniform(start, end))


def _key(certificate: HostCertificate) -> tuple[str, float]:
    return certificate.host, certificate.not_after


def _is_staging(directory: str) -> bool:
    host = urlsplit(directory).hostname or ""
    return host.startswith("acme-staging") and host.endswith(".letsencrypt.org")
