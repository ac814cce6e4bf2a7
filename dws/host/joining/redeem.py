"""The cluster's side of a join."""

import logging
import time
from collections.abc import Callable
from contextlib import AbstractContextManager

from dws.errors import DwsError, Refused, TryAgain
from dws.host.joining.admission import admitted, port_range
from dws.host.joining.network import connection_error
from dws.host.link.messages import Redeem
from dws.host.roster import Roster
from dws.host.roster_store import RosterStore

_log = logging.getLogger("dws.host")

OpenStore = Callable[[], AbstractContextManager[RosterStore]]


def _by_invitation(roster: Roster, request: Redeem) -> Roster:
    return admitted(roster, request, time.time())


def redeem(
    request: Redeem, open_store: OpenStore, admit: Callable[[Roster, Redeem], Roster] = _by_invitation
) -> Roster:
    """Add the host to the roster if `admit` allows it, and return the roster. Raise Refused or TryAgain."""
    try:
        with open_store() as store:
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
