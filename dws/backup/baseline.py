"""Detect a backup that has lost most pages, so that it does not replace the good ones.

A new backup is compared with the baseline: the last backup that was accepted. A backup that has lost most
pages is not accepted, so later runs are still compared with the good backup, not with the emptied one.
"""

import time
from collections.abc import Iterable, Iterator
from itertools import islice

from dws.backup.ancestry import describe_dispute
from dws.backup.base.interface import BackupReader, Backups
from dws.backup.base.manifest import CONTENT_KINDS, BackupEntry
from dws.errors import DwsError, ErrorReason
from dws.hazards import Hazard, Unsafe
from dws.protocol.names import RELEASES_FOLDER, kind_of
from dws.protocol.releases import state_name
from dws.protocol.temporary_pages import is_temporary
from dws.runtime.spill import spilled_set


def baseline_for(archive: Backups, backup: str) -> str | None:
    """Return the name of the backup against which a new backup is checked for lost pages, or None.

    This is the last accepted backup. If that is unknown or was deleted, it is the one with the most pages.
    """
    backups = archive.backups()
    if (named := archive.baseline()) in backups:
        return None if named == backup else named
    others = [each for each in backups if each != backup]
    return max(others, key=lambda each: (archive.end(each).pages, each), default=None)


def describe_loss(archive: Backups, baseline: str, backup: str) -> str:
    """Return a message if `backup` lacks more than half of the pages of `baseline`, else an empty string."""
    now, enough = time.time(), 2 * archive.dropped_max(baseline, backup)
    if sum(1 for _ in islice(_compared(archive.entries(baseline), now), enough)) == enough:
        return ""  # at most half of the pages can be lost, so the exact number does not matter
    lost, total = count_lost(archive.entries(baseline), archive.entries(backup), now)
    if 2 * lost <= total:
        return ""
    return f"backup {backup} lacks {lost:,} of the {total:,} files of backup {baseline}"


def backup_to_restore(archive: BackupReader, at: str) -> str:
    """Return the backup that `at` selects. Raise Unsafe if that is "" and the newest one is in doubt."""
    backup = archive.chosen(at)
    archive.check_manifest(backup)
    if not at and (doubt := doubt_about_newest(archive)):
        raise Unsafe(
            [Hazard(ErrorReason.LOSS, doubt, remedy=f"to use the newest anyway, pass `--at {backup}`")]
        )
    return backup


def doubt_about_newest(archive: Backups) -> str:
    """Return the reason why the newest backup may be the wrong one to restore, or an empty string."""
    backup = archive.chosen()
    try:
        return "; ".join(filter(None, (describe_dispute(archive), _doubt_about_content(archive, backup))))
    except DwsError as error:
        return f"backup {backup} cannot be compared with the last good backup: {error}"


def _doubt_about_content(archive: Backups, backup: str) -> str:
    baseline = archive.baseline()
    if baseline == backup or baseline not in archive.backups():
        newer = [name for name in archive.missing() if name > backup]
        return f"the newest backup, {newer[-1]}, is missing from {archive.location}" if newer else ""
    loss = describe_loss(archive, baseline, backup)
    return loss and f"{loss}; `--at {baseline}` restores that one"


def count_lost(old: Iterable[BackupEntry], new: Iterable[BackupEntry], now: float) -> tuple[int, int]:
    """Return how many page names of the `old` backup are missing from `new`, and how many were compared.

    Expired and temporary pages are left out. So are the configuration and the audit log, which outlast the
    removal of all pages and would hide it. Deploying a website normally deletes files of its old releases, so
    a missing file of a deployed site counts as lost only if the whole site is gone.
    """
    names = spilled_set(entry.name for entry in new)
    lost = total = 0
    for entry in _compared(old, now):
        site, folder, _ = entry.name.partition(RELEASES_FOLDER)
        total += 1
        lost += entry.name not in names and not (folder and state_name(site) in names)
    return lost, total


def _compared(entries: Iterable[BackupEntry], now: float) -> Iterator[BackupEntry]:
    for entry in entries:
        if not (entry.has_expired(now) or is_temporary(entry.name)) and kind_of(entry.name) in CONTENT_KINDS:
            yield entry
