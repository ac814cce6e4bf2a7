"""The `dws backup` command, which copies every page of a running cluster into a directory."""

from pathlib import Path

import click

from dws.backup.archive import BackupFooter, writable
from dws.backup.create import back_up
from dws.cli import exits, output
from dws.cli.local_path import LocalPath
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command


@click.command(
    epilog="""\b
Examples:
  dws backup /srv/backup               back up all pages, downloading only new content
  dws backup /srv/backup --keep 30     also delete all but the newest 30 backups
  dws backup /srv/backup --verify      check the existing data first, and replace damaged files
"""
)
@click.argument("directory", metavar="DIR", type=LocalPath(path_type=Path, file_okay=False))
@click.option("--keep", metavar="N", type=click.IntRange(min=1), help="Delete all but the newest N backups.")
@click.option(
    "--force-prune",
    is_flag=True,
    help="With --keep: delete old backups even if the new one has lost most pages or has an incomplete site.",
)
@click.option("--verify", is_flag=True, help="First verify the checksums of all data already in DIR.")
@client_command
def backup(session: Session, /, directory: Path, keep: int | None, force_prune: bool, verify: bool) -> int:
    """Back up every page of a running cluster.

    The backup includes buckets, access keys (with encrypted secrets), domains and the audit log. It has
    each page's Object Lock, and the older versions that are still locked. It does not include the rest of the
    buckets' history, and says how many versions it leaves out.

    Backups are incremental: content that DIR already has is not downloaded again. `dws restore` restores
    pages with their modification times and content types. An interrupted backup does not affect earlier
    backups; run the same command again to resume it.

    DIR is closed to other users. Versions that cannot be read are named and left out, with exit code 5.

    If a deployed site lacks files, or if --keep is given and the new backup lacks more than half of the pages
    of the last good backup, no old backup is deleted and the exit code is 5.
    """
    if force_prune and not keep:
        raise click.UsageError("--force-prune requires --keep")
    with writable(directory) as archive, session.client() as client, ProgressBar("backup") as bar:
        result = back_up(client, archive, bar, keep=keep, force_prune=force_prune, verify=verify)
        lost = [digest for digest in result.damaged if not archive.has(digest)]
        is_prune_refused = keep is not None and not result.is_accepted and len(archive.backups()) > keep
    name, end, incomplete = result.name, result.end, result.incomplete
    if session.json:
        output.emit_json(
            {
                "backup": name, "pages": end.pages, "bytes": end.bytes, "one_moment": end.one_moment,
                "new_bytes": archive.new_bytes, "damaged": len(result.damaged), "deleted": result.deleted,
                "incomplete_sites": [f"{each.site}/" for each in incomplete],
                "prune_refused": is_prune_refused, **history_json(end),
                "unreadable": [{"name": it.name, "version": it.version} for it in archive.unreadable(name)],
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
    if not end.one_moment:
        output.warn("pages kept changing during the backup, so it may contain only part of a multi-page put")
    if end.unreadable:
        output.warn(
            f"the backup lacks {output.counted(end.unreadable, 'unreadable version')}; `dws doctor` shows the"
            " cause. --keep spares the last backup that has each such page"
        )
    if lost:
        output.warn(f"{len(lost):,} damaged backup files are not in the cluster, so older backups lack them")
    for site in incomplete:
        output.warn(output.printable(site.text(f"backup {name}")))
    if keep and result.loss:
        output.warn(result.loss)
    if is_prune_refused:
        output.say("dws: error: no old backup was deleted; run once with --force-prune to delete them")
    return exits.CONFLICT if lost or end.unreadable or incomplete or is_prune_refused else exits.OK


def history_json(end: BackupFooter) -> dict[str, int | None]:
    """Return the JSON fields that say how much of the cluster's history a backup has."""
    return {
        "history": end.history, "locked_versions": end.locked_versions, "locked_bytes": end.locked_bytes,
        "omitted_versions": end.omitted_versions, "omitted_bytes": end.omitted_bytes,
    }  # fmt: skip


def history_text(end: BackupFooter) -> str:
    """Return a sentence that says how much of the cluster's history a backup has."""
    text = "the backup does not include history"
    if end.locked_versions:
        locked = output.counted(end.locked_versions, "locked older version")
        text += f", except for {locked} ({output.bytes_text(end.locked_bytes)})"
    if end.omitted_versions is None:
        return text
    if not end.omitted_versions:
        return f"{text}; there was no version to leave out"
    omitted = output.counted(end.omitted_versions, "older version")
    return f"{text}; it leaves out {omitted} ({output.bytes_text(end.omitted_bytes or 0)})"
