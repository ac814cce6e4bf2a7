"""The cluster's side of a join: issuing an invitation, exposing a first host, and admitting a host."""

import logging
import time
from collections.abc import Callable
from secrets import token_bytes
from typing import Final

from zmq.utils import z85

from dws.auth.keys import ClusterKeys
from dws.errors import ConfigError, DwsError, Refused, TimedOut, TryAgain
from dws.host.joining.admission import (
    SECRET_BYTES,
    Invitation,
    address_error,
    admitted,
    choose_address,
    needs_address,
    port_range,
    with_address,
    with_invitation,
)
from dws.host.joining.network import connection_error, interface_addresses, listening
from dws.host.link.client import fetch_reports
from dws.host.link.messages import Redeem
from dws.host.roster import VOTERS, Host, HostState, Roster
from dws.host.roster_store import RosterStore
from patterns.address import plain_host

_MOVE_TIMEOUT_S: Final = 60.0
_POLL_S: Final = 0.25

_log = logging.getLogger("dws.host")

OpenStore = Callable[[], RosterStore]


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


def _by_invitation(roster: Roster, request: Redeem) -> Roster:
    return admitted(roster, request, time.time())


def redeem(
    request: Redeem, open_store: OpenStore, admit: Callable[[Roster, Redeem], Roster] = _by_invitation
) -> Roster:
    """Add the host to the roster if `admit` allows it, and return the roster. Raise Refused or TryAgain."""
    try:
        store = open_store()
        # The rules come first, so that only an invited host can make the agent connect to an address.
        admit(store.read(), request)
        _check_ports(request)
        roster = store.change(lambda roster: admit(roster, request))
    except Refused:
        raise
    except DwsError as error:
        raise TryAgain(f"the cluster cannot change its list of hosts: {error}") from error
    _log.info("a host at %s was admitted", request.address)
    return roster


def _check_ports(request: Redeem) -> None:
    ports = port_range(request.port)
    if error := connection_error(request.address, ports):
        note = ". The invitation is still valid" if request.invitation_secret else ""
        raise Refused(
            f"the cluster cannot connect to this host at {error}; open TCP ports {ports[0]} to {ports[-1]}"
            f" between the hosts, or choose another address with --bind{note}"
        )
