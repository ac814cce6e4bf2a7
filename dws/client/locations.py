"""A short-lived cache of page locations for readers that accept stale data, and their choice of a replica.

- A page that `find` returns was visible at some time within the last `max_stale_s` seconds.
- The pages of one `find` come from one lookup, so they were visible together.
- `find` never returns a version older than one that this client has already seen or written.

Version numbers do not show which version is newer, so events are ordered by a counter (`moment`). A lookup
that started after the client last learned something about a page is at least as new. A lookup that was
already in flight may be older: if it reports a different version, the next reader must query the balancer.

All gateways get the same load estimates, and get them late. If each chose the least loaded server, all would
rush to it, overload it, and rush back together. Two rules prevent that:

- A replica is drawn at random, with a weight that falls as its server's delay grows.
- A weight falls gradually, so a short queue moves few reads, and only a lasting delay moves nearly all.

While none of a page's servers is delayed, or without recent estimates, reads rotate among the replicas.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from math import exp, inf, log
from random import Random
from typing import Final, NamedTuple

from msgspec import Struct

from dws.errors import ConfigError
from dws.protocol.limits import DELAY_NOISE_S
from dws.protocol.messages import ReadLoads

#: A page's (version, size, digest, digest of the chunk digest list, servers), as in a Located reply.
PageLocation = tuple[int, int, bytes, bytes, list[int]]
#: Indexes into that tuple, which stays a plain tuple for speed.
VERSION: Final = 0
LIST_DIGEST: Final = 3
HOLDERS: Final = 4

#: Cache limits, in pages and in approximate bytes of memory. The oldest entries are evicted first.
PAGES_MAX: Final = 50_000
BYTES_MAX: Final = 32 * 1024 * 1024
#: The memory that an entry uses in addition to its name and its list digest.
_OVERHEAD_BYTES: Final = 600


class LookupStart(NamedTuple):
    """When a page lookup started: as a logical clock value (`moment`), and in seconds."""

    moment: int
    at_s: float


class _Location(Struct, gc=False):
    """A cached page location. `found` is None if unusable; `heard` is the logical time of the reply.

    `version` is 0 for a missing page, and None if overlapping lookups disagreed.
    """

    found: PageLocation | None
    version: int | None
    asked: LookupStart
    heard: int
    reads: int = 0


class Locations:
    """A cache of page locations. Raises ConfigError unless `max_stale_s` is positive and finite."""

    def __init__(self, max_stale_s: float, pages_max: int = PAGES_MAX, bytes_max: int = BYTES_MAX) -> None:
        if not 0 < max_stale_s < inf:
            raise ConfigError(f"max_stale_s must be a positive number of seconds, got {max_stale_s!r}")
        self._max_stale_s = max_stale_s
        self._pages_max = pages_max
        self._bytes_max = bytes_max
        self._known: OrderedDict[str, _Location] = OrderedDict()
        self._bytes = 0
        self._moment = 0
        self._forgot = 0
        """The last logical time at which an uncached page may have changed. Older lookups may be stale."""
        self._failed: dict[int, int] = {}
        """The logical time of each server's last failed read. Locations cached earlier skip that server."""
        self.nearness: Mapping[int, int] = {}
        """Maps a server to its closeness to the reader (higher is closer). Empty if the reader has no
        location."""

    def find(self, names: Sequence[str], now: float) -> list[PageLocation] | None:
        """Return the cached locations of all these pages, or None if they must all be looked up."""
        since_s, heard, known = now - self._max_stale_s, 0, self._known
        located = []
        for name in names:
            location = known.get(name)
            if location is None or location.found is None or location.asked.at_s < since_s:
                return None
            if heard and location.heard != heard:
                return None
            heard = location.heard
            version, size, digest, list_digest, holders = location.found
            if self._failed:
                asked = location.asked.moment
                holders = [holder for holder in holders if self._failed.get(holder, 0) <= asked]
            location.reads += 1
            holders = rotate_replicas(holders, location.reads, self.nearness)
            if not holders:
                return None
            located.append((version, size, digest, list_digest, holders))
        return located or None

    def confirms(self, versions: Iterable[tuple[str, int]], now: float, max_age_s: float = inf) -> bool:
        """Return True if each page had this version (0: none) at its last lookup, which is recent enough."""
        since_s = now - min(max_age_s, self._max_stale_s)
        for name, version in versions:
            location = self._known.get(name)
            if location is None or location.version != version or location.asked.at_s < since_s:
                return False
        return True

    def failed(self, server: int) -> None:
        """Record that a server failed a read, so that cached locations skip it."""
        self._moment += 1
        self._failed[server] = self._moment

    def begin(self, now: float) -> LookupStart:
        """Record the start of a lookup. Pass the result to `learn` together with the reply."""
        return LookupStart(self._moment, now)

    def learn(self, names: Iterable[str], pages: Iterable[PageLocation | None], asked: LookupStart) -> None:
        """Cache a lookup reply. `pages` has one element per name, which is None for a missing page."""
        self._moment += 1
        for name, page in zip(names, pages, strict=True):
            old = self._known.get(name)
            found = page if page is not None and page[HOLDERS] else None
            version = page[VERSION] if page else 0
            if asked.moment < (self._forgot if old is None else old.heard):
                if old is not None and old.version == version and (old.found or not found):
                    continue
                self._keep(name, _Location(None, None, asked, self._moment))
            else:
                self._keep(name, _Location(found, version, asked, self._moment))

    def saw(self, versions: Mapping[str, int]) -> None:
        """Evict pages whose cached version differs from `versions`, in which 0 means a missing page."""
        self._moment += 1
        self._forgot = self._moment
        for name, version in versions.items():
            old = self._known.get(name)
            if old is not None and (old.found is None or old.found[VERSION] != version):
                self._drop(name)

    def forget(self, names: Iterable[str]) -> None:
        """Evict these pages, because they have changed or may have changed."""
        self._moment += 1
        self._forgot = self._moment
        for name in names:
            self._drop(name)

    def _keep(self, name: str, location: _Location) -> None:
        self._drop(name)
        self._known[name] = location
        self._bytes += _size(name, location)
        while len(self._known) > self._pages_max or self._bytes > self._bytes_max:
            oldest = next(iter(self._known))
            self._forgot = max(self._forgot, self._known[oldest].heard)
            self._drop(oldest)

    def _drop(self, name: str) -> None:
        location = self._known.pop(name, None)
        if location is not None:
            self._bytes -= _size(name, location)

    def __len__(self) -> int:
        return len(self._known)

    def check(self) -> None:
        assert len(self._known) <= self._pages_max and self._bytes <= self._bytes_max
        assert self._bytes == sum(_size(name, location) for name, location in self._known.items())


