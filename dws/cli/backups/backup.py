"""The `dws backup` command, which copies every page of a running cluster into a directory.

The command lists the pages, and then saves each one whole, in the version that it has when it is downloaded.
The backup is a point-in-time snapshot only if no page changed during the listing. To get such a snapshot,
the listing is tried up to `_ROUNDS_MAX` times, unless the cluster is so large that this takes too long.

A site published with `dws deploy` does not need a snapshot: the page that lists its releases ("state") is
saved with all files and file lists ("blobs") of those releases, even those that the listing missed.

In a bucket with Object Lock, the command lists versions instead of pages, and saves the listed versions.
"""

import time
from collections.abc import Generator, Iterable, Iterator
from itertools import chain
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING

import click
from msgspec import structs

from dws.backup.archive import BackupEntry, BackupFooter, BackupLock, WritableArchive, writable
from dws.backup.baseline import baseline_for, describe_loss
from dws.backup.locked_versions import history_json, history_text, locked_buckets, versions_to_save
from dws.backup.missing_blobs import SiteBlobs, check_backup
from dws.cli import exits, output, released
from dws.cli.local_path import LocalPath
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_options, json_option, pass_session
from dws.errors import DwsError, IntegrityError, NotFound, Refused
from dws.protocol.limits import BATCH_MAX_PAGES
from dws.protocol.messages import ObjectLock, Record
from dws.protocol.names import CONFIG_PREFIX, TENANCY_PREFIXES, format_version, parse_version
from dws.protocol.releases import LOCKS, blob_name, read_state
from dws.sdk.batching import get_batch, grouped_by_size
from dws.tenancy.history import folder_of

if TYPE_CHECKING:
    from dws.sdk.client import Client

_ROUNDS_MAX = 5
#: No further round starts once the rounds after the first have taken this long.
_REPEATS_MAX_S = 60.0
#: How often a site's state is read again because a deploy removed blobs that the previous state needs.
_STATE_RETRIES_MAX = 10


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
@json_option
@client_options
@pass_session
def backup(session: Session, /, directory: Path, keep: int | None, force_prune: bool, verify: bool) -> int:
    """Back up every page of a running cluster.

    The backup includes buckets, access keys (with encrypted secrets), domains and the audit log. It has
    each page's Object Lock, and the older versions that are still locked. It does not include the rest of the
    buckets' history, and says how many versions it leaves out.

    Backups are incremental: content that DIR already has is not downloaded again. `dws restore` restores
    pages with their modification times and content types. An interrupted backup does not affect earlier
    backups; run the same command again to resume it.

    If a deployed site lacks files, or if --keep is given and the new backup lacks more than half of the pages
    of the last good backup, no old backup is deleted and the exit code is 5.
    """
    if force_prune and not keep:
        raise click.UsageError("--force-prune requires --keep")
    with writable(directory) as archive, session.client() as client:
        damaged = _quarantine_damaged(archive) if verify else []
        name, end = _create_backup(client, archive)
        lost = [digest for digest in damaged if not archive.has(digest)]
        with ProgressBar("check the backup", unit="line") as bar:
            archive.on_read = bar.advance
            incomplete = list(check_backup(archive, name, lambda state: True))
            loss = _loss_since_baseline(archive, name)
            is_accepted = force_prune or not (incomplete or loss)
            if is_accepted:
                archive.set_baseline(name)
            bar.begin("delete old backups", unit="line")
            deleted = archive.keep(keep) if keep and is_accepted else 0
        is_prune_refused = keep is not None and len(archive.backups()) > keep
    if session.json:
        output.emit_json(
            {
                "backup": name, "pages": end.pages, "bytes": end.bytes, "one_moment": end.one_moment,
                "new_bytes": archive.new_bytes, "damaged": len(damaged), "deleted": deleted,
                "incomplete_sites": [f"{each.site}/" for each in incomplete],
                "prune_refused": is_prune_refused, **history_json(end),
            }
        )  # fmt: skip
    else:
        new = output.bytes_text(archive.new_bytes)
        output.data(
            f"backup {name}: {output.pages_text(end.pages)}, {output.bytes_text(end.bytes)}, {new} new"
        )
        if deleted:
            output.data(f"deleted {output.counted(deleted, 'older backup')}")
        output.data(history_text(end))
    if not end.one_moment:
        output.warn("pages kept changing during the backup, so it may contain only part of a multi-page put")
    if lost:
        output.warn(f"{len(lost):,} damaged backup files are not in the cluster, so older backups lack them")
    for site, reason in incomplete:
        output.warn(f"site {released.site_text(site)} is incomplete in backup {name}: {reason}")
    if keep and loss:
        output.warn(loss)
    if is_prune_refused:
        output.say("dws: error: no old backup was deleted; run once with --force-prune to delete them")
    return exits.CONFLICT if lost or incomplete or is_prune_refused else exits.OK


