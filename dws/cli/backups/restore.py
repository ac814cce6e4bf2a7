"""The `dws restore` command, which copies pages from a backup into a cluster.

Each put is conditional on the version seen during the comparison, so a concurrent write is never lost. A site
is never switched from its current release to an incomplete one.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import chain, groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click
from msgspec import structs

from dws.backup.archive import Archive, BackupEntry, BackupFooter
from dws.backup.baseline import describe_loss
from dws.backup.locked_versions import history_json, history_text
from dws.backup.missing_blobs import IncompleteSite, check_backup, check_site, missing_in_cluster
from dws.backup.restore_config import ConfigRestore
from dws.backup.restore_locks import LockRestore, Target
from dws.backup.restore_plan import (
    DAMAGED,
    DIFFERS,
    EXPIRE,
    EXPIRED,
    KEPT,
    LOCK,
    REFUSED,
    REMOVE,
    SAME,
    STORE,
    UNLOCKABLE,
    WEAKER,
    WITHHELD,
    PlannedRestore,
)
from dws.backup.restore_versions import SavedPage, initial_lock, is_same, saved_pages
from dws.cli import exits, output, released, trees
from dws.cli.local_path import LocalPath
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_options, json_option, pass_session
from dws.errors import Conflict, DwsError, IntegrityError, SourceChanged
from dws.protocol.extras import TAGS, pack_extra
from dws.protocol.limits import BATCH_METADATA_MAX_BYTES, CHUNK_BYTES, REBUILD_EPOCH_STEP
from dws.protocol.messages import ABSENT, Record, Span
from dws.protocol.names import TENANCY_PREFIXES, epoch_of, is_below, site_of
from dws.protocol.releases import pack_state, read_state
from dws.protocol.roles import WRITE
from dws.sdk.batching import grouped_by_size
from dws.sdk.write_order import storing_stages

if TYPE_CHECKING:
    from dws.sdk.client import Client

#: Maximum attempts to compare and store a batch when another client keeps changing one of its pages.
_TRIES_MAX: Final = 5
#: The key under which the older versions that were stored are counted.
_OLDER: Final = "stored_versions"

_Item = TypeVar("_Item", BackupEntry, SavedPage)


@click.command(
    epilog="""\b
Examples:
  dws restore /srv/backup --list             list the backups
  dws restore /srv/backup                    restore missing pages from the newest backup
  dws restore /srv/backup /docs --overwrite  revert /docs and the pages under /docs/
  dws restore /srv/backup --at 2026-12-18 --dry-run
