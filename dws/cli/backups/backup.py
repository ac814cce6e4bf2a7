"""`dws backup`, which copies every page of a cluster to a directory or to S3, and `dws backup-key`."""

import os
import shlex
import sys
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dws.auth.keys import ClusterKeys
from dws.backup import ancestry
from dws.backup.ancestry import SPARED_DAYS, Standing, Verdict, standing_of
from dws.backup.base.interface import BackupRunning, BackupWriter, Retention
from dws.backup.base.manifest import BackupFooter
from dws.backup.create import BackupResult, back_up, prune, record_run
from dws.backup.schedule.control import read_state
from dws.backup.stores.s3_access import S3Access, S3Location
from dws.backup.targets import (
    Target,
    check_libraries,
    has_backups_nearby,
    is_encrypted,
    is_new_directory,
    open_writer,
)
from dws.cli import exits, output, prompts
from dws.cli.backups.options import TARGET, backup_key_option, check_endpoint, recovery_key
from dws.cli.help_layout import CLIENT_GROUPS, examples, grouped
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command, stacked
from dws.doctor.rules.backup_bucket import bucket_warnings
from dws.errors import ConfigError, Conflict, DwsError, ErrorReason, NotAllowed, Unreachable
from dws.hazards import ALLOW_LOSSES, Hazard, Unsafe
from dws.protocol.names import BACKUP_KEY_PAGE
from dws.protocol.roles import ADMIN
from dws.sdk.client import Client
from dws.tenancy.records.backups import MANUAL_RESULTS_PAGE

if TYPE_CHECKING:
    from dws.backup.encrypted.keys import WriteKey

_count_option = partial(click.option, metavar="N", type=click.IntRange(min=1))
takeover_options = stacked(
    click.option(
        "--take-over", is_flag=True,
        help="Continue even if another cluster, or another copy of this one, made the newest backup.",
    ),
    prompts.yes_option,
)  # fmt: skip


@examples("""
  dws backup s3://backups/dws          back up to the store that the AWS_ variables name
  dws backup /srv/backup               back up all files, downloading only new content
  dws backup /srv/backup --keep 30     also delete all but the newest 30 backups
  dws backup /srv/backup --verify      check the existing data first, and replace damaged files
""")
@click.command(
    cls=grouped(
        "--encrypt --with-versions --verify",
        {
            "Pruning": "--keep --keep-daily --keep-weekly --keep-monthly --force-prune --prune-only",
            **CLIENT_GROUPS,
        },
    ),
)
@click.argument("target", type=TARGET)
@click.option(
    "--encrypt/--no-encrypt",
    default=None,
    help="Encrypt a new directory. S3 is always encrypted.  [default: if the cluster has a recovery key]",
)
@click.option(
    "--with-versions/--without-versions",
    default=True,
    help="Back up the older versions of versioned buckets.  [default: with]",
)
@_count_option("--keep", help="Keep the newest N backups. Backups that no --keep option keeps are deleted.")
@_count_option("--keep-daily", help="Keep the newest backup of each of N days.")
@_count_option("--keep-weekly", help="Keep the newest backup of each of N weeks.")
@_count_option("--keep-monthly", help="Keep the newest backup of each of N months.")
@click.option(
    "--force-prune",
    is_flag=True,
    help="With --keep: delete old backups even if the new one has lost most files or is incomplete.",
)
@click.option("--prune-only", is_flag=True, help="With --keep: make no backup, and only delete old ones.")
@click.option("--verify", is_flag=True, help="First verify the checksums of all data already in TARGET.")
@click.option("--allow-losses", is_flag=True, help="Go on even if TARGET is a bucket of this cluster.")
@takeover_options
@client_command
def backup(
    session: Session, /, target: Target, encrypt: bool | None, keep: int | None, keep_daily: int | None,
    keep_weekly: int | None, keep_monthly: int | None, force_prune: bool, prune_only: bool, verify: bool,
    take_over: bool, yes: bool, with_versions: bool, allow_losses: bool,
) -> int:  # fmt: skip
    """Back up every file of a running cluster.

    TARGET is a directory or s3://BUCKET/PREFIX. For S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and
    AWS_ENDPOINT_URL, and first create the recovery key with `dws backup-key`. To let the cluster make a
    backup every day, use `dws backup-schedule`.

    The backup includes buckets, access keys (with encrypted secrets), domains and the audit log. It has
    each file's Object Lock, and all older versions that S3 clients can list, but no other history. An
    encrypted backup also has the cluster's key file. A directory stays as its first backup was.

    Backups are incremental: content that TARGET already has is not downloaded again. `dws restore` restores
    files with their modification times and content types. An interrupted backup does not affect earlier
    backups; run the same command again to resume it.

    An unencrypted directory is closed to other users. Versions that cannot be read are named and left out,
    with exit code 5.

    If a deployed site lacks files, or if --keep is given and the new backup lacks more than half of the files
    of the last good backup, no old backup is deleted and the exit code is 5.

    If another cluster or a clone made the newest backup, or this cluster was rolled back, no backup is made
    or deleted, and the exit code is 5. --take-over, which needs the admin role, ends that.

    The result is recorded for `dws status`, unless your key has only the read or write role.
    """
    counts = keep or 0, keep_daily or 0, keep_weekly or 0, keep_monthly or 0
    retention = Retention(*counts) if any(counts) else None
    if (force_prune or prune_only) and retention is None:
        raise click.UsageError(f"{'--force-prune' if force_prune else '--prune-only'} requires --keep")
    if prune_only and verify:
        raise click.UsageError("--prune-only cannot be combined with --verify")
    if encrypt is False and is_encrypted(target):
        raise click.UsageError(
            f"{target} takes only encrypted backups; use --no-encrypt with a new directory"
        )
    if encrypt or is_encrypted(target):
        session.refuse_tunnel(
            "an encrypted backup needs the cluster's backup key (`dws backup-schedule run` and a backup to an"
            " unencrypted directory work from here)"
        )
    command = f"dws backup {shlex.quote(_shown(target))}"
    with session.client() as client, ExitStack() as stack:
        if encrypt is None:
            encrypt = is_new_directory(target) and _can_encrypt(session, client)
        if isinstance(target, S3Location):
            _check_new_endpoint(session, client, target)
        open_target = partial(open_writer, target, partial(_write_key, session, client), encrypt=encrypt)
        if retention and prune_only:
            archive = stack.enter_context(open_target(only_prunes=True))
            offer_takeover(client, standing_of(client, archive), take_over=take_over, yes=yes)
            deleted = _prune(client, archive, retention, command, force=force_prune)
            session.print_result({"deleted": deleted}, f"deleted {output.counted(deleted, 'older backup')}")
            return exits.OK
        started_at = time.time()
        try:
            archive = stack.enter_context(open_target())
            if isinstance(target, S3Location) and archive.is_stored_in(client):
                text = f"{target} is in this cluster, and would be lost with it"
                hazard = Hazard(ErrorReason.LOSS, text, remedy="use another store", option=ALLOW_LOSSES)
                if not (allow_losses or has_backups_nearby(target)):  # A running job must not start to fail.
                    raise Unsafe([hazard])
            offer_takeover(client, standing_of(client, archive), take_over=take_over, yes=yes)
            with ProgressBar("backup") as bar:
                result = back_up(
                    client, archive, bar, keep=retention, force_prune=force_prune, verify=verify,
                    command=command, with_versions=with_versions,
                )  # fmt: skip
        except (DwsError, OSError) as error:
            # A backup that is already running records its own result.
            if not isinstance(error, BackupRunning | Unreachable):
                _record(client, target, started_at, exits.line_of(error))
            raise
        _record(client, target, started_at, result)
        _report(session, archive, result)
        if not is_encrypted(target):
            _note_access_keys(session, client)
    if force_prune and result.loss:
        output.warn(result.loss)
    elif retention and result.loss and not result.is_prune_refused:
        output.warn(f"{result.loss}; old backups are kept until you run once with --force-prune")
    return exits.CONFLICT if result.problems else exits.OK


