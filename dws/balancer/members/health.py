"""Health checks for servers that still send heartbeats: ping probes and detection of stalled disks.

Only the balancer's own observations change a server's state. A client's complaint only triggers an early
probe. Probes that time out while the balancer itself was stalled are ignored.

Probes also measure round-trip times. A server that seems slowed gets about ten extra probes per second, so
that its load estimate follows a slowdown, and the recovery from it, within a second.
"""

from math import inf
from typing import Final

from msgspec import Struct

from dws.balancer.core.events import Ask
from dws.balancer.members.server import Server
from dws.protocol.config import Config
from dws.protocol.effects import Effects, Purpose
from dws.protocol.messages import Beat, Ping, Pong

PROBE_TIMEOUT_S: Final = 1.0
#: Consecutive failed probes that make a server suspect. A single probe may be lost with a connection.
_FAILED_MAX: Final = 2
#: A longer gap between two ticks means that the balancer itself was stalled.
_ASLEEP_S: Final = 0.5
#: How long a server gets extra probes after it last seemed slowed.
EXTRA_PROBES_S: Final = 1.0
#: The pauses between rounds of extra probes, used in turn. They vary, because a CPU quota stops a process at
#: a fixed rate, and probes at a similar rate could keep missing the stops.
_ROUND_PAUSES_S: Final = (0.067, 0.131, 0.089, 0.113, 0.053, 0.149, 0.079)
#: The most extra probes in one round. To an overloaded balancer, all servers seem slowed.
ROUND_PROBES_MAX: Final = 16


class Probe(Purpose, frozen=True):
    """Identifies a ping that checks whether a web server responds and measures its round-trip time."""

    server: int
    asked_at: float


class _Evidence(Struct):
    probe_at: float
    since: float
    in_flight: bool = False  # a probe is in flight; only one is sent at a time
    failed: int = 0  # consecutive failed probes
    disk: str = ""  # the disk problem reported by the last heartbeat, if any


class Health:
    def __init__(self, config: Config, now: float) -> None:
        self._config = config
        self._watched: dict[int, _Evidence] = {}
        self._ticked = now
        self._excused_until = now
        self._slowed_until: dict[int, float] = {}
        """When each server's extra probes end. The server that has waited longest for one comes first."""
        self._rounds = 0
        self.extra_due = inf
        """The time at which `extra_probes` must be called next."""

    def __contains__(self, number: int) -> bool:
        return number in self._watched

    def watch(self, number: int, now: float) -> None:
        """Start sending periodic health-check pings to a web server, the first one at once."""
        self._watched[number] = _Evidence(now, now)

    def unwatch(self, number: int) -> None:
        self._watched.pop(number, None)
        self._slowed_until.pop(number, None)

    def slowed(self, number: int, now: float) -> None:
        """Begin or prolong the extra probes of a server that seems slowed."""
        if number in self._watched:
            self._slowed_until[number] = now + EXTRA_PROBES_S
            if self.extra_due == inf:
                self.extra_due = now

    def complaint(self, number: int, now: float) -> bool:
        """Probe a server early because a client failed to use it. Return False if it is not monitored."""
        evidence = self._watched.get(number)
        if evidence is not None:
            evidence.probe_at = min(evidence.probe_at, now)
        return evidence is not None

    def probes(self, now: float) -> Effects:
        """Return the probes that are due. Call this on every tick."""
        if now - self._ticked > _ASLEEP_S:
            self._excused_until = now + PROBE_TIMEOUT_S
        self._ticked = now
        watched = self._watched.items()
        due = [number for number, evidence in watched if evidence.probe_at <= now and not evidence.in_flight]
        period = self._config.period_s
        for number in due:
            # Probe again at the next configured fraction of the period, or after probe_s if that is sooner.
            age = now % period
            waits = [part * period - age for part in self._config.probe_fractions if part * period > age]
            self._watched[number].probe_at = now + min([self._config.probe_s, *waits])
        return self._send(due, now)

    def extra_probes(self, now: float) -> Effects:
        """Return the next round of probes for the servers that seem slowed, if it is due."""
        if now < self.extra_due:
            return []
        slowed = self._slowed_until = {each: end for each, end in self._slowed_until.items() if now < end}
        due = [number for number in slowed if not self._watched[number].in_flight][:ROUND_PROBES_MAX]
        for number in due:
            slowed[number] = slowed.pop(number)
        self._rounds += 1
        self.extra_due = now + _ROUND_PAUSES_S[self._rounds % len(_ROUND_PAUSES_S)] if slowed else inf
        return self._send(due, now)

    def _send(self, numbers: list[int], now: float) -> Effects:
        for number in numbers:
            self._watched[number].in_flight = True
        return [Ask(number, Ping(), Probe(number, now), PROBE_TIMEOUT_S) for number in numbers]

    def answered(self, server: Server, now: float) -> bool:
        """Record a successful probe. Return True if the server's state may have changed."""
        evidence = self._watched.get(server.number)
        if evidence is None:
            return False
        evidence.in_flight = False
        evidence.failed = 0
        return self._judge(server, evidence, now)

    def counts(self, number: int, asked_at: float) -> bool:
        """Return False for a stale ping: its web server reconnected after `asked_at` or is not monitored."""
        evidence = self._watched.get(number)
        return evidence is not None and asked_at >= evidence.since

    def unanswered(self, server: Server, asked_at: float, now: float) -> bool:
        """Record a probe timeout. Return True if the server's state may have changed."""
        if not self.counts(server.number, asked_at):
            return False
        evidence = self._watched[server.number]
        evidence.in_flight = False
        if now < self._excused_until:
            return False
        evidence.failed += 1
        # Retry immediately, because it takes two consecutive failures to make the server suspect.
        evidence.probe_at = min(evidence.probe_at, now)
        return self._judge(server, evidence, now)

    def unanswered_probes(self, number: int) -> int:
        """Return the number of consecutive probes that the server has failed."""
        evidence = self._watched.get(number)
        return evidence.failed if evidence is not None else 0

    def beat(self, server: Server, beat: Beat, now: float) -> bool:
        """Check a heartbeat for disk problems. Return True if the server's state may have changed."""
        evidence = self._watched.get(server.number)
        if evidence is None:
            return False
        evidence.disk = ""
        for what, wait_s in (("writes", beat.write_wait_s), ("reads", beat.read_wait_s)):
            if wait_s >= self._config.sick_s:
                evidence.disk = f"its disk has not completed {what} for {wait_s:.1f} s"
                if beat.refuses:
                    evidence.disk = f"its disk refuses {beat.refuses}"
        return self._judge(server, evidence, now)

    def _judge(self, server: Server, evidence: _Evidence, now: float) -> bool:
        unhealthy = evidence.disk
        if evidence.failed >= _FAILED_MAX:
            unhealthy = f"{evidence.failed} probes in a row were not answered"
        return server.set_health(unhealthy, now)


def is_from(server: Server, pong: Pong) -> bool:
    """Return True if a ping reply is from the server's current process."""
    return pong.incarnation == server.incarnation
