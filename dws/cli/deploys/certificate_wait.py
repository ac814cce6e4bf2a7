"""The wait for the certificate of a new domain or preview, so that the URL of `dws deploy` works."""

import time
from collections.abc import Iterable
from typing import Final

from dws.cli import output
from dws.cli.session import Session
from dws.cli.tenancy.certificates import explain_certificates
from dws.errors import DwsError
from dws.tenancy.certificates import CertificateInfo, CertificateState
from dws.tenancy.config import wildcard_for
from dws.tenancy.validation import checked_host

_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.5
#: Each gateway process looks for new certificates twice a second.
_LOADING_S: Final = 1.0


def wait_for_certificates(session: Session, domains: Iterable[str]) -> None:
    """Wait until the first order for each domain has ended, and warn about those without a certificate.

    Does nothing unless the gateway orders certificates. An error is only a warning, because the deploy has
    succeeded.
    """
    hosts = set(map(checked_host, domains))
    if not (hosts and (session.gateway or session.settings.of("gateway").get("serve.acme"))):
        return
    try:
        infos = _settled(session, hosts)
    except DwsError as error:
        output.warn(f"could not look up the site's certificates: {error}")
        return
    for info in infos:
        if info.certificate is None:
            output.warn(f"{info.host} has no certificate yet, so HTTPS fails for it; see `dws cert ls`")
    explain_certificates(infos)


def _settled(session: Session, hosts: set[str]) -> list[CertificateInfo]:
    deadline, is_first = time.monotonic() + _TIMEOUT_S, True
    with session.client() as client:
        while True:
            known = {info.host: info for info in client.certificates()}
            # A laptop lacks the gateway's settings, but --acme also orders for the gateway's own name.
            if session.gateway and not any(map(_is_ordered, known.values())):
                return []
            # A preview is listed only once its order has begun, and never if a wildcard covers it.
            infos = [
                known.get(host) or known.get(wildcard_for(host), CertificateInfo(host, CertificateState.NONE))
                for host in sorted(hosts)
            ]
            awaited = [info.host for info in infos if _is_awaited(info)]
            if not awaited or time.monotonic() > deadline:
                if not is_first:
                    time.sleep(_LOADING_S)
                return infos
            if is_first:
                output.say(f"dws: waiting for the certificate of {', '.join(awaited)}")
            is_first = False
            time.sleep(_POLL_S)


def _is_ordered(info: CertificateInfo) -> bool:
    return bool(info.certificate.directory) if info.certificate else info.state != CertificateState.NONE


def _is_awaited(info: CertificateInfo) -> bool:
    """Return True if an order is running or about to start. For a wildcard, `reason` says that none will."""
    return info.state in (CertificateState.NONE, CertificateState.PENDING) and not info.reason
