"""The `dws restore` command, which copies pages from a backup into a cluster."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import chain, islice
from pathlib import Path
from typing import Final

import click
import msgspec

from dws.backup.ancestry import note_restore
from dws.backup.base.interface import BackupReader
from dws.backup.base.manifest import BackupFooter
from dws.backup.baseline import backup_to_restore
from dws.backup.restore import Restore
from dws.backup.restore_plan import LEFT_OUT, Outcome, PlannedRestore, RestoreJob
from dws.backup.targets import Target, is_encrypted, open_reader
from dws.backup.verify import find_damage
from dws.cli import exits, output, prompts, times, trees
from dws.cli.backups.backup import history_json, history_text
from dws.cli.backups.options import TARGET, reading_options, recovery_key
from dws.cli.help_layout import examples
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.errors import IntegrityError
from dws.tenancy.validation import checked_bucket

#: The key under which the older versions that were stored are counted.
_OLDER: Final = "stored_versions"

_SHOWN_MAX: Final = 1000


def verify_backups(session: Session, archive: BackupReader, at: str | None) -> int:
    """Verify the backup that `at` selects, or all backups. Return the exit code."""
    newest = archive.chosen(at or "")
    backups = [newest] if at else archive.backups()
    with ProgressBar("verify") as bar:
        found = find_damage(archive, reversed(backups), bar)
        shown = list(islice(found, _SHOWN_MAX))
        counts = Counter(each.backup for each in chain(shown, found))
    if session.json:
        output.emit_json({"backups": backups, "damaged": counts, "problems": msgspec.to_builtins(shown)})
    else:
        for each in shown:
            output.warn(output.printable(": ".join(filter(None, (each.backup, each.name, each.text)))))
        for name in sorted({*backups, *filter(None, counts)}):
            output.data(
                f"backup {name}: {output.counted(counts[name], 'problem') if counts[name] else 'intact'}"
            )
    return exits.CONFLICT if counts else exits.OK


def list_backups(session: Session, archive: BackupReader) -> int:
    """Print the backups in a target, for `dws restore --list`."""
    names, backups = archive.backups(), {}
    for name in names:
        try:
            backups[name] = archive.end(name)
        except IntegrityError as error:
            output.warn(str(error))
    if session.json:
        output.emit_json_list(
            {"backup": name, "pages": end.pages, "bytes": end.bytes, "one_moment": end.one_moment}
            | history_json(end)
            | {"unreadable_versions": end.unreadable}
            for name, end in backups.items()
        )
    elif backups:
        rows = [
            (
                name, f"{end.pages:,}", output.bytes_text(end.bytes),
                _versions_text(end.locked_versions, end.locked_bytes),
                _versions_text(end.omitted_versions, end.omitted_bytes),
            )
            for name, end in backups.items()
        ]  # fmt: skip
        output.data(output.table(["backup", ">files", ">bytes", ">older versions", ">left out"], rows))
        for name, end in backups.items():
            if not end.one_moment:
                output.say(f"backup {name} is not a snapshot of one moment")
            if end.made_at:
                made_at = output.time_text(end.made_at)
                output.say(f"backup {name} was made when the clock showed {made_at}, despite its name")
            if end.unreadable:
                output.warn(f"backup {name} lacks {output.counted(end.unreadable, 'unreadable version')}")
    return exits.OK if len(backups) == len(names) else exits.CONFLICT


def _versions_text(count: int | None, size_bytes: int | None) -> str:
    if count is None:
        return "unknown"
    return f"{count:,} ({output.bytes_text(size_bytes or 0)})" if count else "0"


@examples("""
  dws restore /srv/backup --list             list the backups
  dws restore /srv/backup                    restore missing files from the newest backup
  dws restore /srv/backup /docs --overwrite  revert /docs and the files under /docs/
  dws restore /srv/backup --at 2026-12-18 --dry-run
  dws restore s3://backups/dws /shop/images  restore one folder, with the key in DWS_BACKUP_KEY
  dws restore s3://backups/dws --verify      read and check all backups
