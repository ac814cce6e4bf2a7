"""What a host writes into the roster: its own entry, and the changes that its options request."""

from msgspec import Struct
from msgspec.structs import replace

from dws.errors import ConfigError
from dws.host.agent.options import HostOptions
from dws.host.roster import Host, Roster
from dws.host.shared_settings import PEERS, peers_error, with_own_settings, with_settings


class OwnChanges(Struct, frozen=True, kw_only=True):
    """A host's changes to the roster. It publishes `settings` once, and the rest at all times."""

    host_id: str
    version: str
    can_vote: bool
    place: str
    settings: dict[str, str] = {}

    def applied(self, roster: Roster, servers: tuple[str, ...], etcd_version: str = "") -> Roster:
        """Return the roster with these changes, the names of the host's web servers and its etcd version."""
        if (host := roster.host(self.host_id)) is None:
            return roster
        host = replace(host, version=self.version, can_vote=self.can_vote, place=self.place, servers=servers)
        host = replace(host, etcd_version=etcd_version)
        return with_own_settings(roster.with_host(host), self.host_id, self.settings)


def check_options(roster: Roster, host: Host, options: HostOptions, changes: dict[str, str]) -> None:
    """Raise ConfigError if the options, or their `changes` to shared settings, do not fit this cluster."""
    if options.name not in ("", host.name):
        raise ConfigError(f"this host is called {host.name}, and cannot be renamed; leave out --name")
    if PEERS in changes and (error := peers_error(roster, changes[PEERS])):
        raise ConfigError(error)
    if options.rebuild and (roster.uses_etcd or with_settings(roster, changes).external_peers):
        raise ConfigError(
            "--rebuild requires a single balancer without etcd. A balancer that has lost its catalog gets it"
            " from the others; if all have lost it, run `dws host recover` first"
        )
    if options.rebuild and not host.runs_balancer:
        raise ConfigError(f"this host runs no balancer; use --rebuild on the host of {roster.balancers[0]}")
