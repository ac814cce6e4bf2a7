"""The options of a simulation run, which are derived from its seed unless they are set explicitly."""

from math import inf
from random import Random
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import asdict, fields, replace

from dws.balancer.members.policy import POLICIES
from dws.errors import ConfigError
from dws.protocol.config import Config
from dws.protocol.limits import BALANCERS_MAX, LEASE_MAX_S, SERVERS_MAX

CRASH, PAUSE, ABANDON = "crash", "pause", "abandon"
BREAK, CUT, CUT_ONE_WAY = "break", "cut", "cut-one-way"
FULL, CATALOG_FULL, SLOW, FSYNC = "full", "catalog-full", "slow", "fsync"
ROT, LOSE_DISK, OLD_CATALOG = "rot", "lose-disk", "old-catalog"
CATALOG_ROT, READ_ERRORS = "catalog-rot", "read-errors"
ETCD, PAIR, CLOCK = "etcd", "pair", "clock"

#: Fault name → description for the help text.
FAULTS: Final = {
    CRASH: "a node is killed and restarts after a delay",
    PAUSE: "a node is suspended temporarily, as with SIGSTOP",
    ABANDON: "a client is killed, but the messages it already sent still arrive",
    BREAK: "a node's network connections are dropped",
    CUT: "two nodes temporarily cannot reach each other",
    CUT_ONE_WAY: "traffic from one node to another is temporarily blocked in one direction",
    FULL: "a web server's disk is temporarily full",
    CATALOG_FULL: "the balancer's disk is temporarily full, which makes the balancer exit",
    SLOW: "fsync on a web server temporarily takes fifty times as long",
    FSYNC: "an fsync fails, which makes the node exit",
    ROT: "one byte of a stored page is corrupted on disk",
    READ_ERRORS: "reads of stored pages fail for up to 20 s, on one web server or on several at once",
    LOSE_DISK: "a web server is killed and restarts with an empty disk, as a new server",
    OLD_CATALOG: "the balancer restarts on an outdated catalog backup, then on the current catalog;"
    " with several balancers, one keeps the backup",
    CATALOG_ROT: "a balancer restarts on a catalog with records that fail their checksums or have vanished",
    PAIR: "two web servers cannot reach each other, but all other nodes can reach both",
    ETCD: "with several balancers: one cannot reach etcd, or etcd loses its quorum or is full",
}
#: The same for the faults that need the option `history`.
HISTORY_FAULTS: Final = {CLOCK: "with --history: a balancer's clock is a year ahead or behind for up to 60 s"}
ALL_FAULTS: Final = FAULTS | HISTORY_FAULTS
#: A cluster is only guaranteed to survive one of these faults at a time, so a seed selects at most one.
_DAMAGE: Final = (ROT, LOSE_DISK, OLD_CATALOG)

_COMMON: Final = [fault for fault in FAULTS if fault not in (*_DAMAGE, ETCD, PAIR, CATALOG_ROT, READ_ERRORS)]

#: This fraction of seeds has high-latency or low-bandwidth hosts. `--far` and `--line` override the values.
_SLOW_LINKS_SHARE: Final = 0.25
_FAR_S: Final = (0.0, 0.02, 0.15)
_LINK_BYTES_S: Final = (64e3, 1e6, 20e6, 100e6)
_PAIR_SHARE: Final = 0.15
_CATALOG_ROT_SHARE: Final = 0.15
_READ_ERRORS_SHARE: Final = 0.3
_HOT_SHARE: Final = 0.25
_APPS_SHARE: Final = 0.1
_HOLDERS_SHARE: Final = 0.2
_CALLERS_SHARE: Final = 0.15
_HISTORY_SHARE: Final = 0.2
_CLOCK_SHARE: Final = 0.6
_REBUILD_SHARE: Final = 0.2

NONE, HOSTS, REGIONS, ROOMS = "none", "hosts", "regions", "rooms"
#: Topologies: one server per host, two servers per host, servers in regions, servers in rooms within regions.
PLACES: Final = (NONE, HOSTS, REGIONS, ROOMS)

#: A configuration with shortened intervals, so that all timers fire within a run of about ten seconds.
HASTY: Final = Config(
    down_dead_s=1.0, dead_s=2.0, garbage_s=1.0, stage_idle_s=3.0, job_reissue_s=0.5, period_s=3.0,
    repair_after_s=0.5, probe_s=1.0, behind_s=0.5, rebuild_quiet_s=1.0, scrub_every_s=6.0, lease_s=0.0,
    direct_uploads=True,  # half of the simulated uploads ask for it, so both ways are used
)  # fmt: skip