def _check_new_endpoint(session: Session, client: Client, target: S3Location) -> None:
    """Refuse plain HTTP, unless a job already backs up to this store and so must not start to fail."""
    check_libraries()
    try:
        check_endpoint(session, S3Access.from_environment())
    except ConfigError as error:
        # Asking the store takes a request, so the cluster is asked first. Only an admin's runs are recorded.
        may_have_run = (session.key and session.key.role != ADMIN) or any(client.stat([MANUAL_RESULTS_PAGE]))
        if error.reason != ErrorReason.SECRET or not (may_have_run and has_backups_nearby(target)):
            raise


def _prune(client: Client, archive: BackupWriter, keep: Retention, command: str, *, force: bool) -> int:
    """Delete old backups. Only `force` deletes those from before a recent takeover, as a full store needs."""
    standing = standing_of(client, archive)
    standing.check(command)
    sparing = keep if force else standing.sparing(keep, time.time())
    if sparing.kept(archive.backups(), archive.time_of) != keep.kept(archive.backups(), archive.time_of):
        output.warn("the backups from before the recent takeover stay; add --force-prune to delete them")
    return prune(archive, sparing, force=force)


def _shown(target: Target) -> str:
    return str(target.absolute() if isinstance(target, Path) else target)


def _record(client: Client, target: Target, started_at: float, outcome: BackupResult | str) -> None:
    """Store the outcome in the cluster, if that is possible. The backup does not depend on it."""
    try:
        record_run(client, _shown(target), started_at, outcome, is_scheduled=False)
    except DwsError as error:
        # A read key is normal, and cron would mail a warning about it every night.
        if not isinstance(error, NotAllowed):
            output.warn(f"the result was not recorded, so `dws status` does not show this backup: {error}")


def _can_encrypt(session: Session, client: Client) -> bool:
    """Return True if the cluster has a recovery key that this run can use, and say what follows from that.

    A job that writes to a new directory every night must not lose its backup to a key that it cannot use.
    """
    if client.stat([BACKUP_KEY_PAGE]) == [None]:
        return False
    try:
        session.refuse_tunnel("a login cannot read the cluster's backup key")
        check_libraries()
        key = _write_key(session, client)
    except (ConfigError, NotAllowed) as error:
        output.warn(f"the backup is not encrypted and has no key file; with --encrypt, {error}")
        return False
    output.say(f"encrypting the backups for recovery key {key.id}, which a restore needs")
    return True