"""
)
@click.argument("directory", metavar="DIR", type=LocalPath(path_type=Path, file_okay=False))
@click.argument("prefixes", metavar="[PREFIX...]", nargs=-1)
@click.option("--at", metavar="TIME", help="Use the newest backup made at or before this date or time (UTC).")
@click.option("--overwrite", is_flag=True, help="Replace pages that differ, and set missing locks.")
@click.option("--permanent", is_flag=True, help="Restore pages without an expiry, including expired pages.")
@click.option("--allow-public", is_flag=True, help="Restore private pages even if they become public.")
@click.option("--dry-run", is_flag=True, help="Show what would be done, without changing anything.")
@click.option("--list", "lists", is_flag=True, help="List the backups.")
@json_option
@client_options
@pass_session
def restore(
    session: Session, /, directory: Path, prefixes: tuple[str, ...], at: str | None, overwrite: bool,
    permanent: bool, allow_public: bool, dry_run: bool, lists: bool,
) -> int:  # fmt: skip
    """Restore pages from a backup.

    Missing pages are restored with their content type, modification time and number of copies. Pages that
    have changed since the backup are left alone and cause exit code 5, unless --overwrite replaces them.
    Pages that are not in the backup are never removed.

    Pages that were put with --keep get their original expiry. Pages that have already expired are skipped.

    With --overwrite, each site returns to the release that was active in the backup, and keeps its later
    releases. Pages with unchanged content also get back their expiry, number of copies, content type and
    tags, which can be lost when the balancer is started with --rebuild.

    A backup does not include history, except for older versions that were locked. Each version is restored
    with its own lock, and only into a bucket with Object Lock. With --overwrite, versions that the cluster
    already has get their locks back too. No lock is weakened.

    Missing buckets, access keys, domains and audit entries are restored too, which requires the admin key.
    Existing ones are never replaced, even with --overwrite. A PREFIX restores only its bucket's settings with
    its pages. Pages of a private bucket are skipped if they would be public in the cluster.

    The exit code is also 5 if such pages, locks or records are left out, or if a deployed site lacks files,
    in the backup or after the restore.
    """
    archive = Archive(directory)
    if lists:
        return _list(session, archive)
    for prefix in prefixes:
        trees.check_name_or_prefix(prefix, True)
    backup = archive.chosen(at or "")
    is_wanted = partial(_is_within, prefixes)
    with ProgressBar("check the backup", unit="line") as bar:
        archive.on_read = bar.advance
        if not at:
            _warn_of_loss(archive, backup)
        incomplete = _warn_of_sites(check_backup(archive, backup, is_wanted), f"backup {backup}")
    stages = storing_stages(lambda: archive.versions(backup), lambda entry: entry.name)
    entries = (it for it in chain(*stages) if is_wanted(it.name) and not it.name.startswith(TENANCY_PREFIXES))
    if permanent:
        entries = (structs.replace(entry, expires=0) for entry in entries)
    end = archive.end(backup)
    # The manifest has totals only for the whole backup, so they are unknown when prefixes are given.
    totals = (0, 0) if prefixes else (end.pages, end.bytes + end.locked_bytes)
    with session.client() as client, ProgressBar("restore", *totals, prints_data=dry_run) as bar:
        config = ConfigRestore(session, client, archive, backup, is_wanted, dry_run)
        withholds = (lambda name: False) if allow_public else config.withholds
        target = Target(
            client, overwrite, dry_run, not (session.key and session.key.role == WRITE), config.object_lock,
            withholds, cache(partial(_rebuild_epoch, client)),
        )  # fmt: skip
        restorer = _Restorer(session, target, archive)
        pages = restorer.run(saved_pages(entries, time.time()), bar)
        done = chain(config.before_pages(), pages, config.after_pages())
        if dry_run:
            counts = _show(session, done)
        else:
            counts = Counter(map(_counted_as, done))
            incomplete |= _warn_of_sites(_check_sites(client, restorer.sites), "the cluster")
    if not counts and prefixes:
        output.say(f"dws: error: backup {backup} has no pages under {', '.join(prefixes)}")
        return exits.NOT_FOUND
    if not dry_run:
        _report(session, backup, end, counts, sorted(incomplete), config.unusable_keys)
    if not session.json:
        output.say(history_text(end))
    if restorer.other_settings:
        output.say(
            f"the expiry, number of copies, type or tags of {output.pages_text(restorer.other_settings)}"
            " differ from the backup; --overwrite restores them"
        )
    is_partial = any(counts[action] for action in (DIFFERS, DAMAGED, REFUSED, WITHHELD, WEAKER, UNLOCKABLE))
    return exits.CONFLICT if is_partial or incomplete else exits.OK


def _is_within(prefixes: Sequence[str], name: str) -> bool:
    """Return True if `name` is one of the prefixes or is under one, or if there are no prefixes."""
    return not prefixes or any(is_below(name, prefix.rstrip("/") + "/") for prefix in prefixes)


def _warn_of_loss(archive: Archive, backup: str) -> None:
    """Warn if `backup` lacks over half of the pages of the last good backup, and suggest that one."""
    baseline = archive.baseline()
    try:
        if baseline != backup and baseline in archive.backups():
            if loss := describe_loss(archive, baseline, backup):
                output.warn(f"{loss}; `--at {baseline}` restores that one")
    except DwsError as error:
        output.warn(f"backup {backup} cannot be compared with backup {baseline}: {error}")


def _check_sites(client: "Client", sites: Iterable[str]) -> Iterator[IncompleteSite]:
    """Yield the deployed sites whose releases lack files in the cluster. Warn if one cannot be checked."""
    for site in sites:
        try:
            if found := check_site(client, site):
                yield found
        except DwsError as error:
            output.warn(f"site {released.site_text(site)} could not be checked for missing files: {error}")


def _warn_of_sites(sites: Iterable[IncompleteSite], where: str) -> set[str]:
    """Print a warning for each of these sites, whose releases lack files, and return the sites' prefixes."""
    prefixes = set()
    for site, reason in sites:
        output.warn(f"site {released.site_text(site)} is incomplete in {where}: {reason}")
        prefixes.add(f"{site}/")
    return prefixes


