"""What a simulated run is like: drawn from its seed, or said.

What lives here: every option with its meaning, how it is drawn, and which
combinations cannot be. What must not: what an option does.
"""

from math import inf
from random import Random
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import asdict, fields, replace

from dws.balancer.policy import POLICIES
from dws.config import Config
from dws.errors import ConfigError
from dws.limits import BALANCERS_MAX, LEASE_MAX_S, SERVERS_MAX

CRASH, PAUSE, ABANDON = "crash", "pause", "abandon"
BREAK, CUT, CUT_ONE_WAY = "break", "cut", "cut-one-way"
FULL, CATALOG_FULL, SLOW, FSYNC = "full", "catalog-full", "slow", "fsync"
ROT, LOSE_DISK, OLD_CATALOG = "rot", "lose-disk", "old-catalog"
ETCD, PAIR = "etcd", "pair"

#: Fault → what it is, for people.
FAULTS: Final = {
    CRASH: "a node is killed, and comes back after a while",
    PAUSE: "a node stops for a while, as by SIGSTOP",
    ABANDON: "a client is killed, and what it has sent still arrives",
    BREAK: "connections of a node are lost",
    CUT: "two nodes cannot reach each other for a while",
    CUT_ONE_WAY: "nothing comes through from one node to another for a while",
    FULL: "a server's disk is full for a while",
    CATALOG_FULL: "the balancer's disk is full for a while, which ends it",
    SLOW: "fsync of a server takes fifty times as long for a while",
    FSYNC: "an fsync fails, which ends the node",
    ROT: "a byte of a stored page changes on its disk",
    LOSE_DISK: "a server is killed and comes back with an empty disk, as a new server",
    OLD_CATALOG: "the balancer is started on an old copy of its catalog, then on the right one again;"
    " of several, one is, and stays",
    PAIR: "two web servers cannot reach each other any more, and all others can",
    ETCD: "of several balancers, one cannot reach etcd for a while; or etcd has no majority, or no room",
}
#: Those of which a cluster survives one at a time: at most one of them is in a run drawn from a seed.
_DAMAGE: Final = (ROT, LOSE_DISK, OLD_CATALOG)

_COMMON: Final = [fault for fault in FAULTS if fault not in (*_DAMAGE, ETCD, PAIR)]

#: So many seeds have hosts that are far, or behind slow lines, and these; `--far` and `--line` say others.
_LINES_SHARE: Final = 0.25
_FAR_S: Final = (0.0, 0.02, 0.15)
_LINES_BYTES_S: Final = (64e3, 1e6, 20e6, 100e6)
_PAIR_SHARE: Final = 0.15
_HOT_SHARE: Final = 0.25
_APPS_SHARE: Final = 0.1
_HOLDERS_SHARE: Final = 0.2
_CALLERS_SHARE: Final = 0.15

NONE, HOSTS, REGIONS, ROOMS = "none", "hosts", "regions", "rooms"
#: Each server on a host of its own; two on each host; in regions; in rooms of regions.
PLACES: Final = (NONE, HOSTS, REGIONS, ROOMS)

#: Slow clocks run fast, so that a run of some ten seconds sees them all.
HASTY: Final = Config(
    down_dead_s=1.0, dead_s=2.0, garbage_s=1.0, stage_idle_s=3.0, job_reissue_s=0.5, period_s=3.0,
    repair_after_s=0.5, probe_s=1.0, behind_s=0.5, rebuild_quiet_s=1.0, scrub_every_s=6.0, lease_s=0.0,
)  # fmt: skip


