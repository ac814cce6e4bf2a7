"""Which of a cluster's balancers to ask: the one that leads; and by way of which other one, if this client
cannot reach it.

What lives here: what follows from how balancers answer, or do not. What must not: sockets, clocks and names
(dws/nodes/dispatcher.py and dws/nodes/leader_calls.py ask), and when an operation asks again.

Everything is sent to `asked`, as `wrapped` has it. While that has been silent for SILENT_S, `looks` are sent
every AGAIN_S. What comes of them is told to `answered`, and so is any other Error that names a leader, or
says that there is none. One that is silent may be busy, or wait on purpose. So it is left only for one that
says that it leads; or, if it does not answer a Ping, for the way by another one that gets an answer of it.

That way costs the cluster twice the messages. So a client on it tries the direct one every BACK_S.
"""

from collections.abc import Sequence
from typing import Any, Final

from dws.addresses import endpoint_fault
from dws.client.operation import Directory
from dws.messages import Error, Ping, Pong, Relay, encode

#: Silence of the one that is asked until the others are, too.
SILENT_S: Final = 0.3
#: Until they are asked again.
AGAIN_S: Final = 0.2
#: Between two looks whether the one that leads can be reached again.
BACK_S: Final = 1.0
#: A Ping is answered at once, or of no use.
PING_S: Final = 1.0

_RELAYED_PING: Final = Relay(encode(Ping()), PING_S)


class Balancers:
    """endpoints: at least one. directory: of the client; its epoch is that of the balancer asked so far."""

    def __init__(self, endpoints: Sequence[str], directory: Directory) -> None:
        self.endpoint = endpoints[0]
        """The one that leads, as far as is known."""
        self.relay = ""
        """The one that passes on what it is asked; empty: it can be reached itself."""
        self.others_stand_by = False
        """Whether another one has answered since `endpoint` was chosen, and does not lead."""
        self.why_leaderless = ""
        """What one of them said last that stands by and knows of none that leads."""
        self._endpoints = list(endpoints)
        self._directory = directory
        self._named = ""
        """Said to lead, by one that does not. It may be in no list."""
        self._named_by: dict[str, str] = {}
        """A balancer that may relay → the leader it named. None that is silent, or leads."""
        self._is_late = False
        self._is_guess = False
        """Whether `endpoint` is merely the next in the list, and has not said that it leads."""
        self._has_ping = False
        """Whether `endpoint` owes an answer to a Ping."""
        self._back_at = 0.0

    def know(self, endpoints: Sequence[str]) -> None:
        """Take these for the ones that were given: their names have been looked up."""
        self._endpoints = list(endpoints)

    @property
    def asked(self) -> str:
        """Where requests go now."""
        return self.relay or self.endpoint

    def wrapped(self, request: Any, timeout_s: float) -> Any:
        """What goes there: the request as it is, or to be passed on."""
        return Relay(encode(request), max(0.0, timeout_s)) if self.relay else request

    @property
    def others(self) -> list[str]:
        """Which to ask for the leader while `endpoint` is silent."""
        known = dict.fromkeys([self._named, *self._endpoints])
        return [each for each in known if each and each != self.endpoint]

    def looks(self) -> list[tuple[str, Ping | Relay]]:
        """Which to ask what while `asked` is silent."""
        others = self.others
        if not others:
            return []
        # Also the silent one: if it answers this, it only takes its time with the rest. On a slow line, too,
        # that comes before what is relayed, since it is asked before.
        looks: list[tuple[str, Ping | Relay]] = [(endpoint, Ping()) for endpoint in [self.endpoint, *others]]
        if self._has_ping:
            looks += [(endpoint, _RELAYED_PING) for endpoint in self._named_by]
        self._has_ping = True
        return looks

    def looks_back(self, now: float) -> list[tuple[str, Ping | Relay]]:
        """Likewise whenever something is sent, since the one that leads may be reached again, or be another
        one."""
        if not self.relay or now < self._back_at:
            return []
        self._back_at = now + BACK_S
        return [(self.endpoint, Ping()), (self.relay, Ping())]

    def late(self) -> None:
        """`asked` has let all the time of a request pass."""
        self._is_late = True

    def answered(self, endpoint: str, answer: Any, look: Ping | Relay | None = None) -> bool:
        """To a look; or to any request, an Error whose `leader` is not None.

        True: another one is asked now, and does not know what the silent one was asked: all of it is to be
        asked again. After an error each request is repeated anyway, once its `retry_s` has passed.
        """
        if type(look) is Relay:
            return self._relayed(endpoint, answer)
        if type(answer) is Pong:
            return self._leads(endpoint, answer.epoch)
        if type(answer) is Error and answer.leader is not None:
            self._stands_by(endpoint, answer.leader)
            self.why_leaderless = "" if answer.leader else answer.text
        return False

    def _relayed(self, endpoint: str, answer: Any) -> bool:
        """What this one brought to a Ping that it was to pass on."""
        leader = self._named_by.get(endpoint)
        if type(answer) is not Pong or leader is None or not self._has_ping or self._is_earlier(answer.epoch):
            return False
        self._directory.epoch = answer.epoch
        self._go_to(leader, endpoint)
        return True

    def _is_earlier(self, epoch: int) -> bool:
        """Whether a leader of this epoch has yet to hear that it leads no more."""
        return epoch < self._directory.epoch and not self._is_late

    def _leads(self, endpoint: str, epoch: int) -> bool:
        if endpoint in (self.endpoint, self.relay):
            # It can be reached. What is on its way by another one will be answered.
            self.endpoint, self.relay = endpoint, ""
            self._has_ping = self._is_guess = False
            return False
        # In the same epoch it is the same one by another name, and waits on purpose; in an earlier one it has
        # yet to hear that it leads no more. Unless nothing comes from the one that is asked.
        # Or it was left for a guess while etcd had an election, and leads on.
        leads_on = self._is_guess and epoch == self._directory.epoch
        if epoch <= self._directory.epoch and not self._is_late and not leads_on:
            return False
        self._directory.epoch = epoch
        self._go_to(endpoint)
        return True

    def _stands_by(self, endpoint: str, leader: str) -> None:
        self._named = "" if leader == endpoint or endpoint_fault(leader) else leader
        is_as_known = bool(self.relay) and self._named == self.endpoint
        if endpoint == self.asked and not is_as_known:
            self._go_to(self._named or self._next(endpoint))
            self._is_guess = not self._named
        self.others_stand_by = True
        if self._named:
            self._named_by[endpoint] = self._named
        else:
            self._named_by.pop(endpoint, None)

    def _go_to(self, endpoint: str, relay: str = "") -> None:
        self.endpoint = endpoint
        self.relay = relay
        self.others_stand_by = self._is_late = self._is_guess = self._has_ping = False
        self.why_leaderless = ""
        self._named_by.clear()

    def _next(self, endpoint: str) -> str:
        """The one after it in the list; the first if it is not in there."""
        known = self._endpoints
        return known[(known.index(endpoint) + 1) % len(known)] if endpoint in known else known[0]
