"""The `dws keys` commands, which create and rotate the cluster's key file and print client keys."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import click

from dws.cli import output
from dws.cli.help_layout import examples
from dws.cli.local_path import LocalPath
from dws.cli.session import Session, keys_option, pass_session
from dws.cli.times import seconds_up_to
from dws.errors import ConfigError
from dws.protocol.roles import CLIENT_ROLES
from dws.runtime.files.owners import as_owner

_OVERLAP_MAX_S: Final = 366 * 86_400


@examples("""
  dws keys init /etc/dws/keys    create the key file, to be copied to every host
  dws keys show read             print the key for a read-only client
  dws keys rotate                add new keys; the old ones stay valid for a day
""")
@click.group()
def keys() -> None:
    """Create, show and rotate the keys of a cluster.

    A cluster with keys accepts only nodes and clients that have a key, and encrypts their connections.
    """


@keys.command(epilog="\b\nExamples:\n  dws keys init /etc/dws/keys\n")
@click.argument("file", required=False, type=LocalPath(dir_okay=False, path_type=Path))
@pass_session
def init(session: Session, /, file: Path | None) -> None:
    """Create the key file for a new cluster.

    FILE defaults to DWS_KEYS or `keys` in dws.toml. Every node needs this file. Keep it secret: it grants
    full access to the cluster.
    """
    from dws.auth.keys import ClusterKeys

    path = file or _file(session, is_new=True)
    if path.exists():
        raise ConfigError(
            f"{path} already exists; use `dws keys rotate` to replace a cluster's keys. If the file itself"
            " was stolen, create its replacement under another name"
        )
    new = ClusterKeys.new(datetime.now(UTC))
    with as_owner(path, is_new=True):
        new.save(path)
    output.say(f"wrote {path}. Copy it to every host, and pass it to the nodes with --keys, DWS_KEYS or")
    output.say(f'a line in dws.toml: keys = "{path.absolute()}"')
    output.say(f"The new keys have the {new.summary()}.")
    output.say("If you copy the file over a host's key file, delete keys.copy in that host's data directory.")
    output.say("If it replaces a stolen or lost key file, backups stop until you run")
    output.say("`dws backup-key --existing --replace`, and then `dws backup-schedule set` again.")


@examples("""
  dws keys show write                            print the key for reading and writing
  dws keys show read --keys ./keys > my.key      then: dws --key my.key ls
""")
@keys.command()
@click.argument("role", type=click.Choice(CLIENT_ROLES))
@keys_option
@pass_session
def show(session: Session, /, role: str) -> None:
    """Print the client key for a role: read-only, read and write, or full access.

    Give the key to a client in DWS_KEY, as `key` in dws.toml, or in a file passed with --key.
    """
    from dws.auth.keys import ClusterKeys

    output.data(ClusterKeys.load(_file(session)).client(role, datetime.now(UTC)).line())


@examples("""
  dws keys rotate               the old keys stay valid for another day
  dws keys rotate --for 10min   revoke the old keys quickly, for example after a leak
""")
@keys.command()
@click.option(
    "--for",
    "for_s",
    type=seconds_up_to(_OVERLAP_MAX_S, "366d", least_s=0),
    default="1d",
    show_default=True,
    metavar="TIME",
    help="How long the old keys stay valid, such as 10min, 12h or 7d.",
)
@keys_option
@pass_session
def rotate(session: Session, /, for_s: float) -> None:
    """Add new keys to the key file, and set the old keys to expire.

    On a host of `dws host run`, this also updates the other hosts, and cancels all invitations. Otherwise,
    copy the file to all hosts within the first half of the --for period; nodes reload it automatically. Then
    give the clients their new keys.
    """
    from dws.host.link.key_rotation import rotate_keys

    path = _file(session)
    now, overlap = datetime.now(UTC), timedelta(seconds=for_s)
    with as_owner(path):
        hosts = rotate_keys(path, now, overlap)
    copied, ended = (f"{time:%Y-%m-%d %H:%M:%S} UTC" for time in (now + overlap / 2, now + overlap))
    if hosts:
        names = ", ".join(host.name for host in hosts)
        output.say(f"{path} has new keys on {names}. If other machines use it, copy it before {copied};")
    else:
        output.say(f"{path} has new keys. Copy it to the cluster's other hosts before {copied};")
    output.say(f"give clients their new keys (`dws keys show ROLE`) before {ended}")


def _file(session: Session, *, is_new: bool = False) -> Path:
    if path := session.keys:
        return path
    if not is_new:
        session.refuse_tunnel("it needs the cluster's key file")
    raise click.UsageError("no key file given; name one, or set --keys FILE, DWS_KEYS or `keys` in dws.toml")
