"""The settings that all hosts share through the roster.

A host publishes a value once, when it differs from the value that the same host published before. So two
hosts with different values do not overwrite each other at every start, and a missing flag changes nothing.
"""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from dws.host.roster import Roster
from dws.protocol.config import Config
from dws.settings.declarations import DECLARED
from dws.stores.etcd import NO_PEERS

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


def differing(given: Mapping[str, str], other: Mapping[str, str]) -> dict[str, str]:
    """Return the given settings that `other` lacks, or for which it has another value."""
    return {key: text for key, text in given.items() if other.get(key) != text}


def settings_of(roster: Roster) -> dict[str, str]:
    """Return all shared settings, including those that have their own field in the roster."""
    return roster.settings | {COPIES: str(roster.wanted_copies), PEERS: roster.external_peers or NO_PEERS}


def with_settings(roster: Roster, changes: Mapping[str, str]) -> Roster:
    """Return the roster with these changes, except one that `peers_error` refuses."""
    settings = settings_of(roster) | dict(changes)
    copies, peers = int(settings.pop(COPIES)), settings.pop(PEERS)
    if not peers_error(roster, peers):
        roster = replace(roster, external_peers="" if peers == NO_PEERS else peers)
    return replace(roster, settings=settings, wanted_copies=copies)


def peers_error(roster: Roster, peers: str) -> str | None:
    """Return why the cluster cannot change to this value of --peers, or None if it can."""
    if peers != NO_PEERS and roster.etcd_id:
        return "this cluster already has an etcd that dws manages; leave out --peers"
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