def _rebuild_epoch(client: "Client") -> int:
    """Return the epoch (count of balancer starts) to which the last rebuild of the balancer's database
    jumped, or 0. A page whose version contains a lower epoch was written before that rebuild."""
    return client.status().epoch // REBUILD_EPOCH_STEP * REBUILD_EPOCH_STEP


class _Restorer:
    """Restores the pages of a backup batch by batch."""

    def __init__(self, session: Session, target: Target, archive: Archive) -> None:
        self._target = target
        self._timeout_options = session.timeout_options()
        self._client = target.client
        self._archive = archive
        self._overwrite = target.overwrite
        self._locks = LockRestore(target, archive, self._upload)
        self.sites: list[str] = []
        """The prefixes of the deployed sites seen in the backup so far."""
        self.other_settings = 0
        """The number of pages left with an expiry, copy count, type or tags that differ from the backup."""

    def run(self, saved: Iterator[SavedPage], bar: ProgressBar) -> Iterator[PlannedRestore]:
        """Restore these pages of the backup, and yield each outcome."""
        # All pages of a put share one copy count. A site's state is checked against its blobs, so it goes in
        # a separate, later put.
        for (_, is_state), alike in groupby(saved, lambda it: (it.newest.copies, released.is_state(it.name))):
            for group in _batches(alike):
                plan = self._restore(group)
                self.sites += (site_of(page.name) for page in group if is_state and page.current)
                self.other_settings += sum(page.has_other_settings and page.action == SAME for page in plan)
                yield from plan
                size_bytes = sum(entry.size for page in group for entry in page.entries)
                bar.advance(sum(page.current is not None for page in group), size_bytes)

    def _restore(self, group: Sequence[SavedPage]) -> list[PlannedRestore]:
        tries = 0
        while True:
            try:
                prepared = self._locks.prepare(group)
                plan = self._plan(prepared.currents, prepared.vacant)
                if not self._target.dry_run:
                    self._upload(plan)
                self._locks.finish(group)
                return prepared.merged(plan)
            except (Conflict, SourceChanged):
                tries += 1
                if tries == _TRIES_MAX:
                    raise

    def _plan(self, group: Sequence[BackupEntry], vacant: dict[str, int]) -> list[PlannedRestore]:
        """Plan the restore of current pages. Those in `vacant` count as missing, but have that version."""
        plan = []
        found = self._client.stat([entry.name for entry in group])
        for entry, stat in zip(group, found, strict=True):
            page = None if entry.name in vacant else stat
            is_unchanged = page is not None and is_same(page.record, entry)
            if page is not None and is_unchanged and page.live_copies:
                plan.append(self._plan_settings(entry, page.record))
            elif 0 < entry.expires <= time.time():
                plan.append(PlannedRestore(entry, EXPIRED))
            elif page is not None and page.live_copies and released.is_state(entry.name):
                plan.append(self._plan_state(entry, page.record.version))
            elif page is not None and not (is_unchanged or self._overwrite):
                plan.append(PlannedRestore(entry, DIFFERS))
            elif not self._archive.has(entry.digest):
                plan.append(PlannedRestore(entry, DAMAGED))
            else:
                version = page.record.version if page else vacant.get(entry.name, ABSENT)
                plan.append(PlannedRestore(entry, STORE, version))
        for planned in plan:
            if (
                planned.action == STORE
                and not planned.has_other_settings
                and self._target.withholds(planned.entry.name)
            ):
                planned.action = WITHHELD
        return plan

    def _plan_settings(self, entry: BackupEntry, record: Record) -> PlannedRestore:
        """Plan the restore of a page whose content matches the backup: leave it alone or, with --overwrite,
        give it back the expiry, copy count, content type and tags that it has in the backup."""
        settings = (record.expires, record.copies, record.content_type, record.extra.get(TAGS))
        if settings == (entry.expires, entry.copies, entry.content_type, entry.extra.get(TAGS)):
            return PlannedRestore(entry, SAME)
        # An expiry in the past deletes the page. That is right only if a rebuild made the page permanent.
        is_expired = 0 < entry.expires <= time.time()
        if is_expired and (record.expires or epoch_of(record.version) >= self._target.rebuild_epoch()):
            return PlannedRestore(entry, SAME)
        action = SAME if not self._overwrite else EXPIRE if is_expired else STORE
        return PlannedRestore(entry, action, record.version, has_other_settings=True)

    def _plan_state(self, entry: BackupEntry, version: int) -> PlannedRestore:
        """Plan the restore of a site's release list that has changed since the backup. With --overwrite, the
        release that was active in the backup becomes active again, and newer releases are kept."""
        try:
            saved = read_state(self._archive.read(entry.digest))
            state = read_state(self._client.get(entry.name))
        except IntegrityError:
            # Treat it as an ordinary page. `_sources` reports it if the backup's copy is damaged.
            return PlannedRestore(entry, STORE if self._overwrite else DIFFERS, version)
        restored = state.restored(saved, time.time())
        action = SAME if restored == state else STORE if self._overwrite else DIFFERS
        if action != SAME:
            site = released.site_text(entry.name)
            output.say(f"the active release of {site} is {saved.shown} in the backup, and {state.shown} now")
        return PlannedRestore(entry, action, version, restored)

    def _upload(self, plan: Sequence[PlannedRestore]) -> dict[str, int]:
        """Upload the pages in `plan`, which must be distinct. Return each page's new version number."""
        by_name = {page.entry.name: page for page in plan}
        entries = sorted((page.entry for page in plan), key=lambda entry: entry.copies)
        versions: dict[str, int] = {}
        for copies, alike in groupby(entries, lambda entry: entry.copies):
            for group in _batches(alike):
                versions |= self._put([by_name[entry.name] for entry in group], copies)
        return versions

    def _put(self, plan: Sequence[PlannedRestore], copies: int) -> dict[str, int]:
        sources = dict(self._sources(plan))
        pages = {page.entry.name: page for page in plan if page.entry.name in sources}
        if not pages:
            return {}
        lockable = (name for name in pages if self._target.object_lock(name) is not None)
        stored = self._client.put(
            sources,
            copies=copies or None,
            conditions={name: page.version for name, page in pages.items()},
            content_types={name: page.entry.content_type for name, page in pages.items()},
            modified={name: page.entry.modified for name, page in pages.items()},
            expires={name: _expiry(page.entry) for name, page in pages.items()},
            extras={name: page.entry.extra for name, page in pages.items()},
            locks={name: initial_lock(pages[name].entry) for name in lockable},
            **self._timeout_options,
        )
        for name, page in pages.items():
            if page.state:
                output.say(f"release {page.state.shown} of {released.site_text(name)} is active")
        return dict.fromkeys(pages, stored.version)

    def _sources(self, plan: Sequence[PlannedRestore]) -> Iterator[tuple[str, Any]]:
        """Yield the name and content of each page to upload. If the backup's copy of a page is corrupt, print
        a warning instead and set the page's action to DAMAGED."""
        for page in plan:
            if page.action not in (STORE, EXPIRE):
                continue
            try:
                yield page.entry.name, self._source(page)
            except IntegrityError as error:
                page.action = DAMAGED
                output.warn(f"{output.printable(page.entry.name)}: {error}")

    def _source(self, page: PlannedRestore) -> bytes | Path | Span:
        """Return a page's content from the backup, for uploading. Raise IntegrityError if it is unusable."""
        entry, state = page.entry, page.state
        if state:
            if state.shown in missing_in_cluster(self._client, site_of(entry.name), state):
                raise IntegrityError("the backup's release is incomplete, so the site keeps its current one")
            return pack_state(state)
        if page.action == EXPIRE:
            self._archive.check(entry.digest)  # the backup will have the only copy
        if page.has_other_settings:
            # A put of the same bytes would be skipped, and could not lower the number of copies.
            return Span(entry.name, page.version, 0, entry.size)
        return (self._archive.check if entry.size > CHUNK_BYTES else self._archive.read)(entry.digest)


