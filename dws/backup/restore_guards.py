"""Compares who could read a page in a backup with who can in the cluster, so that a restore exposes nothing.

A guard may be damaged or expired in the backup, lie outside the restored prefix, or differ in the cluster.
"""

from collections.abc import Iterable, Mapping
from functools import cache
from typing import Final

from dws.access.exposure import Guards, is_password_file, is_redirects_file, protected_folder
from dws.access.password_settings import setting_for
from dws.access.readers import Barrier, Reach, Readers, exposure_of
from dws.access.visibility import Visibility, opened_examples, stored_visibility, visibility
from dws.backup.base.manifest import BackupEntry
from dws.backup.restore_plan import Outcome, PlannedRestore, RestoreJob
from dws.bulk.undo.guards import opened_paths
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.protocol.names import (
    RESERVATIONS_PREFIX,
    RESERVED_PREFIX,
    S3_BUCKETS,
    is_below,
    is_in_releases,
    site_of,
)
from dws.protocol.releases import SiteState, blob_name, is_state
from dws.protocol.urls import is_rules_file
from dws.tenancy.config import ClusterConfig, is_in_site, top_folder
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT

#: A `_redirects` file that is damaged in the backup may have blocked any page.
_BLOCKS_ALL: Final = b"/* /404.html 404!"


class GuardCheck:
    """The protection of a backup's pages, and what the cluster has in its place."""

    def __init__(
        self, job: RestoreJob, guards: Iterable[BackupEntry], saved: ClusterConfig, live: ClusterConfig
    ) -> None:
        self._job = job
        self._saved: dict[str, bytes | None] = {}
        self._live: dict[str, bytes | None] = {}
        entries = [] if job.allow_public else [it for it in guards if job.overlaps(protected_folder(it.name))]
        for entry, page in zip(entries, job.client.stat([it.name for it in entries]), strict=True):
            name, content = entry.name, self._read_saved(entry)
            if page and page.record.digest.hex() == entry.digest:
                self._live[name] = content
            elif page:
                self._read_live(name)
            self._saved[name] = content
        self._before, self._after = _readers(saved, self._saved), _readers(live, self._live)
        self._site_objection = cache(lambda site: _site_objection(saved, live, site))

    def _read_saved(self, entry: BackupEntry) -> bytes | None:
        try:
            return self._job.archive.read(entry.digest)
        except IntegrityError:
            return _BLOCKS_ALL if is_redirects_file(entry.name) else None

    def _read_live(self, name: str) -> None:
        try:
            self._live[name] = self._job.client.get(name)
        except NotFound:
            return
        except (Unavailable, IntegrityError):
            self._live[name] = None

    def note(self, page: PlannedRestore) -> None:
        """Take account of a page's outcome, from the next stage on."""
        if page.entry.name in self._saved and page.action == Outcome.STORE and page.entry.is_current:
            self._live[page.entry.name] = self._saved[page.entry.name]

    def begin_stage(self) -> None:
        self._after = _readers(self._after.config, self._live)

    def lacks_guard(self, name: str) -> bool:
        """Return True if a page would be exposed under the guards that the cluster has in this stage."""
        return not is_in_releases(name) and bool(_exposure(self._before, self._after, name))

    def withholds(self, name: str) -> bool:
        """Return True, with one warning per cause, if a page would lose the protection that it had."""
        # Always restore _headers and netlify.toml: they are never served, and may protect other pages.
        if self._job.allow_public or is_password_file(name):
            return False
        if name.startswith(S3_BUCKETS):
            reason = _opened_bucket(self._before, self._after, f"/{name.removeprefix(S3_BUCKETS)}/")
        elif is_in_releases(name):
            reason = self._site_objection(f"{site_of(name)}/")
            if is_state(name):
                reason = reason or _exposure(self._before, self._after, name)
        else:
            reason = "" if name.startswith(RESERVED_PREFIX) else _objection(self._before, self._after, name)
        if reason:
            self._job.warn_once(reason)
        return bool(reason)

    def opened_by(self, site: str, state: SiteState) -> str:
        """Return a page that would lose its password if a site got this list of releases, or ""."""
        job = self._job

        async def read(digest: bytes) -> bytes:
            try:
                return job.archive.read(digest.hex())
            except IntegrityError:
                return job.client.get(blob_name(site, digest))

        try:
            paths = [] if job.allow_public else job.client.internal.run(opened_paths, site, state, {}, read)
        except NotFound:
            return ""  # The restore never activates an incomplete release, and reports that itself.
        return site + paths[0] if paths else ""

    def exposed_by(self, guard: str) -> str:
        """Return a page that overwriting a guard would expose, and that is not as in the backup, or ""."""
        if not self._job.overwrite or guard not in self._live or self._live[guard] == self._saved[guard]:
            return ""
        now = _readers(self._after.config, self._live)
        after = _readers(now.config, self._live | {guard: self._saved[guard]})
        records = self._job.client.list(protected_folder(guard))
        exposed = {it.name: it.digest.hex() for it in records if _exposure(now, after, it.name)}
        for entry in self._job.archive.entries(self._job.backup) if exposed else ():
            is_planned = self._job.dry_run and self._job.is_wanted(entry.name)
            is_saved = entry.name in exposed and (is_planned or exposed[entry.name] == entry.digest)
            if is_saved and not _exposure(self._before, after, entry.name):
                del exposed[entry.name]
        return min(exposed, default="")


