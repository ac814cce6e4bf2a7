"""The checks and the bucket that a deploy needs before it can publish a site on new domains."""

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from dws.errors import BadName, Conflict, NotAllowed, NotFound
from dws.names import CONFIG_PREFIX
from dws.sdk.audited import put_audited
from dws.sdk.client import Client, calls_of
from dws.sdk.transport.thread_runner import complete
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import top_folder

#: A page that never exists, so a write that requires a version of it always fails.
_PROBE: Final = f"{CONFIG_PREFIX}probe"


def prepare_domains(client: Client, site: str, hosts: Sequence[str]) -> bool:
    """Check that the domains can be added, and create a private bucket if the site's top-level folder is new.

    Return True if a bucket was created. If a check fails, nothing has changed.
    """
    for host in hosts:
        client.check_domain(host, to=f"{site}/")
    _check_may_configure(client)
    if not site:
        return False
    name = top_folder(site)
    with suppress(NotFound):
        client.bucket(name)
        return False
    try:
        client.create_bucket(name)
    except BadName as error:
        raise BadName(f"a new site with a domain gets a private bucket, but this is an {error}") from None
    return True


def _check_may_configure(client: Client) -> None:
    """Raise the error that adding a domain would get for lack of permission, or from an outdated node."""
    try:
        # The balancer checks both before the condition.
        with suppress(Conflict):
            entry = AuditEntry(time.time(), "", "probe", "")
            complete(put_audited(calls_of(client), {_PROBE: b""}, entry, conditions={_PROBE: 1}))
    except NotAllowed:
        raise NotAllowed("permission denied: adding a domain requires the admin role") from None