class Options(Struct, frozen=True, kw_only=True):
    servers: int = 3
    clients: int = 3
    copies: int = 2
    pages: int = 6
    """Names that clients use."""
    policy: str = "least-load"
    seconds: float = 20.0
    """Of the phase with work and faults."""
    calm_s: float = 120.0
    """Within this time after the faults the cluster must have come to rest."""
    think_s: float = 0.5
    """Mean pause of a client between two calls."""
    faults: tuple[str, ...] = ()
    fault_s: float = 2.0
    """Mean time between two faults; inf: none."""
    delay_s: float = 0.002
    """The longest time a message takes."""
    late_s: float = 0.0
    """The longest additional time, of one message in ten."""
    fsync_s: float = 0.02
    """The longest time an fsync takes."""
    far_s: float = 0.0
    """What the distance of the farthest host adds to each message, one way."""
    line_bytes_s: float = inf
    """The rate of the slowest line that a host can have; inf: messages are not slower for their size."""
    hwm: int = 1000
    """High-water mark of all sockets but those of heartbeats."""
    log_max: int = 1000
    """Changes that a server can report one by one."""
    ports_change: bool = False
    """Whether a server that comes back listens elsewhere."""
    large: float = 0.02
    """Share of puts of a page over 1 MiB."""
    balancers: int = 1
    """With more than one, the one that leads is killed and cut off like the others."""
    rebalance: bool = False
    """Whether clients have pages spread over the servers, now and then."""
    max_stale_s: float = 0.0
    """How old a page may be that the last of several clients reads."""
    places: str = NONE
    """One of PLACES."""
    regions: int = 2
    """How many there are, if any."""
    places_change: bool = False
    """Whether some begin without their region, and a server that comes back may name another."""
    hot: bool = False
    """Whether a few visits make a page hot, for a few seconds."""
    apps: int = 0
    """Processes of apps, which are drained, killed and cut off like web servers."""
    holders: int = 0
    """Processes that hold a lease, and read from memory; without any, leases are turned off."""
    callers: int = 0
    """So many more call through the first client, and share its messages."""
    spans: bool = False
    """Some pages of puts are made of spans of pages that are visible."""

    def __post_init__(self) -> None:
        unknown = [fault for fault in self.faults if fault not in FAULTS]
        for possible, text in (
            (not unknown, f"faults: {', '.join(unknown)} is none of {', '.join(FAULTS)}"),
            (1 <= self.servers <= SERVERS_MAX, f"servers: {self.servers} is not within 1 and {SERVERS_MAX}"),
            (
                1 <= self.balancers <= BALANCERS_MAX,
                f"balancers: {self.balancers} is not within 1 and {BALANCERS_MAX}",
            ),
            (1 <= self.clients <= 100, f"clients: {self.clients} is not within 1 and 100"),
            (0 <= self.apps <= 100, f"apps: {self.apps} is not within 0 and 100"),
            (0 <= self.holders <= 100, f"holders: {self.holders} is not within 0 and 100"),
            (0 <= self.callers <= 100, f"callers: {self.callers} is not within 0 and 100"),
            (1 <= self.copies <= 16, f"copies: {self.copies} is not within 1 and 16"),
            (
                self.copies <= self.servers,
                f"copies: {self.copies} copies need as many servers, there are {self.servers}",
            ),
            (self.pages >= 4, f"pages: {self.pages} is less than the 4 of the largest batch"),
            (
                self.policy in POLICIES,
                f"policy: {self.policy!r} is none of {', '.join(sorted(POLICIES))}",
            ),
            (0 < self.seconds <= 1e6, f"seconds: {self.seconds:g} is not within 0 and 1,000,000"),
            (0 < self.calm_s <= 1e6, f"calm: {self.calm_s:g} is not within 0 and 1,000,000"),
            (self.think_s > 0, f"think: {self.think_s:g} is not above 0"),
            (self.fault_s > 0, f"fault-every: {self.fault_s:g} is not above 0"),
            (0 < self.delay_s < inf, f"delay: {self.delay_s:g} is not above 0"),
            (0 <= self.late_s < inf, f"late: {self.late_s:g} is not at least 0"),
            (0 <= self.far_s < inf, f"far: {self.far_s:g} is not at least 0"),
            (self.line_bytes_s >= 1000, f"line: {self.line_bytes_s:g} is not at least 1,000"),
            (0 < self.fsync_s < inf, f"fsync: {self.fsync_s:g} is not above 0"),
            (self.hwm >= 1, f"hwm: {self.hwm} is not at least 1"),
            (self.log_max >= 1, f"log: {self.log_max} is not at least 1"),
            (
                0 <= self.max_stale_s < inf,
                f"max-stale: {self.max_stale_s:g} is not at least 0",
            ),
            (self.places in PLACES, f"places: {self.places!r} is none of {', '.join(PLACES)}"),
            (self.regions >= 1, f"regions: {self.regions} is not at least 1"),
            (0 <= self.large <= 1, f"large: {self.large:g} is not within 0 and 1"),
            (
                LOSE_DISK not in self.faults or self.copies >= 2,
                "faults: lose-disk loses the only copy where copies is 1",
            ),
            (ROT not in self.faults or self.copies >= 2, "faults: rot takes the only copy where copies is 1"),
        ):
            if not possible:
                raise ConfigError(text)

    @property
    def config(self) -> Config:
        lease_s = LEASE_MAX_S if self.holders else 0.0
        config = replace(HASTY, policy=self.policy, copies=self.copies, lease_s=lease_s)
        return replace(config, hot_visits=2, hot_keep_s=4.0) if self.hot else config

    def text(self) -> str:
        """All options, in one line; those of a seed are printed before it runs."""
        return " ".join(f"{name}={_plain(value)}" for name, value in asdict(self).items())


