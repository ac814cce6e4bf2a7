"""The newest addresses that a running agent knows, including those that the stored roster still lacks."""

import logging
import threading
import time
from collections import deque
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dws.auth.keyring import Keyring
from dws.auth.keys import ClusterKeys
from dws.errors import Refused
from dws.host.directory import HostDirectory
from dws.host.link.client import as_node, ask
from dws.host.link.messages import Location, Locations
from dws.host.moving.rules import clone_error, host_at, locations_in, with_locations
from dws.host.roster import Host, Roster
from patterns.address import Address

_log = logging.getLogger("dws.host")

_TELL_EVERY_S: Final = 5.0
#: Further messages are dropped. Their senders repeat them.
_RECEIVED_MAX: Final = 16

TIMEOUT_S: Final = 2.0


def exchange(
    told: Locations, agents: Iterable[Address], keys: ClusterKeys, timeout_s: float = TIMEOUT_S
) -> dict[Address, Locations]:
    """Send `told` to the agents, and return what they know."""
    replies = ask(dict.fromkeys(agents, told), as_node(keys), timeout_s).items()
    return {at: it for at, it in replies if isinstance(it, Locations) and it.roster_id == told.roster_id}


def is_running_at(host: Host, roster_id: str, keys: ClusterKeys) -> bool:
    """Return True if the host answers at the address in this entry, and regards that address as its own.

    An answer alone proves nothing, because the old and the new address may lead to the same agent.
    """
    known = exchange(Locations(roster_id), [host.agent], keys)
    return any(
        reply.sender_id == location.host_id == host.id and host_at(host, location).agent == host.agent
        for reply in known.values()
        for location in reply.hosts
    )


class AddressBook:
    """Exchanges addresses with the other agents. One thread calls `step`, and any thread the rest."""

    def __init__(self, directory: HostDirectory, saved: Roster, host_id: str) -> None:
        self._keyring = Keyring(directory.keys)
        self._host_id = host_id
        self._own_at_start = saved.host(host_id)
        self._locations = tuple(it for it in locations_in(saved, host_id).hosts if it.moves)
        self._received: deque[Locations] = deque(maxlen=_RECEIVED_MAX)
        self._tell_at = 0.0
        self.has_news = threading.Event()
        """Set when `step` should be called before its pause ends."""
        self._original: Host | None = None

    def applied(self, roster: Roster) -> Roster:
        """Return the roster with the newest addresses."""
        own, listed = self._own_at_start, roster.host(self._host_id)
        if own and listed and own.moves > listed.moves:
            roster = roster.with_host(replace(listed, is_address_fixed=own.is_address_fixed))
        return with_locations(roster, self._locations)

    def receive(self, told: Locations) -> None:
        self._received.append(told)
        self.has_news.set()

    def is_clone(self, listed: Roster, own: Host) -> bool:
        """Return True if another agent with this host's id is running at the address in `listed`."""
        other = listed.host(own.id)
        if other and other.agent != own.agent and len(listed.hosts) > 1:
            if is_running_at(other, listed.id, self._keyring.keys):
                self._original = other
        return self._original is not None

    def check_identity(self, roster: Roster, own: Host) -> None:
        """Raise Refused if this host, which runs as `own`, must stop because another has its identity."""
        if self._original:
            raise clone_error(self._original)
        # `dws host invite` moves a lone host while it runs.
        if len(roster.hosts) > 1 and (listed := roster.host(own.id)) and listed.agent != own.agent:
            raise Refused(
                f"a copy of this host has taken its place at {listed.balancer}. To go back to this one, stop"
                " that copy, and start this host again"
            )

    def step(self, roster: Roster) -> float:
        """Tell the others what is due, and learn from their messages. Return the next pause."""
        own = roster.host(self._host_id)
        if own is None:
            return _TELL_EVERY_S
        if time.monotonic() >= self._tell_at and any(host.moves for host in roster.hosts):
            # A host that knows the balancers gets all other addresses from the roster.
            agents = [
                it.agent for it in roster.hosts if it != own and (it.runs_balancer or own.runs_balancer)
            ]
            known = exchange(locations_in(roster, own.id), agents, self._keyring.keys)
            self._received.extend(known.values())
            self._tell_at = time.monotonic() + _TELL_EVERY_S
        messages = [self._received.popleft() for _ in range(len(self._received))]
        for location in {each for told in messages if told.roster_id == roster.id for each in told.hosts}:
            if location.host_id != own.id:
                self._learn(self.applied(roster), location)
            elif location.moves < own.moves:
                self.is_clone(roster.with_host(host_at(own, location)), own)
        return _TELL_EVERY_S

    def _learn(self, roster: Roster, location: Location) -> None:
        host = roster.host(location.host_id)
        if host is None or location.moves <= host.moves:
            return
        target = host_at(host, location)
        if target.agent != host.agent and is_running_at(host, roster.id, self._keyring.keys):
            _log.warning("ignoring a copy of the running host %s at %s", host.name, target.balancer)
            return
        _log.info("%s has moved to %s", host.name, target.balancer)
        self._locations = (*(it for it in self._locations if it.host_id != host.id), location)
