"""The newest addresses of the hosts, including those that the stored roster lacks, and how they spread."""

import logging
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from dws.auth.keyring import Keyring
from dws.auth.keys import ClusterKeys
from dws.errors import ConfigError, Refused, TimedOut, Unreachable
from dws.host.directory import HostDirectory
from dws.host.joining.admission import address_error
from dws.host.link.client import as_node, ask
from dws.host.link.messages import Location, Locations
from dws.host.moving.rules import clone_error, host_at, locations_in, with_locations
from dws.host.roster import Host, Roster
from patterns.address import Address, is_ipv6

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


_POLL_S: Final = 0.5


def renumber(saved: Roster, addresses: Sequence[str], keys: ClusterKeys, timeout_s: float) -> list[Host]:
    """Make the hosts at these addresses and at the saved ones known to each other. Return those that answer.

    Each host states its own address, so a mistyped one changes nothing.
    """
    known = _find(saved, addresses, keys, timeout_s)
    roster = with_locations(saved, (each for reply in known.values() for each in reply.hosts))
    told, deadline = locations_in(roster, ""), time.monotonic() + timeout_s
    while any(_is_behind(reply, roster) for reply in known.values()):
        if time.monotonic() >= deadline:
            raise TimedOut(
                f"the hosts have not accepted the new addresses within {timeout_s:g} s; make sure that no"
                " host still runs at its old address, and see the log of `dws host run`"
            )
        time.sleep(_POLL_S)
        known |= exchange(told, known, keys)
    return [host for host in roster.hosts if any(it.sender_id == host.id for it in known.values())]


def _find(
    saved: Roster, addresses: Sequence[str], keys: ClusterKeys, timeout_s: float
) -> dict[Address, Locations]:
    """Return the agents' replies, once a host has answered at each of the addresses."""
    candidates = {text: _agents_at(text, saved) for text in addresses}
    agents = {host.agent for host in saved.hosts}.union(*candidates.values())
    deadline = time.monotonic() + timeout_s
    while True:
        known = exchange(Locations(saved.id), agents, keys)
        silent = [text for text, tried in candidates.items() if tried.isdisjoint(known)]
        if not silent:
            return known
        if time.monotonic() >= deadline:
            raise Unreachable(
                f"no host of this cluster answers at {', '.join(silent)}, so nothing was changed. Start"
                " each host with its new address in --bind, and check the firewalls"
            )
        time.sleep(_POLL_S)


def _agents_at(text: str, roster: Roster) -> set[Address]:
    """Return where an agent may listen, given ADDRESS or ADDRESS:PORT. Raises ConfigError."""
    if "=" in text:
        raise ConfigError(f"give only the address, as in {text.partition('=')[2]}; each host knows its name")
    try:
        given = Address.parse(text) if ":" in text and not is_ipv6(text) else Address(text, 0)
    except ValueError as invalid:
        raise ConfigError(str(invalid)) from None
    hosts = [replace(host, address=given.host, port=given.port or host.port) for host in roster.hosts]
    if error := address_error(given.host, hosts[0].port):
        raise ConfigError(error)
    return {host.agent for host in hosts}


def _is_behind(reply: Locations, roster: Roster) -> bool:
    return any((host := roster.host(it.host_id)) and host.moves > it.moves for it in reply.hosts)