def _expiry(entry: BackupEntry) -> int:
    """Return the expiry for a version's upload. An older version must not expire while it is on top."""
    return entry.expires if entry.is_current or entry.expires > time.time() else 0


def _batches(items: Iterable[_Item]) -> Iterator[list[_Item]]:
    """Split the items into batches that each fit into one put."""
    for group in grouped_by_size(items):
        start = total_bytes = 0
        for index, item in enumerate(group):
            size_bytes = len(item.name.encode()) + len(pack_extra(item.extra))
            if total_bytes + size_bytes > BATCH_METADATA_MAX_BYTES:
                yield group[start:index]
                start, total_bytes = index, 0
            total_bytes += size_bytes
        yield group[start:]


def _list(session: Session, archive: Archive) -> int:
    backups = {backup: archive.end(backup) for backup in archive.backups()}
    if session.json:
        output.emit_json_list(
            {"backup": name, "pages": end.pages, "bytes": end.bytes, "one_moment": end.one_moment}
            | history_json(end)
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
        output.data(output.table(["backup", ">pages", ">bytes", ">locked versions", ">left out"], rows))
        output.say("backups do not include history, except for older versions that are locked")
    return exits.OK


def _versions_text(count: int | None, size_bytes: int | None) -> str:
    if count is None:
        return "unknown"
    return f"{count:,} ({output.bytes_text(size_bytes or 0)})" if count else "0"


def _counted_as(page: PlannedRestore) -> str:
    return _OLDER if page.action == STORE and not page.entry.is_current else page.action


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


def _report(
    session: Session, backup: str, end: BackupFooter, counts: Counter[str], incomplete: list[str],
    unusable_keys: list[str],
) -> None:  # fmt: skip
    if session.json:
        rest = {it: counts[it] for it in (SAME, DIFFERS, DAMAGED, EXPIRED, EXPIRE, KEPT, REFUSED, WITHHELD)}
        rest |= {it: counts[it] for it in (_OLDER, LOCK, WEAKER, UNLOCKABLE, REMOVE)}
        names = {"incomplete_sites": incomplete, "unusable_keys": unusable_keys}
        output.emit_json({"backup": backup, "stored": counts[STORE], **rest, **names, **history_json(end)})
    else:
        output.data(f"restored {_stored_text(counts)} from {backup}{_rest(counts)}")
        if counts[DIFFERS]:
            output.say("use --dry-run to list the pages that differ, or --overwrite to replace them")


def _stored_text(counts: Counter[str]) -> str:
    older = f" and {output.counted(counts[_OLDER], 'locked older version')}" if counts[_OLDER] else ""
    return output.pages_text(counts[STORE]) + older


def _rest(counts: Counter[str]) -> str:
    texts = {
        SAME: "unchanged",
        DIFFERS: "skipped because their content differs",
        DAMAGED: "damaged in the backup",
        EXPIRED: "expired (use --permanent to restore them)",
        EXPIRE: "removed because they have expired (use --permanent to restore them)",
        KEPT: "skipped because the cluster has its own configuration",
        REFUSED: "of the configuration refused",
        WITHHELD: "skipped because they would become public",
        LOCK: "locked as in the backup",
        WEAKER: "left with a weaker lock than in the backup",
        UNLOCKABLE: "skipped because their bucket has no Object Lock",
        REMOVE: "removed again because a rebuild had brought them back",
    }
    return "".join(f"; {counts[action]:,} {text}" for action, text in texts.items() if counts[action])
