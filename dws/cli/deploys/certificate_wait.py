"""The wait for new certificates, so that the HTTPS addresses that a command prints work."""

import time
from collections.abc import Callable, Iterable
from typing import Final

from dws.cli import output
from dws.cli.tenancy.certificates import explain_certificates
from dws.errors import DwsError
from dws.sdk.certificate_calls import uncertified_hosts
from dws.sdk.client import Client
from dws.tenancy.certificates import CertificateInfo, CertificateState

_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.25


def wait_for_hosts(client: Client, hosts: Iterable[str]) -> None:
    """Wait for the certificates of normalized host names."""
    names = list(hosts)
    wait_for_certificates(lambda: client.internal.run(uncertified_hosts, names))


def wait_for_certificates(look_up: Callable[[], list[CertificateInfo]]) -> None:
    """Wait until no order is pending, and explain each name that `look_up` still finds without HTTPS.

    An error is only a warning, because the command itself has succeeded.
    """
    deadline, has_waited = time.monotonic() + _TIMEOUT_S, False
    try:
        while True:
            infos = look_up()
            awaited = [it.host for it in infos if it.state is CertificateState.PENDING]
            if not awaited or time.monotonic() > deadline:
                break
            if not has_waited:
                output.say(f"dws: waiting for the certificate of {', '.join(awaited)}")
            has_waited = True
            time.sleep(_POLL_S)
    except DwsError as error:
        output.warn(f"could not look up the certificates: {error}")
        return
    for info in infos:
        why = "; its order is still running" * (info.state is CertificateState.PENDING)
        what = "an expired certificate" if info.state is CertificateState.EXPIRED else "no certificate yet"
        output.warn(f"{info.host} has {what}, so HTTPS fails for it{why}; see `dws cert ls`")
    explain_certificates(infos)