def rotate_replicas(holders: list[int], turn: int, nearness: Mapping[int, int]) -> list[int]:
    """Rotate a page's replicas by `turn` positions, to spread reads that reuse one lookup.

    Servers farther away than the balancer's first choice come last. The balancer itself chooses a distant
    server only if the near ones are busy.
    """
    farther = []
    if nearness and holders:
        least = nearness.get(holders[0], 0)
        farther = [holder for holder in holders if nearness.get(holder, 0) < least]
        holders = [holder for holder in holders if holder not in farther]
    first = turn % len(holders) if holders else 0
    return holders[first:] + holders[:first] + farther


def _size(name: str, location: _Location) -> int:
    list_bytes = len(location.found[LIST_DIGEST]) if location.found is not None else 0
    return _OVERHEAD_BYTES + 4 * len(name) + list_bytes


#: How long estimates are used. The balancer sends new ones five times a second.
ESTIMATES_AGE_S: Final = 2.0
#: A lasting delay divides a server's weight by this power of the delay, so twice the delay gives an eighth.
_DELAY_POWER: Final = 3
#: The most that a penalty grows per second. A faster rise makes reads swing between busy servers.
_RISE_PER_S: Final = 1.2
#: The time constant with which a penalty falls when the delay has become shorter.
_FALL_S: Final = 0.6
#: Each delay of this length also adds 1 to the penalty, at once. That damps the swings of the gradual part.
_DAMPING_S: Final = 0.3
#: A smaller penalty is forgotten, and a larger one would overflow `exp`.
_PENALTY_MIN: Final = 0.02
_PENALTY_MAX: Final = 100.0


