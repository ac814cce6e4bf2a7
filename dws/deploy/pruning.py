"""Frees the space of a bucket's earlier releases, without a deploy and without a change of any setting."""

import secrets
from collections.abc import Callable

from dws.deploy.deploy import ClientLink, DeployLock, take
from dws.deploy.store import BY_MAX_CHARS, ReleaseStore, Sweep, TakeTurn
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import List
from dws.protocol.names import site_of
from dws.protocol.releases import is_state, read_state, state_name
from dws.sdk.all_calls import AllCalls
from dws.sdk.audited import local_user
from dws.sdk.client import Client
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT


async def earlier_releases(client: AllCalls, bucket: str) -> dict[str, list[int]]:
    """Return, for each site in a bucket, the numbers of the releases that were active and no longer are."""
    prefix = state_name("") if bucket == ROOT else f"/{bucket}/"
    found: dict[str, list[int]] = {}
    request = List(prefix, "", LIST_MAX_ENTRIES, suffix=state_name(""))
    async for page in client.internal.pager(request).records():
        if is_state(page.name) and folder_of(page.name) == bucket:
            state = read_state(await client.get(page.name))
            earlier = (it for it in state.releases if it.manifest and it.shown_at)
            found[site_of(page.name)] = [it.number for it in earlier if it.number != state.shown]
    return found


def remove_releases(client: Client, site: str, numbers: list[int], notify: Callable[[str], None]) -> None:
    """Remove these releases of a site, except an active one, and all files that no release uses."""
    link, by = ClientLink(client, site), local_user().encode(errors="replace").decode()[:BY_MAX_CHARS]
    # Without the lock, the cleanup would delete the files that a running deploy has uploaded.
    with DeployLock(link, notify).held(TakeTurn(secrets.token_hex(16), by)):
        if numbers:
            client.internal.run(lambda calls: ReleaseStore(calls, site).remove_releases(numbers, by))
        take(link, Sweep())