def _readers(config: ClusterConfig, guards: Mapping[str, bytes | None]) -> Readers:
    in_force = {it: guards[it] for it in guards if not is_rules_file(it) or is_in_site(config.buckets, it)}
    return Readers(
        config,
        Guards(in_force),
        [protected_folder(it) for it in guards if it.startswith(RESERVATIONS_PREFIX)],
    )


def _site_objection(saved: ClusterConfig, live: ClusterConfig, site: str) -> str:
    """Judge a site's releases. Their files have no paths, so each folder with its own setting stands in."""
    folders = {site, *saved.private, *(prefix for prefix, _ in saved.passwords)}
    # A site at `/` can have files in every folder that is not a bucket here.
    folders |= {f"/{it}/" for it in saved.buckets.keys() - live.buckets.keys() - {ROOT}}
    prefixes = (it.prefix for it in live.domains.values())
    folders |= {it for it in prefixes if site != ROOT or top_folder(it) not in live.buckets}
    before, after = _readers(saved, {}), _readers(live, {})
    within = sorted(it for it in folders if it.startswith(site))
    within += opened_examples(live, site).values()
    reasons = (_objection(before, after, it, is_preview) for it in within for is_preview in (False, True))
    return next(filter(None, reasons), "")


def _objection(before: Readers, after: Readers, name: str, is_preview: bool = False) -> str:
    """Return why a page is withheld, or "". A lost setting counts even if nobody gains access yet."""
    password = setting_for(before.config, name, is_preview)
    if password and not setting_for(after.config, name, is_preview):
        return (
            f"the files that the password of {password.prefix} protected are not restored, because it is not"
            " set here; run `dws password set` first, or use --allow-public"
        )
    for prefix in before.config.private:
        if is_below(name, prefix) and visibility(after.config, name) is not Visibility.CLOSED:
            return (
                f"the files below {prefix} are not restored, because the balancer's `private` setting"
                " closed them and does not do so here; add the prefix to it, or use --allow-public"
            )
    return _exposure(before, after, name) or _opened_bucket(before, after, name)


def _opened_bucket(before: Readers, after: Readers, name: str) -> str:
    was_open, is_open = (stored_visibility(it.config.buckets, name).is_open for it in (before, after))
    return _was_private(name) if is_open and not was_open else ""


def _exposure(before: Readers, after: Readers, name: str) -> str:
    """Return the warning for a page that `exposure_of` finds without any protection, or ""."""
    found = exposure_of(before, after, name, name)
    if found is None or found.reach is Reach.LIMITED:
        return ""
    apps = (f"the app at {it}" for it in before.apps if is_below(name, it))
    if not (guard := next(apps, "") if found.barrier is Barrier.PRIVACY else found.source):
        return _was_private(name)
    if is_rules_file(guard) and not is_in_site(after.config.buckets, guard):
        ignored = "_redirects rules" if found.barrier is Barrier.RULE else "passwords in its _headers files"
        return (
            f"the files of the bucket {top_folder(name)!r} are not restored, because it is not a site here"
            f" and would ignore the {ignored}; run `dws bucket set` with --site, or use --allow-public to"
            " restore them anyway"
        )
    return (
        f"the files that {guard} protected are not restored, because it is missing or weaker here;"
        " restore it first, if need be with --overwrite or --at, or use --allow-public"
    )


def _was_private(name: str) -> str:
    return (
        f"the files of the bucket {folder_of(name)!r} are not restored, because they were private in the"
        " backup and would be public here; use --allow-public to restore them anyway"
    )
