"""Issuing an invitation, and making a first host reachable for the invited one."""

import time
from secrets import token_bytes
from typing import Final

from zmq.utils import z85

from dws.auth.keys import ClusterKeys
from dws.errors import ConfigError, TimedOut
from dws.host.joining.admission import address_error, with_invitation
from dws.host.joining.first_address import choose_address, needs_address, with_address
from dws.host.joining.invitation import SECRET_BYTES, Invitation
from dws.host.joining.network import connection_error, interface_addresses, listening
from dws.host.link.client import fetch_reports
from dws.host.roster import VOTERS, Host, HostState, Roster
from dws.host.roster_store import RosterStore
from patterns.address import plain_host

_MOVE_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.25


def invite(store: RosterStore, expires_at: float, address: str = "") -> tuple[Invitation, Host | None]:
    """Return a new invitation, and the first host if it had to move to `address` or to a chosen address."""
    secret = token_bytes(SECRET_BYTES)
    moved = _planned_move(store.read(), plain_host(address))

    def edit(roster: Roster) -> Roster:
        roster = with_invitation(roster, secret, expires_at, time.time())
        return with_address(roster, moved.address) if moved else roster

    # This is a single change, because the store's connection ends when its balancer moves.
    roster = store.change(edit)
    if moved:
        _await_answer(moved, store.keys)
    hosts = sorted(roster.hosts, key=lambda host: (not host.runs_balancer, host.state != HostState.ACTIVE))
    agents = tuple(host.agent for host in hosts[:VOTERS])
    return Invitation(agents, z85.decode(store.keys.identity.public), secret), moved


def _planned_move(roster: Roster, address: str) -> Host | None:
    """Return the first host's entry at its new address, or None if no host has to move."""
    if not address and needs_address(roster):
        address = choose_address(interface_addresses())
    if not address or any(host.address == address for host in roster.hosts):
        return None
    [host] = with_address(roster, address).hosts
    if error := address_error(address, host.port):
        raise ConfigError(error)
    # A host that cannot bind its new address would stop serving. Port 0 shows that the host is this machine.
    with listening(roster.hosts[0].address, [0]), listening(address, range(host.port, host.agent.port + 1)):
        return host


def _await_answer(host: Host, keys: ClusterKeys) -> None:
    deadline = time.monotonic() + _MOVE_TIMEOUT_S
    while connection_error(host.address, [host.port]) or not fetch_reports([host], keys, timeout_s=2.0):
        if time.monotonic() >= deadline:
            raise TimedOut(
                f"{host.name} does not answer at {host.agent} after {_MOVE_TIMEOUT_S:g} s; see the log of"
                " `dws host run`"
            )
        time.sleep(_POLL_S)