class Options(Struct, frozen=True, kw_only=True):
    servers: int = 3
    clients: int = 3
    copies: int = 2
    pages: int = 6
    """The number of distinct page names that clients use."""
    policy: str = "least-load"
    seconds: float = 20.0
    """The duration of the phase with client work and faults, in virtual seconds."""
    calm_s: float = 120.0
    """The time within which the cluster must converge after the faults end."""
    think_s: float = 0.5
    """A client's mean pause between two calls."""
    faults: tuple[str, ...] = ()
    fault_s: float = 2.0
    """The mean time between two faults. inf disables faults."""
    delay_s: float = 0.002
    """The maximum network delay of a message."""
    late_s: float = 0.0
    """The maximum extra delay that is added to one message in ten."""
    fsync_s: float = 0.02
    """The maximum duration of an fsync."""
    far_s: float = 0.0
    """The maximum one-way latency that a remote host adds to each message."""
    line_bytes_s: float = inf
    """The bandwidth of the slowest simulated network link, in bytes per second. inf means unlimited."""
    hwm: int = 1000
    """The high-water mark (queue limit) of all sockets except heartbeat sockets."""
    log_max: int = 1000
    """How many recent disk changes a web server remembers, so the balancer can fetch only the changes."""
    ports_change: bool = False
    """If True, a web server listens on different ports after each restart."""
    large: float = 0.02
    """The fraction of puts that write a page of about 1 MiB or more."""
    balancers: int = 1
    """The number of balancers. With several, the leader is killed and partitioned like the others."""
    rebalance: bool = False
    """If True, clients occasionally request a rebalance of pages across the servers."""
    max_stale_s: float = 0.0
    """The maximum staleness that the last client accepts in reads, if there are several clients."""
    places: str = NONE
    """How simulated servers are grouped into failure domains, such as hosts or regions. One of PLACES."""
    regions: int = 2
    """The number of regions, if the topology has regions."""
    places_change: bool = False
    """If True, some nodes start without a region, and a server may restart in a different region."""
    hot: bool = False
    """If True, a few reads are enough to make a page "hot" (given extra replicas) for a few seconds."""
    apps: int = 0
    """The number of app processes. They are drained, killed and partitioned like web servers."""
    holders: int = 0
    """The number of simulated gateways that cache page locations for a time that the balancer grants."""
    callers: int = 0
    """The number of extra concurrent callers that share the first client, which batches their requests."""
    spans: bool = False
    """If True, some puts build their pages from byte ranges of existing pages."""
    history: bool = False
    """If True, pages are in buckets with history, and clients restore, delete, lock and read versions."""
    rebuild: bool = False
    """If True, the catalog is rebuilt once the cluster has converged, and work and faults begin again."""

    def __post_init__(self) -> None:
        unknown = [fault for fault in self.faults if fault not in ALL_FAULTS]
        for is_valid, text in (
            (not unknown, f"faults: unknown fault {', '.join(unknown)}; choose from {', '.join(ALL_FAULTS)}"),
            (self.history or CLOCK not in self.faults, "faults: clock requires --history yes"),
            (self.history or not self.rebuild, "rebuild: requires --history yes"),
            (self.balancers == 1 or not self.rebuild, f"rebuild: requires 1 balancer, got {self.balancers}"),
            (1 <= self.servers <= SERVERS_MAX, f"servers: must be 1 to {SERVERS_MAX}, got {self.servers}"),
            (
                1 <= self.balancers <= BALANCERS_MAX,
                f"balancers: must be 1 to {BALANCERS_MAX}, got {self.balancers}",
            ),
            (1 <= self.clients <= 100, f"clients: must be 1 to 100, got {self.clients}"),
            (0 <= self.apps <= 100, f"apps: must be 0 to 100, got {self.apps}"),
            (0 <= self.holders <= 100, f"holders: must be 0 to 100, got {self.holders}"),
            (0 <= self.callers <= 100, f"callers: must be 0 to 100, got {self.callers}"),
            (1 <= self.copies <= 16, f"copies: must be 1 to 16, got {self.copies}"),
            (
                self.copies <= self.servers,
                f"copies: must not exceed the number of servers ({self.servers}), got {self.copies}",
            ),
            (self.pages >= 4, f"pages: must be at least 4 (the largest batch), got {self.pages}"),
            (
                self.policy in POLICIES,
                f"policy: unknown policy {self.policy!r}; choose from {', '.join(sorted(POLICIES))}",
            ),
            (0 < self.seconds <= 1e6, f"seconds: must be over 0 and at most 1,000,000, got {self.seconds:g}"),
            (0 < self.calm_s <= 1e6, f"calm: must be over 0 and at most 1,000,000, got {self.calm_s:g}"),
            (self.think_s > 0, f"think: must be greater than 0, got {self.think_s:g}"),
            (self.fault_s > 0, f"fault-every: must be greater than 0, got {self.fault_s:g}"),
            (0 < self.delay_s < inf, f"delay: must be finite and greater than 0, got {self.delay_s:g}"),
            (0 <= self.late_s < inf, f"late: must be finite and at least 0, got {self.late_s:g}"),
            (0 <= self.far_s < inf, f"far: must be finite and at least 0, got {self.far_s:g}"),
            (self.line_bytes_s >= 1000, f"line: must be at least 1,000 bytes/s, got {self.line_bytes_s:g}"),
            (0 < self.fsync_s < inf, f"fsync: must be finite and greater than 0, got {self.fsync_s:g}"),
            (self.hwm >= 1, f"hwm: must be at least 1, got {self.hwm}"),
            (self.log_max >= 1, f"log: must be at least 1, got {self.log_max}"),
            (
                0 <= self.max_stale_s < inf,
                f"max-stale: must be finite and at least 0, got {self.max_stale_s:g}",
            ),
            (self.places in PLACES, f"places: must be one of {', '.join(PLACES)}, got {self.places!r}"),
            (self.regions >= 1, f"regions: must be at least 1, got {self.regions}"),
            (0 <= self.large <= 1, f"large: must be between 0 and 1, got {self.large:g}"),
            (
                LOSE_DISK not in self.faults or self.copies >= 2,
                "faults: lose-disk would destroy the only replica; use at least 2 copies",
            ),
            (ROT not in self.faults or self.copies >= 2, "faults: rot requires at least 2 copies, got 1"),
        ):
            if not is_valid:
                raise ConfigError(text)

    @property
    def config(self) -> Config:
        lease_s = LEASE_MAX_S if self.holders else 0.0
        config = replace(HASTY, policy=self.policy, copies=self.copies, lease_s=lease_s)
        return replace(config, hot_visits=2, hot_keep_s=4.0) if self.hot else config

    def text(self) -> str:
        """Return all options as one line of name=value pairs."""
        return " ".join(f"{name}={_plain(value)}" for name, value in asdict(self).items())


