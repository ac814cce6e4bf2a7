"""The `dws backup-key` command, which creates the recovery key of encrypted backups."""

import os
import sys
from pathlib import Path

import click

from dws.auth.keys import ClusterKeys
from dws.backup.schedule.control import read_state
from dws.backup.targets import check_libraries
from dws.cli import output
from dws.cli.backups.options import backup_key_option, recovery_key
from dws.cli.option_groups import examples
from dws.cli.session import Session, client_command
from dws.errors import Conflict, DwsError, NotAllowed
from dws.sdk.client import Client


@examples("""
  dws backup-key                                        create the recovery key, and print it
  dws backup-key --replace                              replace a key that was lost or stolen
  dws backup-key --existing --backup-key recovery.txt   use a key that you already have
""")
@click.command("backup-key")
@click.option(
    "--replace", is_flag=True, help="Replace the cluster's key. Earlier backups still need the old one."
)
@click.option(
    "--existing", is_flag=True, help="Use the key in DWS_BACKUP_KEY or --backup-key, not a new one."
)
@backup_key_option
@client_command
def backup_key(session: Session, /, replace: bool, existing: bool, backup_key: Path | None) -> None:
    """Create the recovery key of encrypted backups, and print it once.

    Keep the key away from the cluster, such as in a password manager. The cluster keeps only what it needs
    to write backups, so nobody can restore them without this key.

    Encrypted backups contain the cluster's key file. This command therefore needs that file.
    """
    check_libraries()
    from dws.backup.encrypted.keys import RecoveryKey
    from dws.backup.key_record import has_write_key, install_key

    if backup_key and not existing:
        raise click.UsageError("--backup-key requires --existing; a new key is printed on standard output")
    if (key := recovery_key(backup_key) if existing else RecoveryKey.generate()) is None:
        raise click.UsageError("--existing requires the recovery key in DWS_BACKUP_KEY or --backup-key")
    keys, key_id = require_cluster_keys(session), key.write_key().id
    with session.client() as client:
        if (had_key := has_write_key(client)) and not replace:
            raise Conflict(
                "this cluster already has a recovery key, which cannot be shown again; if it is lost or"
                " stolen, use --replace"
            )
        if existing:
            install_key(client, key, keys, replace=replace)
            session.print_result({"id": key_id}, f"backups are now encrypted for key {key_id}")
            _check_schedule(client, keys)
            return
        # The key is printed first, so that the cluster never uses a key that nobody has.
        session.print_result({"id": key_id, "key": key.text}, key.text)
        sys.stdout.flush()
        install_key(client, key, keys, replace=replace)
    output.say(f"this is recovery key {key_id}; keep it away from the cluster, because it is not shown again")
    if had_key:
        output.warn(
            "earlier backups need the old key, and new ones need a new prefix or directory; if the cluster"
            " has a schedule, run `dws backup-schedule set` with a new prefix"
        )


def _check_schedule(client: Client, keys: ClusterKeys | None) -> None:
    """Warn if the schedule's credentials were sealed with a key file that has been replaced."""
    from dws.backup.schedule.target import stored_access

    try:
        if schedule := read_state(client).schedule:
            stored_access(client, schedule, keys)
    except DwsError as error:
        output.warn(output.printable(f"scheduled backups will fail: {error}"))


def require_cluster_keys(session: Session) -> ClusterKeys | None:
    """Return the key file, or None for a cluster without keys. Raise NotAllowed if the file is missing."""
    session.refuse_tunnel("it needs the cluster's key file")
    keys = cluster_keys(session)
    if session.key and keys is None:
        raise NotAllowed(
            "this command needs the cluster's key file, not only a client key; run it on a host of the"
            " cluster, or pass --keys FILE"
        )
    return keys


def cluster_keys(session: Session) -> ClusterKeys | None:
    """Return the key file, if this run can read it and it belongs to the cluster of the client's key."""
    if session.keys is None or session.key is None or not os.access(session.keys, os.R_OK):
        return None
    keys = ClusterKeys.load(session.keys)
    return keys if keys.identity.public == session.key.server else None