def drawn(seed: int, **said: Any) -> Options:
    """The options of a seed; those that are said stand in place of what was drawn.

    Raises ConfigError if they cannot be together, saying which.
    """
    rng = Random(f"options {seed}")
    said = {name: value for name, value in said.items() if value is not None}
    unknown = sorted(set(said) - {field.name for field in fields(Options)})
    if unknown:
        raise ConfigError(f"no such option: {', '.join(unknown)}")
    servers = rng.choice([3, 3, 3, 4, 5])
    mixture = rng.choice([
        [CRASH], [CRASH, PAUSE, ABANDON], [CRASH, PAUSE, BREAK], [CUT, CUT_ONE_WAY, BREAK],
        [PAUSE, SLOW, BREAK, ABANDON],
        [CRASH, FSYNC, FULL, CATALOG_FULL], _COMMON, _COMMON,
    ])  # fmt: skip
    damage = rng.choice([[], [], [], *([each] for each in _DAMAGE)])
    values: dict[str, Any] = {
        "servers": servers,
        "clients": 3,
        "copies": 3 if servers > 3 and rng.random() < 0.2 else 2,
        "policy": rng.choice(sorted(POLICIES)),
        "seconds": rng.choice([4.0, 8.0, 8.0, 16.0]),
        "think_s": rng.choice([0.1, 0.2, 0.4]),
        "faults": (*mixture, *damage),
        "fault_s": rng.choice([0.4, 1.0, 2.0, 10.0]),
        "delay_s": rng.choice([0.001, 0.01]),
        "late_s": rng.choice([0.0, 0.0, 0.3, 3.0]),
        "fsync_s": rng.choice([0.001, 0.02, 0.5]),
        "hwm": rng.choice([1000, 1000, 1000, 4, 1]),
        "log_max": rng.choice([3, 1000]),
        "ports_change": rng.random() < 0.5,
        "rebalance": rng.random() < 0.3,
    }
    # What is said fits what is drawn, unless what is said does not fit itself.
    if "servers" in said:
        values["copies"] = max(1, min(values["copies"], said["servers"]))
    if "copies" in said:
        values["servers"] = max(values["servers"], min(said["copies"], SERVERS_MAX))
    balancers = said.get("balancers", Random(f"balancers {seed}").choice([1, 1, 1, 1, 3]))
    if balancers > 1:
        values["faults"] += (ETCD, ETCD)
    if Random(f"pair {seed}").random() < _PAIR_SHARE:
        values["faults"] += (PAIR,)
    lines = Random(f"lines {seed}")
    if lines.random() < _LINES_SHARE:
        values |= {"far_s": lines.choice(_FAR_S), "line_bytes_s": lines.choice(_LINES_BYTES_S)}
        # A queue of a few messages would lose what a slow line takes its time to bring.
        values["hwm"] = 1000
    where = Random(f"where {seed}")
    values |= {
        "places": where.choice([NONE, *PLACES]),
        "regions": where.choice([2, 2, 3]),
        "places_change": where.random() < 0.5,
        "hot": Random(f"hot {seed}").random() < _HOT_SHARE,
        "apps": 3 if Random(f"apps {seed}").random() < _APPS_SHARE else 0,
        "holders": 2 if Random(f"holders {seed}").random() < _HOLDERS_SHARE else 0,
        "callers": 6 if Random(f"callers {seed}").random() < _CALLERS_SHARE else 0,
    }
    if "regions" in said and values["places"] != ROOMS:
        values["places"] = REGIONS
    stale_s = Random(f"stale {seed}").choice([0.0, 0.0, 0.5, 4.0])
    values |= {"balancers": balancers, "max_stale_s": stale_s} | said
    if values["copies"] == 1 and "faults" not in said:
        values["faults"] = tuple(fault for fault in values["faults"] if fault not in (ROT, LOSE_DISK))
    return Options(**values)


def _plain(value: Any) -> str:
    if isinstance(value, tuple):
        return "+".join(value) or "none"
    return f"{value:g}" if isinstance(value, float) else str(value)
