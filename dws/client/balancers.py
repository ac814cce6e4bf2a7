"""Client-side tracking of the balancers: which ones exist, which is the leader, and how to reach it.

After SILENT_S without a reply, the client pings all balancers every PROBE_S. A silent balancer may be busy,
or delaying its reply until a write finishes. So the client switches only to a balancer that claims leadership
or, if a ping goes unanswered, to a relay: a standby that forwards requests to the leader. Relaying doubles
the number of messages, so the client retries the direct route every DIRECT_RETRY_S.

While the client has requests to send, it also asks its balancer for the list of all balancers (a survey). A
learned endpoint may be unreachable or reassigned, so it gets only probes until a leader replies there.

`LeaderTracker` does no I/O. Its user sends each request to `asked`, encoded by `wrapped`, sends the pings
from `probes` and `due_probes`, and passes their replies and any Error that names a leader to `answered`.

`KnownBalancers` decides which balancers a node uses:
  - A configured endpoint is always used.
  - A learned endpoint is used once a balancer of the node's cluster has replied there, unless that balancer
    is already in use under another endpoint. An advertised address that leads nowhere only gets pings.
  - A learned endpoint is dropped when it is silent, a leader replies, and no balancer that replies lists it.

It does no I/O either. Its user sends SURVEY to the endpoints from `poll`, and reports to `answered`.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from math import inf
from typing import Any, Final

from msgspec import Struct

from dws.client.operation import Directory
from dws.errors import WrongCluster
from dws.protocol.addresses import endpoint_error, host_port, is_wildcard
from dws.protocol.limits import BALANCERS_MAX
from dws.protocol.messages import BalancersAre, Error, Id, Ping, Pong, Relay, encode
from patterns.request_reply import NO_REALM

#: How long the current balancer may be silent before the other balancers are probed.
SILENT_S: Final = 0.3
PROBE_S: Final = 0.2  # the interval between probes
#: While a relay is in use, the interval between attempts to reach the leader directly.
DIRECT_RETRY_S: Final = 1.0
#: The timeout of a probe. A balancer replies to a Ping immediately, so a later reply is useless.
PING_S: Final = 1.0
SURVEY_EVERY_S: Final = 1.0
#: A client that has sent fewer requests than this since its last survey delays the next one by _IDLE_S.
_REQUESTS_PER_SURVEY: Final = 5
_IDLE_S: Final = 4.0
#: The limit on learned endpoints. It leaves room for a new set of balancers beside the old one.
LEARNED_MAX: Final = 2 * BALANCERS_MAX

SURVEY: Final = Ping(wants_balancers=True)
_RELAYED_PING: Final = Relay(encode(Ping()), PING_S)


def usable_endpoints(advertised: Iterable[str]) -> list[str]:
    """Return those of the balancers' advertised endpoints that are valid to connect to."""
    return list(filter(_is_usable, advertised))


@lru_cache(maxsize=LEARNED_MAX)  # every survey reports the same endpoints
def _is_usable(endpoint: str) -> bool:
    return not endpoint_error(endpoint, ports=3) and not is_wildcard(host_port(endpoint)[0])