def _loss_since_baseline(archive: WritableArchive, name: str) -> str:
    """Compare the new backup `name` with the last good one. Return a warning if over half of that backup's
    pages are gone or the comparison fails, and "" otherwise."""
    try:
        baseline = baseline_for(archive, name)
        if baseline is None:
            return ""
        archive.set_baseline(baseline)  # or the next run might choose the new backup
        return describe_loss(archive, baseline, name)
    except DwsError as error:
        return f"backup {name} cannot be compared with the earlier backups: {error}"


def _quarantine_damaged(archive: WritableArchive) -> list[str]:
    """Verify every file in the archive, quarantine the damaged ones, and return their digests."""
    damaged = []
    with ProgressBar("count the files", unit="file") as bar:
        bar.begin("verify", sum(1 for _ in bar.counting(archive.digests())), unit="file")
        for digest in bar.counting(archive.digests()):
            try:
                bar.advance(0, archive.check(digest).stat().st_size)
            except IntegrityError as error:
                damaged.append(digest)
                output.warn(f"{error}; moved to {archive.set_aside(digest)}")
    return damaged


def _create_backup(client: "Client", archive: WritableArchive) -> tuple[str, BackupFooter]:
    rounds, repeat_until = 0, inf
    while True:
        rounds += 1
        before, label = client.status(), "backup" if rounds == 1 else f"backup, round {rounds}"
        with ProgressBar(label, before.pages, before.bytes_visible) as bar:
            entries = _entries(client, archive, locked_buckets(client) if before.dws_version else set(), bar)
            manifest, end = archive.write_manifest(before.cluster.hex(), entries)
        after = client.status()
        end.omitted_versions = max(0, after.kept_versions - end.locked_versions)
        end.omitted_bytes = max(0, after.kept_bytes - end.locked_bytes)
        end.one_moment = (before.epoch, before.decision) == (after.epoch, after.decision)
        if end.one_moment or rounds == _ROUNDS_MAX or time.monotonic() > repeat_until:
            return archive.finish(manifest, end), end
        manifest.unlink()
        repeat_until = min(repeat_until, time.monotonic() + _REPEATS_MAX_S)


def _entries(
    client: "Client", archive: WritableArchive, locked: set[str], bar: ProgressBar
) -> Iterator[BackupEntry]:
    """Save every page's content to the backup directory, and yield the page's index entry.

    `locked` has the names of the buckets with Object Lock.
    """
    records = (
        it for it in client.list("/") if not (it.name.endswith(LOCKS) or it.name.startswith(CONFIG_PREFIX))
    )
    if locked:
        records = (it for it in records if folder_of(it.name) not in locked)
    versions = chain.from_iterable(_save_locked_bucket(client, archive, it, bar) for it in sorted(locked))
    blobs = SiteBlobs()
    for entry in chain(_save_pages(client, archive, records, bar), versions):
        if entry.is_current and blobs.add(entry):
            for each in _rest_of_site(client, archive, blobs, entry, bar):
                yield _with_lock(client, each) if folder_of(each.name) in locked else each
        else:
            yield entry
    # The configuration comes last, so that a bucket that is created meanwhile has its settings in the backup.
    for prefix in TENANCY_PREFIXES:
        yield from _save_pages(client, archive, client.list(prefix), bar)


def _rest_of_site(
    client: "Client", archive: WritableArchive, blobs: SiteBlobs, state: BackupEntry, bar: ProgressBar
) -> Iterator[BackupEntry]:
    """Complete the backup of a deployed site: save the files of its releases that are not saved yet.

    Yield their backup index entries, and finally `state`, the entry of the page that lists the releases.
    """
    for _ in range(_STATE_RETRIES_MAX):
        if (yield from _missed_blobs(client, archive, blobs, state, bar)):
            break
        # Files are missing from the cluster. A deploy may have removed them, so try the current release list.
        [page] = client.stat([state.name])
        record = _download(client, archive, page.record, bar) if page else None
        if record is None:
            return  # the site was removed
        if record.digest.hex() == state.digest:
            break
        state = _entry(record)
    yield state


