"""How the commands that manage hosts find the cluster and its roster."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from dws.auth.keys import ClusterKeys
from dws.cli.session import Session, client_command, setting_option, stacked
from dws.errors import ConfigError
from dws.host.directory import HostDirectory, directory_of_keys
from dws.host.overview.observe import observe
from dws.host.overview.snapshot import Snapshot
from dws.host.roster import Roster
from dws.host.roster_store import RosterStore
from dws.settings.declarations import DECLARED

_DATA = DECLARED["serve.data"]._replace(
    help="The directory of `dws host run`, which supplies the balancers and the key file."
)
#: Gives a command --data, --json and the options for connecting, and passes the Session to it.
host_command = stacked(setting_option(_DATA), client_command)


def host_directory(session: Session) -> HostDirectory | None:
    """Return the directory that --data or its setting names, or else the one that holds the key file."""
    session.refuse_tunnel("it needs a host's key file or data directory")
    path: Path | None = session.settings.get(_DATA.key, session.flags.get(_DATA.key))
    return HostDirectory(path) if path else session.host_of_keys


def saved_host(session: Session) -> tuple[HostDirectory, Roster]:
    """Return the host's directory and its last roster, for a command that works without a balancer."""
    directory = host_directory(session)
    if directory is None or (saved := directory.roster()) is None:
        raise click.UsageError("pass the data directory of `dws host run` with --data DIR")
    return directory, saved


@contextmanager
def open_roster(session: Session, **client_options: object) -> Iterator[RosterStore]:
    """Connect to the cluster with its key file, and yield the store of its roster."""
    if directory := host_directory(session):
        if not directory.has_roster():
            raise ConfigError(f"{directory.path} is not the data directory of `dws host run`")
        session.flags.setdefault("balancer", directory.balancers_url)
        session.flags.setdefault("keys", str(directory.keys))
    if session.keys is None:
        raise click.UsageError("this command needs the cluster's key file: use --data DIR or --keys FILE")
    # The key file outranks a client key from the environment, which may not be an admin key.
    session.flags.setdefault("keys", str(session.keys))
    saved = own.roster() if (own := session.host_of_keys) else None
    generation = saved.generation if saved else 0
    with session.client(transfers=False, **client_options) as client:
        yield RosterStore(client, ClusterKeys.load(session.keys), awaited_generation=generation)


@contextmanager
def observed(session: Session) -> Iterator[tuple[RosterStore, Snapshot]]:
    """Yield the roster's store and the state of the hosts, even if no balancer leads."""
    # The default wait for a leader is short, because these commands are most needed when there is none.
    if session.timeout_s is None:
        session.flags["timeout_s"] = "5s"
    with open_roster(session, on_silence=None) as store:
        directory = host_directory(session) or (directory_of_keys(session.keys) if session.keys else None)
        yield store, observe(store, directory.roster() if directory else None)
