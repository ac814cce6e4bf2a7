"""The settings that all hosts share through the roster.

A host publishes a value once, when it differs from the value that the same host published before. So two
hosts with different values do not overwrite each other at every start, and a missing flag changes nothing.
"""

from collections.abc import Mapping
from typing import Final

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from dws.host.roster import Roster, Turn
from dws.protocol.config import Config
from dws.settings.declarations import DECLARED
from dws.settings.resolution import SETTINGS
from dws.stores.etcd.address import NO_PEERS
from dws.supervisor.node_group import BALANCER, GATEWAY, WEBSERVER

#: As the value of a change, this removes the setting from the roster.
DEFAULT: Final = "(default)"
COPIES: Final = "config.copies"
PRIVATE: Final = "config.private"
PEERS: Final = "serve.peers"
HOSTNAME: Final = "serve.hostname"
#: The roster holds the text of this setting's file.
ACME_CA: Final = "serve.acme_ca"
GATEWAY_KEYS: Final = (HOSTNAME, "serve.acme", "serve.acme_directory", ACME_CA, "serve.https")
#: The fields of `Config` that describe one host's hardware. All others are shared.
LOCAL_CONFIG: Final = (
    "quota_bytes", "free_reserve", "set_aside_bytes", "staged_memory_bytes", "staged_memory_peer_bytes",
    "write_queue_bytes", "copy_credit_bytes", "copies_at_once",
)  # fmt: skip
#: The fields of `Config` that have another default on a host. The roster does not store these values.
HOST_CONFIG: Final = {"config.direct_uploads": "true"}
_ONLY_FOR_WEBSERVERS: Final = ("disk_check_s", "verify_bytes_s", "walk_s")
_FOR_SCRUBBERS: Final = ("scrub_bytes_s", "scrub_every_s")
#: Running nodes read these from files that the agent writes.
_LIVE_CONFIG: Final = ("copies", "last_known_s")
_READ_AT_START: Final = [it for it in Config.__struct_fields__ if it not in (*LOCAL_CONFIG, *_LIVE_CONFIG)]
#: The shared fields of `Config` that each role reads. A change restarts only the nodes that read the field.
_CONFIG_READ_BY: Final = {
    BALANCER: frozenset(_READ_AT_START).difference(_ONLY_FOR_WEBSERVERS),
    WEBSERVER: frozenset({*_ONLY_FOR_WEBSERVERS, *_FOR_SCRUBBERS, "beat_s", "period_s", "stage_idle_s"}),
}
#: The shared settings that nodes read only at their start.
RESTARTING_KEYS: Final = (*GATEWAY_KEYS, *(f"config.{name}" for name in _READ_AT_START))


def differing(given: Mapping[str, str], other: Mapping[str, str]) -> dict[str, str]:
    """Return the given settings that `other` lacks, or for which it has another value."""
    return {key: text for key, text in given.items() if other.get(key) != text}


def name_of(key: str) -> str:
    """Return a setting's key without its table."""
    return key.rpartition(".")[2]


def changed_keys(before: Mapping[str, str], after: Mapping[str, str]) -> tuple[str, ...]:
    """Return the keys of the differences that need a restart."""
    return tuple(key for key in RESTARTING_KEYS if before.get(key, "") != after.get(key, ""))


def is_read_by(role: str, key: str) -> bool:
    return role == GATEWAY if key in GATEWAY_KEYS else name_of(key) in _CONFIG_READ_BY.get(role, ())


def digest_of(settings: Mapping[str, str]) -> str:
    return blake3(msgspec.json.encode(sorted(settings.items()))).hexdigest(8)


def settings_of(roster: Roster) -> dict[str, str]:
    """Return all shared settings, including those that have their own field in the roster."""
    return roster.settings | {COPIES: str(roster.wanted_copies), PEERS: roster.external_peers or NO_PEERS}


def with_settings(roster: Roster, changes: Mapping[str, str]) -> Roster:
    """Return the roster with these changes, except one that `peers_error` refuses."""
    settings = {key: text for key, text in (settings_of(roster) | dict(changes)).items() if text != DEFAULT}
    copies, peers = int(settings.pop(COPIES, 0)), settings.pop(PEERS, NO_PEERS)
    if not peers_error(roster, peers):
        roster = replace(roster, external_peers="" if peers == NO_PEERS else peers)
    return replace(roster, settings=settings, wanted_copies=copies)


def with_own_settings(roster: Roster, host_id: str, changes: Mapping[str, str]) -> Roster:
    """Return the roster with changes that a host tries at once. The other hosts wait for the result."""
    edited = with_settings(roster, changes)
    if not changed_keys(roster.settings, edited.settings):
        return edited
    return replace(edited, turn=Turn(host_id, digest_of(edited.settings)))


def peers_error(roster: Roster, peers: str) -> str | None:
    """Return why the cluster cannot change to this value of --peers, or None if it can."""
    if peers != NO_PEERS and roster.etcd_id:
        return "this cluster already has an etcd that dws manages; leave out --peers"
    if peers != NO_PEERS and roster.succession:
        return "the balancer is moving to another host; leave out --peers until that has finished"
    if peers == NO_PEERS and roster.external_peers and len(roster.balancers) > 1:
        return (
            f"--peers {NO_PEERS} would let {len(roster.balancers)} balancers lead at once; if their etcd is"
            " lost, run `dws host recover`"
        )
    return None


def gateway_values(settings: Mapping[str, str]) -> dict[str, object]:
    """Return the gateway's shared settings by field name, except the authority's root certificate."""
    declared = [DECLARED[key] for key in GATEWAY_KEYS if key != ACME_CA]
    values = {it.field: it.parse(settings[it.key]) if settings.get(it.key) else it.default for it in declared}
    return values if values["acme"] else values | {"acme_directory": ""}


def config_pairs(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the shared fields of `Config` by name. Those that only a newer version has are left out."""
    return {name: settings[key] for name in Config.__struct_fields__ if (key := f"config.{name}") in settings}


def scrub_config(settings: Mapping[str, str]) -> Config:
    """Return a `Config` with the shared settings of the scrubbers, and defaults otherwise."""
    pairs = {name: text for name, text in config_pairs(settings).items() if name in _FOR_SCRUBBERS}
    return replace(Config(), **{name: SETTINGS[f"config.{name}"].parse(text) for name, text in pairs.items()})