class LeaderTracker:
    """Tracks which of several balancers is the leader, and stores its election term in `directory`."""

    def __init__(self, endpoints: Sequence[str], directory: Directory) -> None:
        self.endpoint = endpoints[0]
        """The endpoint of the presumed leader."""
        self.relay = ""
        """The balancer that forwards requests to the leader, or "" if the leader is reachable directly."""
        self.others_stand_by = False
        """True if a standby (non-leading) balancer has replied since the client chose its presumed leader."""
        self.why_leaderless = ""
        """The latest explanation from a standby balancer of why there is no leader."""
        self._endpoints = list(endpoints)
        self.incarnation = 0
        """Changes when a survey finds a restarted or another balancer. It is 0 before the first reply."""
        self.learned: list[str] = []
        """The endpoints that surveys have reported."""
        self._foreign: set[str] = set()
        """The configured endpoints at which another cluster has replied."""
        self._survey_at = self._guess_probe_at = 0.0
        self._requests_to_survey = 0
        self._directory = directory
        self._reported_leader = ""
        """The leader according to a standby balancer. It may be missing from the configured endpoints."""
        self._leader_by_standby: dict[str, str] = {}
        """Maps each standby balancer that could forward our requests to the leader that it named."""
        self._has_timed_out = False
        self._is_guess = False
        """True if the client is trying the next configured balancer, which has not claimed leadership."""
        self._has_pinged = False  # True while `endpoint` has not replied to a Ping
        self._direct_retry_at = 0.0

    def set_endpoints(self, endpoints: Sequence[str]) -> None:
        """Replace the configured endpoints with the result of reading files and resolving host names."""
        if self.endpoint in self._endpoints and self.endpoint not in endpoints:
            # The same leader may now have another address, so do not insist on a later election term.
            self._is_guess = True
        self._foreign.intersection_update(endpoints)
        self._endpoints = list(endpoints)

    @property
    def asked(self) -> str:
        """The endpoint for balancer requests: the leader, or a standby balancer that forwards to it."""
        return self.relay or self.endpoint

    def wrapped(self, request: Any, timeout_s: float) -> Any:
        return Relay(encode(request), max(0.0, timeout_s)) if self.relay else request

    @property
    def others(self) -> list[str]:
        """The endpoints of all known balancers except the presumed leader."""
        known = dict.fromkeys([self._reported_leader, *self._endpoints, *self.learned])
        return [each for each in known if each and each != self.endpoint]

    @property
    def trusted(self) -> list[str]:
        """The endpoints whose rejection of the client's key counts. A learned address may be reassigned."""
        return list(filter(None, dict.fromkeys([self.endpoint, self._reported_leader, *self._endpoints])))

    def due_probes(self, now: float) -> list[tuple[str, Ping | Relay]]:
        """Return the periodic pings that are due. Call this before each request to the balancer."""
        probes = self.direct_probes(now) if self.relay else []
        self._requests_to_survey -= 1
        if now >= self._survey_at and (self._requests_to_survey <= 0 or now >= self._survey_at + _IDLE_S):
            self._survey_at, self._requests_to_survey = now + SURVEY_EVERY_S, _REQUESTS_PER_SURVEY
            probes.append((self.asked, SURVEY))
        if self._is_guess and now >= self._guess_probe_at:
            # A balancer that is cut off from etcd keeps replying, so no silence would start a search.
            self._guess_probe_at = now + PROBE_S
            probes += [(each, Ping()) for each in self.learned if each not in self._endpoints]
        return probes

    def probes(self) -> list[tuple[str, Ping | Relay]]:
        """Return the (endpoint, message) probes that find the leader when the current balancer is silent."""
        others = self.others
        if not others:
            return []
        # Probe the silent balancer too: if it replies, it is only slow with the other requests. Its probe is
        # sent first, so even on a slow link its reply arrives before a relayed one.
        probes: list[tuple[str, Ping | Relay]] = [(endpoint, Ping()) for endpoint in [self.endpoint, *others]]
        if self._has_pinged:
            probes += [(endpoint, _RELAYED_PING) for endpoint in self._leader_by_standby]
        self._has_pinged = True
        return probes

    def direct_probes(self, now: float) -> list[tuple[str, Ping | Relay]]:
        """While a standby forwards our requests, return periodic pings that try the leader directly."""
        if not self.relay or now < self._direct_retry_at:
            return []
        self._direct_retry_at = now + DIRECT_RETRY_S
        return [(self.endpoint, Ping()), (self.relay, Ping())]

    def late(self) -> None:
        """Record a balancer timeout, after which the client accepts a leader with an older election term."""
        self._has_timed_out = True

    def answered(self, endpoint: str, answer: Any, look: Ping | Relay | None = None) -> bool:
        """Update which balancer is presumed to lead, from a ping reply or an error that names a leader.

        Return True if a ping reply made the client switch balancers, so all pending requests must be resent.
        """
        if look == SURVEY:
            if type(answer) is BalancersAre:
                self._learn(endpoint, answer)
            return False
        if type(answer) is Error and answer.code == WrongCluster.code and endpoint in self._endpoints:
            self._foreign.add(endpoint)
        else:
            self._foreign.discard(endpoint)
        if type(look) is Relay:
            return self._on_relayed_reply(endpoint, answer)
        if type(answer) is Pong:
            return self._on_leader_reply(endpoint, answer.epoch)
        if type(answer) is Error and answer.leader is not None:
            self._on_standby_reply(endpoint, answer.leader)
            self.why_leaderless = "" if answer.leader else answer.text
        # Even after a switch, nothing needs resending: each failed request has its own retry (`retry_s`).
        return False

    def _learn(self, endpoint: str, answer: BalancersAre) -> None:
        """Take a leader's list of balancers, or add that of a standby, which may be incomplete."""
        if endpoint == self.asked:
            self.incarnation = answer.incarnation
        if endpoint == self.endpoint and answer.leads:
            self._is_guess = False
        # The replying balancer keeps the address at which it was reached, which may be that of a tunnel.
        others = usable_endpoints(each for each in answer.balancers if each != answer.endpoint)
        kept = [] if answer.leads else self.learned
        self.learned = list(dict.fromkeys([endpoint, *others, *kept]))[:LEARNED_MAX]

    def _on_relayed_reply(self, endpoint: str, answer: Any) -> bool:
        """Switch to the standby `endpoint` as a relay if it reached the leader. Return True if so."""
        leader = self._leader_by_standby.get(endpoint)
        if type(answer) is not Pong or leader is None or not self._has_pinged or self._is_stale(answer.epoch):
            return False
        self._directory.epoch = answer.epoch
        self._switch_to(leader, endpoint)
        return True

    def _is_stale(self, epoch: int) -> bool:
        """Return True if `epoch` (an election term) belongs to a leader that has since been replaced."""
        return epoch < self._directory.epoch and not self._has_timed_out

    def _on_leader_reply(self, endpoint: str, epoch: int) -> bool:
        if endpoint in (self.endpoint, self.relay):
            # The leader is reachable directly. Requests that were already relayed will still get replies.
            self.endpoint, self.relay = endpoint, ""
            self._has_pinged = self._is_guess = False
            return False
        # The same epoch means the same leader under another address, and an older epoch means a deposed
        # leader. Switch to it only if the current balancer timed out, or if the current one is a guess made
        # during an etcd election and the old leader has kept its role.
        still_leads = self._is_guess and epoch == self._directory.epoch
        if epoch <= self._directory.epoch and not self._has_timed_out and not still_leads:
            return False
        self._directory.epoch = epoch
        self._switch_to(endpoint)
        return True

    def _on_standby_reply(self, endpoint: str, leader: str) -> None:
        self._reported_leader = "" if leader == endpoint or endpoint_error(leader) else leader
        is_as_known = bool(self.relay) and self._reported_leader == self.endpoint
        if endpoint == self.asked and not is_as_known:
            self._switch_to(self._reported_leader or self._next(endpoint))
            self._is_guess = not self._reported_leader
        self.others_stand_by = True
        if self._reported_leader:
            self._leader_by_standby[endpoint] = self._reported_leader
        else:
            self._leader_by_standby.pop(endpoint, None)

    def _switch_to(self, endpoint: str, relay: str = "") -> None:
        self.endpoint = endpoint
        self.relay = relay
        self._survey_at, self._requests_to_survey = 0.0, 0
        self.others_stand_by = self._has_timed_out = self._is_guess = self._has_pinged = False
        self.why_leaderless = ""
        self._leader_by_standby.clear()

    def _next(self, endpoint: str) -> str:
        """Return the configured endpoint after `endpoint`, or the first one if `endpoint` is not listed."""
        known = [each for each in self._endpoints if each not in self._foreign] or [endpoint]
        return known[(known.index(endpoint) + 1) % len(known)] if endpoint in known else known[0]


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