def drawn(seed: int, **overrides: Any) -> Options:
    """Return the options derived from a seed, with the given overrides. Raise ConfigError if they are
    invalid."""
    rng = Random(f"options {seed}")
    overrides = {name: value for name, value in overrides.items() if value is not None}
    unknown = sorted(set(overrides) - {field.name for field in fields(Options)})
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
    # Adjust the random values to fit the overrides. Overrides that conflict with each other are an error.
    if "servers" in overrides:
        values["copies"] = max(1, min(values["copies"], overrides["servers"]))
    if "copies" in overrides:
        values["servers"] = max(values["servers"], min(overrides["copies"], SERVERS_MAX))
    if overrides.get("rebuild"):
        overrides.setdefault("balancers", 1)
    balancers = overrides.get("balancers", Random(f"balancers {seed}").choice([1, 1, 1, 1, 3]))
    if balancers > 1:
        values["faults"] += (ETCD, ETCD)
    if Random(f"pair {seed}").random() < _PAIR_SHARE:
        values["faults"] += (PAIR,)
    if OLD_CATALOG not in damage and Random(f"catalog rot {seed}").random() < _CATALOG_ROT_SHARE:
        values["faults"] += (CATALOG_ROT,)
    if not damage and Random(f"read errors {seed}").random() < _READ_ERRORS_SHARE:
        values["faults"] += (READ_ERRORS,)
    if overrides.get("history"):
        history = Random(f"history faults {seed}")
        values["faults"] += (CLOCK, CLOCK) if history.random() < _CLOCK_SHARE else ()
        values["rebuild"] = balancers == 1 and history.random() < _REBUILD_SHARE
    lines = Random(f"lines {seed}")
    if lines.random() < _SLOW_LINKS_SHARE:
        values |= {"far_s": lines.choice(_FAR_S), "line_bytes_s": lines.choice(_LINK_BYTES_S)}
        # A tiny socket queue would drop messages that are waiting for a slow link.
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
    if "regions" in overrides and values["places"] != ROOMS:
        values["places"] = REGIONS
    stale_s = Random(f"stale {seed}").choice([0.0, 0.0, 0.5, 4.0])
    values |= {"balancers": balancers, "max_stale_s": stale_s} | overrides
    if values["copies"] == 1 and "faults" not in overrides:
        values["faults"] = tuple(fault for fault in values["faults"] if fault not in (ROT, LOSE_DISK))
    return Options(**values)


def mixes_in_history(seed: int, faults: tuple[str, ...] = (), rebuild: bool = False) -> bool:
    """Return True if `dws sim fuzz` runs this seed with history, given the other options that need it."""
    return rebuild or CLOCK in faults or Random(f"history {seed}").random() < _HISTORY_SHARE


def _plain(value: Any) -> str:
    if isinstance(value, tuple):
        return "+".join(value) or "none"
    return f"{value:g}" if isinstance(value, float) else str(value)