""")
@click.command()
@click.argument("target", type=TARGET)
@click.argument("prefixes", metavar="[PREFIX...]", nargs=-1)
@click.option(
    "--at", metavar="TIME", type=times.backup_time,
    help="Use the newest backup made at or before this time (UTC), such as 2d or 2026-12-18.",
)  # fmt: skip
@click.option("--overwrite", is_flag=True, help="Replace files that differ, and set missing locks.")
@click.option("--permanent", is_flag=True, help="Restore files without an expiry, including expired files.")
@prompts.allow_public_option
@click.option(
    "--merge-bucket", "merged", metavar="NAME", multiple=True,
    help="Restore into the bucket NAME even if it only shares its name with the backup's.",
)  # fmt: skip
@click.option("--dry-run", is_flag=True, help="Show what would be done, without changing anything.")
@click.option("--list", "lists", is_flag=True, help="List the backups.")
@click.option("--verify", is_flag=True, help="Read and check all backups, or the one that --at selects.")
@reading_options
@client_command
def restore(
    session: Session, /, target: Target, prefixes: tuple[str, ...], at: str | None, overwrite: bool,
    permanent: bool, allow_public: bool, merged: tuple[str, ...], dry_run: bool, lists: bool, verify: bool,
    backup_key: Path | None, as_of: float | None,
) -> int:  # fmt: skip
    """Restore files from a backup.

    TARGET is a directory or s3://BUCKET/PREFIX. Encrypted backups need the recovery key. --list and --verify
    need no cluster. To recover a whole cluster on an empty host, use `dws setup --from-backup`.

    Missing files are restored with their content type, modification time and number of copies. Files that
    have changed since the backup are left alone and cause exit code 5, unless --overwrite replaces them.
    Files that are not in the backup are never removed.

    Files that were put with --keep get their original expiry. Files that have already expired are skipped.

    With --overwrite, each site returns to the release that was active in the backup, and keeps its later
    releases. Files with unchanged content also get back their expiry, number of copies, content type and
    tags, which can be lost when the balancer is started with --rebuild.

    The older versions in a backup are restored only into a bucket with S3 versioning, and locked versions
    only into a bucket with Object Lock. With --overwrite, versions that the cluster already has get their
    locks back too. No lock is weakened.

    Missing buckets, access keys, domains and audit entries are restored too, which requires the admin key.
    Existing ones are never replaced, even with --overwrite. A PREFIX restores only its bucket's settings with
    its files. Files are skipped if they would lose their privacy or their password, or if the name of their
    bucket now belongs to another bucket.

    The exit code is also 5 if such files, locks or records are left out, or if a deployed site lacks files,
    in the backup or after the restore.
    """
    if verify and (lists or prefixes or overwrite or permanent or allow_public or merged or dry_run):
        raise click.UsageError("--verify checks whole backups and restores nothing; it can only take --at")
    if backup_key and not is_encrypted(target):
        raise click.UsageError(f"{target} has no encrypted backups, so --backup-key does not apply")
    for prefix in () if lists else prefixes:
        trees.check_name_or_prefix(prefix, True)
    key = recovery_key(backup_key) if is_encrypted(target) else None
    with open_reader(target, key, as_of=as_of, prefixes=prefixes) as archive, ExitStack() as stack:
        if lists:
            return list_backups(session, archive)
        if verify:
            return verify_backups(session, archive, at)
        client = stack.enter_context(session.client())
        bar = stack.enter_context(ProgressBar("check the backup", unit="line", prints_data=dry_run))
        archive.on_read = bar.advance
        backup = backup_to_restore(archive, at or "")
        end = archive.end(backup)
        flags = {"--overwrite": overwrite, "--permanent": permanent, "--allow-public": allow_public}
        arguments = (
            str(target.absolute() if isinstance(target, Path) else target), *prefixes, "--at", backup,
            *filter(flags.get, flags), *(f"--merge-bucket={it}" for it in merged),
            *([f"--as-of=@{as_of}"] if as_of else []),
            *([f"--backup-key={backup_key.absolute()}"] if backup_key and backup_key.is_file() else []),
        )  # fmt: skip
        job = RestoreJob(
            client, archive, backup, bar, prefixes, overwrite=overwrite, permanent=permanent,
            allow_public=allow_public, dry_run=dry_run, key=session.key, timeout_s=session.timeout_s,
            merged_buckets=tuple(map(checked_bucket, merged)),
            arguments=arguments if "".join(arguments).isprintable() else (),
        )  # fmt: skip
        restorer = Restore(job)
        prompts.require_consent(restorer.config.hazards(), may_ask=not dry_run, allow_public=allow_public)
        outcomes = stack.enter_context(closing(restorer.run()))
        try:
            counts = _show(session, outcomes) if dry_run else Counter(map(_counted_as, outcomes))
        except KeyboardInterrupt:
            if not dry_run:
                output.say("the restore is incomplete; to continue it, run the same command again")
            raise
        if not (dry_run or prefixes or restorer.incomplete or counts.keys() & LEFT_OUT):
            note_restore(client, archive, backup, bar)
    if not counts and prefixes:
        output.say(f"dws: error: backup {backup} has no files under {', '.join(prefixes)}")
        output.say("a deployed site is restored as a whole, so name the site instead of a folder in it")
        return exits.NOT_FOUND
    if not dry_run:
        _report(session, backup, end, counts, restorer)
    if not session.json:
        output.say(history_text(end))
    if restorer.fewer_copies:
        output.warn(
            f"too few web servers for the copies of {output.pages_text(restorer.fewer_copies)}, which get"
            f" {job.copies_max}; add servers, and then restore with --overwrite"
        )
    if restorer.other_settings:
        output.say(
            f"the expiry, number of copies, type or tags of {output.pages_text(restorer.other_settings)}"
            " differ from the backup; --overwrite restores them"
        )
    return exits.CONFLICT if restorer.incomplete or counts.keys() & LEFT_OUT else exits.OK


def _counted_as(page: PlannedRestore) -> str:
    return _OLDER if page.action == Outcome.STORE and not page.entry.is_current else page.action


def _show(session: Session, plan: Iterator[PlannedRestore]) -> Counter[str]:
    """Print the planned action for each page, and return the number of pages per action."""
    counts: Counter[str] = Counter()

    def counted() -> Iterator[PlannedRestore]:
        for page in plan:
            counts[_counted_as(page)] += 1
            yield page

    if session.json:
        output.emit_json_list(
            {"action": page.action, "name": page.entry.name, "size": page.entry.size}
            | ({} if page.entry.is_current else {"older_version": page.entry.version})
            for page in counted()
        )
    else:
        output.data_lines(map(_plan_line, counted()))
        output.say(f"would store {_stored_text(counts)}{_rest(counts)}")
    return counts


def _plan_line(page: PlannedRestore) -> str:
    older = "" if page.entry.is_current else f"  (older version {page.entry.version})"
    return f"{page.action:<8} {output.printable(page.entry.name)}{older}"


def _report(session: Session, backup: str, end: BackupFooter, counts: Counter[str], done: Restore) -> None:
    if session.json:
        totals = {"stored" if it == Outcome.STORE else it: counts[it] for it in (*Outcome, _OLDER)}
        totals |= {"fewer_copies": done.fewer_copies, "corrected_checksums": done.corrected}
        names = {"incomplete_sites": sorted(done.incomplete), "unusable_keys": done.config.unusable_keys}
        output.emit_json({"backup": backup, **totals, **names, **history_json(end)})
    else:
        output.data(f"restored {_stored_text(counts)} from {backup}{_rest(counts)}")
        if counts[Outcome.DIFFERS]:
            output.say("use --dry-run to list the files that differ, or --overwrite to replace them")


def _stored_text(counts: Counter[str]) -> str:
    older = f" and {output.counted(counts[_OLDER], 'older version')}" if counts[_OLDER] else ""
    return output.pages_text(counts[Outcome.STORE]) + older


def _rest(counts: Counter[str]) -> str:
    texts = {
        Outcome.SAME: "unchanged",
        Outcome.DIFFERS: "skipped because their content differs",
        Outcome.DAMAGED: "damaged in the backup",
        Outcome.EXPIRED: "expired (use --permanent to restore them)",
        Outcome.EXPIRE: "removed because they have expired (use --permanent to restore them)",
        Outcome.KEPT: "skipped because the cluster has its own configuration",
        Outcome.REFUSED: "of the configuration refused",
        Outcome.WITHHELD: "skipped because they would become public",
        Outcome.FOREIGN: "skipped because they belong to another bucket of the same name",
        Outcome.LOCK: "locked as in the backup",
        Outcome.WEAKER: "left with a weaker lock than in the backup",
        Outcome.UNLOCKABLE: "skipped because their bucket has no Object Lock or limits it",
        Outcome.UNVERSIONED: "skipped because their bucket cannot take older versions",
        Outcome.REMOVE: "removed again because a rebuild had brought them back",
    }
    return "".join(f"; {counts[action]:,} {text}" for action, text in texts.items() if counts[action])
