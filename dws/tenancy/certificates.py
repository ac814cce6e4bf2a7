"""The rules that select a host's certificate and determine its state, for gateways, commands and metrics."""

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Final

from msgspec import Struct

from dws.protocol.limits import CERTIFICATE_WARNING_S
from dws.tenancy.config import ClusterConfig, wildcard_for
from dws.tenancy.orders import ACCOUNT_DEACTIVATED, ACCOUNT_REJECTED, Order
from dws.tenancy.records import HostCertificate
from dws.tenancy.records.certificates import certificate_view
from dws.tenancy.records.domains import CONSOLE_DOMAIN

#: The ACME error types that mean that the authority did not reach a gateway under the host name.
_NOT_REACHED: Final = ("dns", "connection", "unauthorized", "incorrectResponse", "tls")
#: The remedy for each other kind of failed order.
_REMEDIES: Final = {
    **dict.fromkeys(
        ("unreachable", "badResponse"), "check the gateway's internet access, --acme-directory and --acme-ca"
    ),
    "caa": "allow the authority in the domain's CAA records",
    "rateLimited": "follow the authority's instructions, if it gives any",
    ACCOUNT_DEACTIVATED: "let the gateway register a new account",
    ACCOUNT_REJECTED: "ask the authority why it refuses the cluster's account",
}


class CertificateState(StrEnum):
    NONE = "none"
    """There is no certificate, and no gateway has tried to order one."""
    PENDING = "pending"
    """The first certificate is being ordered."""
    FAILED = "failed"
    """There is no certificate, because the last order failed."""
    VALID = "valid"
    EXPIRING = "expiring"
    """The certificate still works, but it should have been replaced by now."""
    EXPIRED = "expired"


class CertificateInfo(Struct, frozen=True):
    """The state of HTTPS for one host name.

    Attributes:
        certificate: The certificate that gateways present for it, which may be a wildcard's.
        cause: A short, stable name for what is wrong, such as an ACME error type, or "".
        reason: The same as a sentence. It may contain text from the authority.
        remedy: What the operator can do about it.
        retry_at: The Unix time of the next attempt after a failed order, or 0.
    """

    host: str
    state: CertificateState
    certificate: HostCertificate | None = None
    cause: str = ""
    reason: str = ""
    remedy: str = ""
    retry_at: float = 0.0


def certificate_document(info: CertificateInfo) -> dict[str, object]:
    """Return the JSON form of a host name's certificate state."""
    problem = {"cause": info.cause or None, "reason": info.reason or None, "retry_at": info.retry_at or None}
    return {"state": info.state.value, **certificate_view(info.certificate), **problem}


def certificate_for(certificates: Mapping[str, HostCertificate], host: str) -> HostCertificate | None:
    """Return the certificate for a host name. One that an operator attached takes precedence."""
    exact = certificates.get(host)
    if exact is not None and not exact.directory:
        return exact
    return certificates.get(wildcard_for(host), exact)


def usable_certificates(config: ClusterConfig, public_key: str) -> dict[str, HostCertificate]:
    """Return the certificates whose private keys the cluster with this public key can decrypt."""
    return {host: it for host, it in config.certificates.items() if it.sealed_for == public_key}


def certificate_infos(
    config: ClusterConfig, orders: Mapping[str, Order], public_key: str, now: float,
    hosts: Iterable[str] | None = None,
) -> list[CertificateInfo]:  # fmt: skip
    """Return the state of `hosts`, or of every domain and every other name with a certificate or an order.

    A preview domain needs no certificate of its own, so it is listed only if it has one.
    """
    usable = usable_certificates(config, public_key)
    others = (host for host, order in orders.items() if order.account and not order.for_domain)
    infos = []
    known = {*config.domains_by_name, *config.certificates, *others} - {CONSOLE_DOMAIN}
    for host in sorted(known if hosts is None else hosts):
        order, domain = orders.get(host, Order(host)).redated(now), config.domains.get(host)
        if (certificate := certificate_for(usable, host)) is not None:
            infos.append(_with_certificate(host, certificate, order, now))
        elif host in config.certificates or not (domain and domain.is_for_previews):
            infos.append(_without_certificate(order, certificate_for(config.certificates, host)))
    return infos


def _with_certificate(host: str, certificate: HostCertificate, order: Order, now: float) -> CertificateInfo:
    state = CertificateState.EXPIRED if now >= certificate.not_after else CertificateState.EXPIRING
    if not certificate.directory:
        if now >= max(certificate.renew_at, certificate.not_after - CERTIFICATE_WARNING_S):
            reason = "dws does not renew a certificate that was attached"
            remedy = f"replace it with `dws cert attach`, or remove it: dws cert rm '{certificate.host}'"
            return CertificateInfo(host, state, certificate, "attached", reason, remedy)
    elif order.error and now >= certificate.renew_at:
        return _failed(order, state, certificate)
    elif now >= (certificate.renew_at + certificate.not_after) / 2:
        remedy = f"start a gateway with --acme, or if the name is no longer used: dws cert rm {host}"
        return CertificateInfo(host, state, certificate, "notRenewed", "no gateway has renewed it", remedy)
    elif certificate.other_directory:
        reason = f"it is from {certificate.directory}, but a gateway uses {certificate.other_directory}"
        remedy = f"correct --acme-directory, or replace it now: dws cert renew {host} (or --all)"
        return CertificateInfo(host, CertificateState.VALID, certificate, "otherAuthority", reason, remedy)
    return CertificateInfo(host, CertificateState.VALID, certificate)


def _without_certificate(order: Order, unusable: HostCertificate | None) -> CertificateInfo:
    if order.error:
        return _failed(order, CertificateState.FAILED, None)
    if order.account:
        return CertificateInfo(order.host, CertificateState.PENDING)
    if unusable is not None:
        reason = "its private key was stored under another key file"
        remedy = "give the nodes that key file, or else attach the certificate again or remove it"
        if unusable.directory:
            remedy = "give the nodes that key file, or let a gateway with --acme order a new certificate"
        return CertificateInfo(order.host, CertificateState.FAILED, None, "otherKeyFile", reason, remedy)
    if order.host.startswith("*."):
        reason = "a wildcard certificate cannot be ordered by HTTP-01"
        remedy = "attach your own with `dws cert attach`"
        return CertificateInfo(order.host, CertificateState.NONE, None, "wildcard", reason, remedy)
    return CertificateInfo(order.host, CertificateState.NONE)


def _failed(order: Order, state: CertificateState, certificate: HostCertificate | None) -> CertificateInfo:
    remedy = _REMEDIES.get(order.error_kind, "correct the cause")
    if order.error_kind in _NOT_REACHED:
        remedy = f"point all A and AAAA records of {order.host} at gateways, and open port 80 to the internet"
    remedy += f"; then wait for the next attempt, or run `dws cert retry {order.host}`"
    if not order.for_domain:
        remedy += f". If no gateway has this name any more, run `dws cert rm {order.host}`"
    retry_at = max(order.retry_at, order.blocked_until)
    return CertificateInfo(order.host, state, certificate, order.error_kind, order.error, remedy, retry_at)