def _missed_blobs(
    client: "Client", archive: WritableArchive, blobs: SiteBlobs, state: BackupEntry, bar: ProgressBar
) -> Generator[BackupEntry, None, bool]:
    """Download the files that a site's releases need and the backup still lacks, and yield their index
    entries. Return True if the backup then has every file of those releases."""
    # Each pass goes one level down: manifests, their parts, the files.
    while True:
        try:
            missing = set().union(*blobs.missing(archive, read_state(archive.read(state.digest))).values())
        except (IntegrityError, Refused):
            return False  # check_backup reports the error
        if not missing:
            return True
        needed, count = sorted(missing), len(blobs.digests)
        pages = zip(needed, client.stat(blob_name(blobs.site, digest) for digest in needed), strict=True)
        records = (page.record for digest, page in pages if page and page.record.digest == digest)
        for entry in _save_pages(client, archive, records, bar):
            blobs.add(entry)
            yield entry
        if len(blobs.digests) == count:
            return False


def _save_pages(
    client: "Client", archive: WritableArchive, listed: Iterable[Record], bar: ProgressBar
) -> Iterator[BackupEntry]:
    """Save these pages to the backup directory, and yield an index entry for each page that still exists."""
    for batch in output.grouped(listed, BATCH_MAX_PAGES):
        lacking = _download_small(client, archive, batch)
        for record in batch:
            # Content that is still missing belongs to a large page, or to one changed since the listing.
            is_saved = record.digest not in lacking or archive.has(record.digest.hex())
            now = record if is_saved else _download(client, archive, record, bar)
            bar.advance(1, now.size if now else 0)
            if now is not None:
                yield _entry(now)


def _save_locked_bucket(
    client: "Client", archive: WritableArchive, bucket: str, bar: ProgressBar
) -> Iterator[BackupEntry]:
    """Save the current and the locked versions of a bucket with Object Lock, and yield their entries."""
    versions = (
        (page.record, page.revision.lock, is_current)
        for page, is_current in versions_to_save(client, bucket)
        if page.record and not page.name.endswith(LOCKS)
    )
    for batch in output.grouped(versions, BATCH_MAX_PAGES):
        _download_small(client, archive, (record for record, _, is_current in batch if is_current))
        for record, lock, is_current in batch:
            if archive.has(record.digest.hex()) or _download_version(client, archive, record, bar):
                bar.advance(is_current, record.size * is_current)
                yield structs.replace(_entry(record), lock=_backup_lock(lock), is_current=is_current)
            elif is_current:
                yield from (_with_lock(client, it) for it in _save_pages(client, archive, [record], bar))


def _with_lock(client: "Client", entry: BackupEntry) -> BackupEntry:
    """Return the entry with the lock that its version has now."""
    page = client.find_version(entry.name, parse_version(entry.version))
    return structs.replace(entry, lock=_backup_lock(page.revision.lock)) if page else entry


def _backup_lock(lock: ObjectLock | None) -> BackupLock | None:
    if lock is None or not (lock.mode or lock.legal_hold):
        return None
    return BackupLock(lock.mode, lock.retain_until, lock.legal_hold)


def _download_small(client: "Client", archive: WritableArchive, records: Iterable[Record]) -> set[bytes]:
    """Download, in groups, the small ones among these current pages whose content the archive lacks.

    Return the digests that the archive still lacks.
    """
    lacking = {record.digest: record for record in records if not archive.has(record.digest.hex())}
    added: set[bytes] = set()
    for group in grouped_by_size(lacking.values()):
        if len(group) > 1:
            added.update(bytes.fromhex(archive.add(data)) for data in get_batch(client, group).values())
    return lacking.keys() - added


def _download_version(client: "Client", archive: WritableArchive, record: Record, bar: ProgressBar) -> bool:
    """Download exactly this version into the archive. Return False if it has been purged."""
    path = archive.new_path()
    try:
        page = client.download(record.name, path, on_progress=bar, version=record.version)
    except NotFound:
        return False
    archive.take(path, page.digest.hex(), page.size)
    return True


def _download(client: "Client", archive: WritableArchive, listed: Record, bar: ProgressBar) -> Record | None:
    """Download a page's current version into the archive. Return its record, or None if it was removed."""
    path = archive.new_path()
    try:
        page = client.download(listed.name, path, on_progress=bar)
    except NotFound:
        return None
    archive.take(path, page.digest.hex(), page.size)
    if page.version == listed.version:
        return listed
    [found] = client.stat([listed.name])
    described = found.record if found is not None else listed
    return structs.replace(described, version=page.version, size=page.size, digest=page.digest)


def _entry(record: Record) -> BackupEntry:
    return BackupEntry(
        record.name, format_version(record.version), record.size, record.digest.hex(),
        record.content_type, record.modified, record.copies, record.expires, record.extra,
    )  # fmt: skip
