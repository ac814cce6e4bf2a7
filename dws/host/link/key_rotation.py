"""Key rotation on a cluster of hosts.

The new key file is sent to the hosts in the roster. No host can ask for it, because a removed host could too.
All hosts accept the new secret before an old one is set to expire, so a failed rotation can be repeated.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dws.auth.keys import ClusterKeys
from dws.errors import Refused, Unreachable
from dws.host.directory import directory_of_keys
from dws.host.link.client import as_node, ask, fetch_reports
from dws.host.link.messages import Failure, ReplaceKeys
from dws.host.roster import Host, Roster
from dws.host.roster_store import RosterStore
from dws.sdk.client import connect

_TIMEOUT_S: Final = 10.0
_SILENCE: Final = Failure(Unreachable.code, "no answer")


def rotate_keys(path: Path, now: datetime, overlap: timedelta) -> Sequence[Host]:
    """Rotate the keys in a file. If the file is a host's, do that on all hosts, and return them."""
    old = ClusterKeys.load(path)
    rotated = old.rotated(now, overlap)
    directory = directory_of_keys(path)
    roster = directory.roster() if directory else None
    if roster is None or _is_alone(roster, now):
        rotated.save(path)
        return roster.hosts if roster else ()
    with connect(",".join(roster.balancers), key=old.node(now), timeout_s=_TIMEOUT_S) as client:
        return distribute(RosterStore(client, old), rotated, path, _TIMEOUT_S)


def _is_alone(roster: Roster, now: datetime) -> bool:
    """Return True if there is nothing to send or cancel, so that the host need not be running."""
    is_inviting = any(not each.used_by and now.timestamp() < each.expires_at for each in roster.invitations)
    return len(roster.hosts) == 1 and not is_inviting


def distribute(store: RosterStore, rotated: ClusterKeys, own_file: Path, timeout_s: float) -> Sequence[Host]:
    """Cancel all invitations, and give every host the rotated keys. Return the hosts, or raise Refused."""
    old = store.keys
    hosts = store.read().hosts
    reports = fetch_reports(hosts, old, timeout_s)
    if silent := [host.name for host in hosts if host.id not in reports]:
        raise Refused(
            "the keys were not rotated, because that would lock out the hosts that do not answer:"
            f" {', '.join(silent)}. Start them, or remove them with `dws host remove`"
        )
    # Without invitations, no host can join with the old keys meanwhile, and a removed host cannot return.
    hosts = store.change(lambda roster: replace(roster, invitations=())).hosts
    # Nodes accept a secret at the end of the list, but do not use it.
    staged = ClusterKeys(old.identity, (*old.secrets, rotated.secrets[0]))
    if errors := _send(hosts, staged, old, timeout_s):
        raise Refused(f"the keys were not rotated: {errors}. Correct that, and run this command again")
    rotated.save(own_file)
    if errors := _send(hosts, rotated, rotated, timeout_s):
        raise Refused(
            f"the rotation is incomplete: {errors}. Run this command here again, or those hosts are locked"
            " out when the old keys expire"
        )
    return hosts


def _send(hosts: Sequence[Host], keys: ClusterKeys, credentials: ClusterKeys, timeout_s: float) -> str:
    """Replace the hosts' key files. Return what failed, or ""."""
    requests = {host.agent: ReplaceKeys(host.id, keys.text()) for host in hosts}
    replies = ask(requests, as_node(credentials), timeout_s)
    return "; ".join(
        f"{host.name}: {reply.text}"
        for host in hosts
        if isinstance(reply := replies.get(host.agent, _SILENCE), Failure)
    )