def _note_access_keys(session: Session, client: Client) -> None:
    try:
        keys = client.internal.config().keys.values()
    except DwsError as error:  # the backup itself is complete
        return output.warn(f"could not check whether a recovery needs new access keys: {error}")
    if any(not key.revoked_at for key in keys):
        # Cron would mail a line on stderr every night.
        (output.say if session.json else output.data)(
            "a recovery from this unencrypted backup needs new access keys; for an encrypted one, run"
            " `dws backup-key` once, and back up to a new directory on one of the hosts"
        )


def _write_key(session: Session, client: Client) -> "WriteKey":
    from dws.backup.key_record import load_write_key  # plain backups work without its libraries

    return load_write_key(client, _cluster_keys(session), session.key.server if session.key else b"")


def _report(session: Session, archive: BackupWriter, result: BackupResult) -> None:
    name, end, incomplete = result.name, result.end, result.incomplete
    if session.json:
        unreadable = archive.unreadable(name) if end.unreadable else ()
        output.emit_json(
            {
                "backup": name, "pages": end.pages, "bytes": end.bytes, "one_moment": end.one_moment,
                "new_bytes": archive.new_bytes, "damaged": len(archive.damaged), "deleted": result.deleted,
                "incomplete_sites": [f"{each.site}/" for each in incomplete],
                "prune_refused": result.is_prune_refused, "problems": result.problems, **history_json(end),
                "unreadable": [{"name": it.name, "version": it.version} for it in unreadable],
            }
        )  # fmt: skip
    else:
        new = output.bytes_text(archive.new_bytes)
        output.data(
            f"backup {name}: {output.pages_text(end.pages)}, {output.bytes_text(end.bytes)}, {new} new"
        )
        if result.deleted:
            output.data(f"deleted {output.counted(result.deleted, 'older backup')}")
        output.data(history_text(end))
    for problem in (*result.problems, *bucket_warnings(result.bucket, has_pruned=bool(result.deleted))):
        output.warn(output.printable(problem))


def history_json(end: BackupFooter) -> dict[str, int | None]:
    """Return the JSON fields that say how much of the cluster's history a backup has."""
    return {
        "history": end.history, "locked_versions": end.locked_versions, "locked_bytes": end.locked_bytes,
        "omitted_versions": end.omitted_versions, "omitted_bytes": end.omitted_bytes,
    }  # fmt: skip


def history_text(end: BackupFooter) -> str:
    """Return a sentence that says how much of the cluster's history a backup has."""
    text = "the backup does not include history"
    if end.history:
        older = output.counted(end.locked_versions, "older S3 version")
        text = f"the backup includes {older} ({output.bytes_text(end.locked_bytes)}), but no other history"
    elif end.locked_versions:
        locked = output.counted(end.locked_versions, "locked older version")
        text += f", except for {locked} ({output.bytes_text(end.locked_bytes)})"
    if end.omitted_versions is None:
        return text
    if not end.omitted_versions:
        return f"{text}; there was no version to leave out"
    omitted = output.counted(end.omitted_versions, "older version")
    return f"{text}; it leaves out {omitted} ({output.bytes_text(end.omitted_bytes or 0)})"


def offer_takeover(client: Client, standing: Standing, *, take_over: bool, yes: bool) -> None:
    """Take a target over if that is needed and wanted. Exit if the user declines.

    A cluster that was restored from the newest backup needs no flag, because that is how a recovery ends.
    """
    is_restored = standing.verdict is Verdict.RESTORED
    if not (standing.newest and standing.cause and (take_over or is_restored)):
        return
    output.warn(
        output.printable(
            f"{standing.cause}. After a takeover, a recovery gets only this cluster's files, and the other"
            " cluster's backups fail, so this must not be a rehearsal or a clone. The existing backups"
            f" stay for at least {SPARED_DAYS} days"
        )
    )
    if not (yes or is_restored):
        prompts.require_terminal("a takeover")
    if not yes and prompts.has_terminal():
        prompts.confirm_or_exit(f"take over {standing.target}?")
    try:
        ancestry.take_over(client, standing.target, standing.newest)
    except NotAllowed:
        # A restored cluster may write in any case, so that a cron job with a read key survives a recovery.
        if not is_restored:
            raise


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
    keys = _cluster_keys(session)
    if session.key and keys is None:
        raise NotAllowed(
            "this command needs the cluster's key file, not only a client key; run it on a host of the"
            " cluster, or pass --keys FILE"
        )
    return keys


def _cluster_keys(session: Session) -> ClusterKeys | None:
    """Return the key file, if this run can read it and it belongs to the cluster of the client's key."""
    if session.keys is None or session.key is None or not os.access(session.keys, os.R_OK):
        return None
    keys = ClusterKeys.load(session.keys)
    return keys if keys.identity.public == session.key.server else None
