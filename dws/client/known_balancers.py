"""Decides which balancers a node uses: the configured ones, and those that it learns of from them.

  - A configured endpoint is always used.
  - A learned endpoint is used once a balancer of the node's cluster has replied there, unless that balancer
    is already in use under another endpoint. An advertised address that leads nowhere only gets pings.
  - A learned endpoint is dropped when it is silent, a leader replies, and no balancer that replies lists it.

This module does no I/O. Its user sends SURVEY to the endpoints from `poll`, and reports to `answered`.
"""

from collections.abc import Sequence
from math import inf
from typing import Final

from msgspec import Struct

from dws.client.balancers import LEARNED_MAX, SURVEY_EVERY_S, usable_endpoints
from dws.errors import WrongCluster
from dws.protocol.messages import BalancersAre, Error, Id
from patterns.request_reply import NO_REALM

#: The timeout of a survey. It includes the time to connect to a distant host.
SURVEY_TIMEOUT_S: Final = 3.0
#: While a leader replies, it and the other balancers are asked only this often.
_LEADER_EVERY_S: Final = 3.0
_OTHERS_EVERY_S: Final = 5.0
#: After a start, the configured balancers get this long to reply first, because they define the cluster.
_HEAD_START_S: Final = 0.5


class Learned(Struct, frozen=True):
    """The endpoints that a node has learned, and the id of their cluster. Nodes keep this across restarts."""

    cluster: Id = NO_REALM
    endpoints: tuple[str, ...] = ()


class _Contact(Struct):
    """What is known about one endpoint."""

    ask_at: float = -inf
    advertised: str = ""
    """The endpoint that the balancer here advertises, or "" if none of this cluster is known to be here."""
    reply: BalancersAre | None = None
    """The reply to the last survey, if there was one."""


class KnownBalancers:
    """The state machine that keeps a node's list of balancers current."""

    def __init__(self, configured: Sequence[str], learned: Learned, now: float) -> None:
        self._cluster = learned.cluster
        self._configured: Sequence[str] = ()
        remembered = [each for each in usable_endpoints(learned.endpoints) if each not in configured]
        self._contacts = {each: _Contact(now + _HEAD_START_S) for each in remembered[:LEARNED_MAX]}
        self.configure(configured)

    def __contains__(self, endpoint: str) -> bool:
        return endpoint in self._contacts

    def configure(self, endpoints: Sequence[str]) -> None:
        """Replace the configured endpoints. A removed one is kept only while a balancer lists it."""
        for endpoint in self._configured:
            if endpoint not in endpoints and not self._is_listed(endpoint):
                del self._contacts[endpoint]
        self._configured = endpoints
        for endpoint in endpoints:
            self._contacts.setdefault(endpoint, _Contact())

    @property
    def endpoints(self) -> list[str]:
        """The endpoints to register with and to send heartbeats to."""
        found = list(self._configured)
        covered = {"", *self._configured_as()}
        for endpoint, contact in self._contacts.items():
            if contact.advertised not in covered:
                covered.add(contact.advertised)
                found.append(endpoint)
        return found

    @property
    def learned(self) -> Learned:
        known = {*self._configured, *self._configured_as()}
        endpoints = tuple(sorted(self._contacts.keys() - known))
        return Learned(self._cluster, endpoints) if endpoints else Learned()

    def wake_at(self) -> float:
        return min(contact.ask_at for contact in self._contacts.values())

    def poll(self, cluster: bytes, now: float) -> list[tuple[str, bytes]]:
        """Return the surveys that are due, as (endpoint, cluster id for the header). `cluster` is the id of
        the node's cluster, or NO_REALM until the node knows it."""
        due = []
        for endpoint, contact in self._contacts.items():
            if now >= contact.ask_at:
                contact.ask_at = inf
                is_decided = cluster != NO_REALM or endpoint in self._configured
                due.append((endpoint, cluster if is_decided else self._cluster))
        return due

    def answered(self, endpoint: str, answer: object, now: float) -> bool:
        """Handle a survey's reply, or None after a timeout. Return False if the connection is of no use."""
        contact = self._contacts.get(endpoint)
        if contact is None:
            return False
        reply = answer if type(answer) is BalancersAre and answer.cluster != NO_REALM else None
        contact.reply = reply
        if reply is not None:
            contact.advertised = reply.endpoint
            self._learn(reply)
        elif type(answer) is Error and answer.code == WrongCluster.code:
            contact.advertised = ""
        has_leader = any(each.reply and each.reply.leads for each in self._contacts.values())
        pause_s = _LEADER_EVERY_S if reply is not None and reply.leads else _OTHERS_EVERY_S
        contact.ask_at = now + (pause_s if has_leader else SURVEY_EVERY_S)
        if answer is None and not contact.advertised:
            # The survey waits in the socket, so a balancer that starts is found as soon as it listens.
            contact.ask_at = now
        is_wanted = endpoint in self._configured or self._is_listed(endpoint)
        if reply is None and has_leader and not is_wanted:
            del self._contacts[endpoint]
        return reply is not None

    def _learn(self, reply: BalancersAre) -> None:
        if self._cluster not in (NO_REALM, reply.cluster):
            self._contacts = {each: self._contacts[each] for each in self._configured}
        self._cluster = reply.cluster
        covered = self._configured_as()
        for endpoint in usable_endpoints(reply.balancers):
            if endpoint not in covered and len(self._contacts) < len(self._configured) + LEARNED_MAX:
                self._contacts.setdefault(endpoint, _Contact())

    def _configured_as(self) -> set[str]:
        """Return the endpoints that the configured balancers advertise."""
        return {self._contacts[each].advertised for each in self._configured}

    def _is_listed(self, endpoint: str) -> bool:
        return any(each.reply and endpoint in each.reply.balancers for each in self._contacts.values())
