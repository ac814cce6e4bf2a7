"""The registry of front ends: the gateways, S3 gateways and consoles that send heartbeats.

The registry only informs operators. No request is routed by it. A front end is identified by its role, name,
host and URL. One that falls silent stays listed as dead until it returns, is replaced or is forgotten.
"""

from collections.abc import Iterable
from typing import Final

from msgspec import Struct

from dws.errors import NotFound, Refused
from dws.protocol.limits import FRONT_ENDS_MAX
from dws.protocol.messages import (
    ALIVE,
    DEAD,
    JOINING,
    STOPPED,
    Error,
    FrontEndBeat,
    FrontEndStatus,
    Maintained,
)

#: A front end is dead after this long without a heartbeat. It sends one per second.
DEAD_S: Final = 5.0
#: How long a balancer waits for the first heartbeat of a front end that was alive by another account.
JOINING_S: Final = 15.0
#: How long a front end stays listed after a clean shutdown.
STOPPED_LISTED_S: Final = 86_400.0
#: How long a host's old gateway may go on sending heartbeats after its successor's first one.
_HANDOVER_S: Final = 15.0

_Key = tuple[str, str, str, str]


class _Entry(Struct):
    beat: FrontEndBeat
    heard_at: float
    state: str  # the state until `dead_at`
    dead_at: float
    new_at: float | None = None  # when the front end first appeared, until it has replaced another one

    def state_at(self, now: float) -> str:
        return DEAD if now >= self.dead_at and self.state != STOPPED else self.state

    def replaces(self, old: "_Entry") -> bool:
        """Return True if this front end is a restart of `old` at another address."""
        may_overlap = self.beat.host == old.beat.host and old.beat.name != old.beat.role
        overlap_s = _HANDOVER_S if may_overlap and self.heard_at > old.heard_at else 0.0
        if self.new_at is None or self.new_at + overlap_s <= old.heard_at:
            return False
        # The default name is the role, which unrelated front ends on other hosts have too.
        is_related = self.beat.host == old.beat.host or old.beat.name != old.beat.role
        return is_related and (self.beat.role, self.beat.name) == (old.beat.role, old.beat.name)


class FrontEndRegistry:
    """One balancer's list of at most FRONT_ENDS_MAX front ends."""

    def __init__(self) -> None:
        self._entries: dict[_Key, _Entry] = {}

    def beat(self, beat: FrontEndBeat, now: float) -> None:
        known = self._entries.get(_key(beat))
        state = STOPPED if beat.is_stopping else ALIVE
        self._put(_Entry(beat, now, state, now + DEAD_S, known.new_at if known else now), now)

    def adopt(self, listed: Iterable[FrontEndStatus], now: float) -> None:
        """Take over a saved list, or the leader's list. Recent heartbeats take precedence over that list."""
        self._entries = {
            key: entry
            for key, entry in self._entries.items()
            if entry.state != JOINING and now < entry.dead_at
        }
        for each in listed:
            if known := self._entries.get(_key(each)):
                # Whether it has replaced another front end is decided in the adopted list.
                known.new_at = None
                continue
            beat = FrontEndBeat(*_key(each), each.services, each.dws_version, "", each.reserved_hosts)
            beat.host_id, beat.https = each.host_id, each.https
            state, dead_at = (each.state, now) if each.is_down else (JOINING, now + JOINING_S)
            self._put(_Entry(beat, now - each.last_beat_age_s, state, dead_at), now)

    def forget(self, name: str, now: float) -> Maintained | Error:
        """Remove the dead and stopped front ends that have this name or URL."""
        meant = [each for each in self.status(now) if each.is_called(name)]
        if not meant:
            return Error(NotFound.code, f"there is no gateway or console named {name}")
        down = [each for each in meant if each.is_down]
        if not down:
            return Error(Refused.code, f"{name} is {meant[0].state}: stop it first, or wait until it is dead")
        for each in down:
            del self._entries[_key(each)]
        return Maintained(0, down[0].name, "forgotten", False, 0, 0)

    def status(self, now: float) -> list[FrontEndStatus]:
        """Drop the front ends that were replaced or that stopped long ago, and return the others by name."""
        self._drop_obsolete(now)
        return [_status(self._entries[key], now) for key in sorted(self._entries)]

    def _drop_obsolete(self, now: float) -> None:
        silent = [each for each in self._entries.values() if each.state_at(now) != ALIVE]
        for old in sorted(silent, key=lambda each: -each.heard_at):
            successor = next((each for each in self._entries.values() if each.replaces(old)), None)
            if successor is not None:
                successor.new_at = old.new_at
            if successor is not None or (old.state == STOPPED and now >= old.heard_at + STOPPED_LISTED_S):
                del self._entries[_key(old.beat)]

    def _put(self, entry: _Entry, now: float) -> None:
        """Store an entry. A full registry drops a front end that is down, or else ignores the new one."""
        if _key(entry.beat) not in self._entries and len(self._entries) >= FRONT_ENDS_MAX:
            if not (down := [it for it in self._entries.values() if it.state_at(now) in (DEAD, STOPPED)]):
                return
            del self._entries[_key(min(down, key=lambda each: (each.state != STOPPED, each.heard_at)).beat)]
        self._entries[_key(entry.beat)] = entry


def _key(front_end: FrontEndBeat | FrontEndStatus) -> _Key:
    return front_end.name, front_end.role, front_end.host, front_end.url


def _status(entry: _Entry, now: float) -> FrontEndStatus:
    beat, state = entry.beat, entry.state_at(now)
    return FrontEndStatus(
        beat.name, beat.role, beat.host, beat.url, beat.services, beat.dws_version, state,
        max(0.0, now - entry.heard_at), beat.trouble if state == ALIVE else "", beat.reserved_hosts,
        beat.host_id, beat.proxies if state == ALIVE else (), beat.failures if state == ALIVE else (),
        beat.https,
    )  # fmt: skip