class _Server(Struct, frozen=True, gc=False):
    """A web server that is delayed, or was recently.

    Attributes:
        penalty: The gradual part of the natural logarithm of `slowness`.
        slowness: The inverse of the server's weight.
        queue_s: The part of the delay that does not depend on where the reader is.
    """

    penalty: float = 0.0
    slowness: float = 1.0
    queue_s: float = 0.0


_PROMPT: Final = _Server()


class ReplicaWeights:
    """A state machine that turns load estimates into the order in which to try a page's replicas."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._delayed: dict[int, _Server] = {}
        self._near_s = 0.0
        self._learned_at = -inf

    def has_estimates(self, now: float) -> bool:
        return now - self._learned_at < ESTIMATES_AGE_S

    def learn(self, loads: ReadLoads, now: float) -> None:
        """Move the weights towards new estimates. The first estimates after a long pause apply in full."""
        elapsed_s, self._learned_at = now - self._learned_at, now
        self._near_s = loads.near_s
        reported = {number: (rtt_s, queue_s) for number, rtt_s, queue_s in loads.delayed}
        before, self._delayed = self._delayed, {}
        for number in before.keys() | reported.keys():
            rtt_s, queue_s = reported.get(number, (0.0, 0.0))
            delay_s = max(DELAY_NOISE_S, rtt_s + queue_s)
            penalty = _next_penalty(before.get(number, _PROMPT).penalty, delay_s, elapsed_s)
            if penalty >= _PENALTY_MIN:
                slowness = exp(min(_PENALTY_MAX, penalty + (delay_s - DELAY_NOISE_S) / _DAMPING_S))
                self._delayed[number] = _Server(penalty, slowness, queue_s)

    def order(self, holders: list[int], turn: int, nearness: Mapping[int, int], now: float) -> list[int]:
        """Return a page's servers in the order in which to try them.

        Args:
            holders: The servers, in the order of the lookup.
            turn: The number of reads that have used this lookup.
            nearness: How close each server is to the reader (higher is closer).
        """
        if self._delayed.keys().isdisjoint(holders) or not self.has_estimates(now):
            return rotate_replicas(holders, turn, nearness)
        delayed, draw = self._delayed, self._rng.expovariate
        # Of several exponential draws, each is the smallest with a probability in proportion to its rate.
        drawn = sorted(holders, key=lambda number: draw(1.0) * delayed.get(number, _PROMPT).slowness)
        return self._near_first(drawn, nearness) if nearness and self._near_s else drawn

    def _near_first(self, holders: list[int], nearness: Mapping[int, int]) -> list[int]:
        """Move the nearest servers to the front, unless their queues outweigh the distance to others."""

        def wait_s(number: int) -> float:
            return self._delayed.get(number, _PROMPT).queue_s - self._near_s * nearness.get(number, 0)

        best = nearness.get(min(holders, key=wait_s), 0)
        return sorted(holders, key=lambda number: nearness.get(number, 0) != best)


def _next_penalty(penalty: float, delay_s: float, elapsed_s: float) -> float:
    """Return a server's penalty after it has had this delay for `elapsed_s`."""
    lasting = _DELAY_POWER * log(delay_s / DELAY_NOISE_S)
    if lasting > penalty:
        return min(lasting, penalty + _RISE_PER_S * elapsed_s)
    return lasting + (penalty - lasting) * exp(-elapsed_s / _FALL_S)
