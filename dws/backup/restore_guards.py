"""Decides which pages of a backup would lose a guard or their privacy in the cluster, and so are withheld.

A guard may be damaged or expired in the backup, lie outside the restored prefix, or differ in the cluster.
`Readers` says who can read a page in the backup, and who can in the cluster.
"""

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from typing import Final

from dws.access.exposure import is_password_file, is_redirects_file, protected_folder
from dws.access.password_lines import PasswordFiles, changed_passwords
from dws.access.password_settings import setting_for
from dws.access.visibility import Visibility, is_public, opened_examples, stored_visibility, visibility
from dws.backup.base.manifest import BackupEntry
from dws.backup.restore_plan import Outcome, PlannedRestore, RestoreJob
from dws.deploy.blobs import ReleaseBlobs
from dws.deploy.review import review_activation
from dws.deploy.versions import SiteVersions, guarded_paths, near
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.protocol.names import (
    RESERVATIONS_PREFIX,
    RESERVED_PREFIX,
    S3_BUCKETS,
    is_below,
    is_in_releases,
    site_of,
)
from dws.protocol.releases import File, SiteState, is_state, read_manifest, read_part, read_state
from dws.protocol.urls import is_rules_file
from dws.routing.readers import Readers, lost_guard
from dws.routing.withholding import is_marked
from dws.sdk.all_calls import AllCalls
from dws.tenancy.config import ClusterConfig, is_in_site, top_folder
from dws.tenancy.history import folder_of
from dws.tenancy.records import ROOT

#: A `_redirects` file that is damaged in the backup may have blocked any page.
_BLOCKS_ALL: Final = b"/* /404.html 404!"


class GuardCheck:
    """The protection of a backup's pages, and what the cluster has in its place.

    Args:
        planned: The cluster's configuration with the backup's missing domains, which follow the pages.
        serving: The configuration that is in force. The restore updates it once it has stored those domains.
    """

    def __init__(
        self, job: RestoreJob, guards: Iterable[BackupEntry], saved: ClusterConfig, planned: ClusterConfig,
        serving: ClusterConfig,
    ) -> None:  # fmt: skip
        self._job = job
        self._saved: dict[str, bytes | None] = {}
        self._live: dict[str, bytes | None] = {}
        entries = [it for it in guards if job.overlaps(protected_folder(it.name))]
        for entry, page in zip(entries, job.client.stat([it.name for it in entries]), strict=True):
            name, content = entry.name, self._read_saved(entry)
            if page and page.record.digest.hex() == entry.digest:
                self._live[name] = content
            elif page:
                self._read_live(name)
            self._saved[name] = content
        self._before, self._planned, self.serving = _readers(saved, self._saved), planned, serving
        self._was_guarded = near([*guarded_paths(saved, self._saved), *_apps(self._saved)])
        self._site_objection = cache(lambda site: _site_objection(saved, planned, site))
        self.begin_stage()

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
        self._after, self._now = _readers(self._planned, self._live), _readers(self.serving, self._live)

    def lacks_guard(self, name: str) -> bool:
        """Return True if a page would be exposed under the guards that the cluster has in this stage."""
        return not self._job.allow_public and bool(self._exposure(self._after, name))

    def needs_domain(self, name: str) -> bool:
        """Return True if a page keeps its guard only with a domain that the cluster lacks so far."""
        return bool(self._exposure_now(name)) and not self._exposure(self._after, name)

    def withholds(self, name: str) -> bool:
        """Return True, with one warning per cause, if a page would lose the protection that it had."""
        saved, reason = self._before.config, ""
        # A password file is never served, and may protect other pages.
        if is_password_file(name):
            if _revives(
                self._planned, {name: self._live.get(name) or b""}, {name: self._saved.get(name) or b""}
            ):
                reason = (
                    f"{name} is not restored, because it has a password that was replaced since the backup;"
                    " upload the file that you want with `dws put`"
                )
        elif self._job.allow_public:
            return False
        elif name.startswith(S3_BUCKETS):
            reason = _opened_bucket(saved, self._planned, f"/{name.removeprefix(S3_BUCKETS)}/")
        elif not name.startswith(RESERVED_PREFIX):
            is_released = is_in_releases(name)
            reason = (
                self._site_objection(f"{site_of(name)}/")
                if is_released
                else _objection(saved, self._after, name)
            )
            reason = reason or self._exposure(self._after, name) or self._exposure_now(name)
        if reason:
            self._job.warn_once(reason)
        return bool(reason)

    def switch_refusal(self, site: str, live: SiteState, restored: SiteState) -> str:
        """Return why a site must not get the backup's active release in the place of its own, or ""."""
        old, new = (it.current.manifest if it.current else b"" for it in (live, restored))

        async def refusal(client: AllCalls) -> str:
            versions = SiteVersions(client, site, ReleaseBlobs(client, site, self._read_release(new)[1]))
            review = await review_activation(versions, live.current, new)
            if review.incomplete:
                return ""  # Going back is how a damaged site is repaired.
            if _revives(self._planned, await versions.rule_files(old), await versions.rule_files(new)):
                return f"it has a password that was replaced since; run `dws password set {site}/ USER` first"
            if self._job.allow_public or not (paths := review.exposed + review.unblocked):
                return ""
            guard = (
                "the password that the live release gives it" if review.exposed else "the rule that blocks it"
            )
            return f"{site}{paths[0]} would lose {guard}; run `dws password set` first, or use --allow-public"

        return self._job.client.internal.run(refusal) if old and old != new else ""

    def exposed_by(self, guard: str) -> str:
        """Return a page that overwriting a guard would expose, and that is not as in the backup, or ""."""
        is_replaced = self._job.overwrite and guard in self._live and self._live[guard] != self._saved[guard]
        if self._job.allow_public or not is_replaced:
            return ""
        now = _readers(self._planned, self._live)
        after = _readers(self._planned, self._live | {guard: self._saved[guard]})
        folder = protected_folder(guard)
        is_near = near(guarded_paths(self._planned, self._live) if is_rules_file(guard) else [folder])
        records = (it for it in self._job.client.list(folder) if is_near(it.name))
        exposed = {it.name: it.digest.hex() for it in records if _loss(now, after, it.name)}
        for entry in self._job.archive.entries(self._job.backup) if exposed else ():
            is_planned = self._job.dry_run and self._job.is_wanted(entry.name)
            is_saved = entry.name in exposed and (is_planned or exposed[entry.name] == entry.digest)
            if is_saved and not self._exposure(after, entry.name):
                del exposed[entry.name]
        return min(exposed, default="")

    def _exposure_now(self, name: str) -> str:
        lacks_domains = len(self.serving.domains) < len(self._planned.domains)
        return self._exposure(self._now, name) if lacks_domains and not self._job.allow_public else ""

    def _exposure(self, after: Readers, name: str) -> str:
        """Return the warning for a page that would be exposed, or "". A release list stands for its files."""
        if not is_state(name):
            is_plain = not (is_in_releases(name) or name.startswith(RESERVED_PREFIX))
            return _loss(self._before, after, name, bool(self._was_guarded(name))) if is_plain else ""
        site, state = site_of(name), SiteState()
        with suppress(IntegrityError):  # The restore reports a damaged list itself.
            state = read_state(self._saved.get(name) or b"")
        for release in filter(None, (state.current, *state.in_grace(time.time()))):
            files, blobs = self._read_release(release.manifest)
            rules = {
                site + path: blobs.get(it.digest, b"") for path, it in files.items() if is_rules_file(path)
            }
            was = _readers(self._before.config, self._saved, site, rules)
            now = _readers(after.config, self._live, site, rules)
            names = filter(self._was_guarded, (site + it for it in files))
            if reason := next(filter(None, (_loss(was, now, it) for it in names)), ""):
                return reason
        return ""

    def _read_release(self, manifest: bytes) -> tuple[dict[str, File], dict[bytes, bytes]]:
        """Return the files of a saved release by path, and its file list and rule files by digest."""
        files: dict[str, File] = {}
        blobs: dict[bytes, bytes] = {}

        def read(digest: bytes) -> bytes:
            return blobs.setdefault(digest, self._job.archive.read(digest.hex()))

        with suppress(IntegrityError):  # The restore reports an incomplete release itself.
            for part in read_manifest(read(manifest)).parts if manifest else ():
                files |= read_part(read(part))
            for path in filter(is_rules_file, files):
                read(files[path].digest)
        return files, blobs


def _apps(guards: Iterable[str]) -> list[str]:
    return [protected_folder(it) for it in guards if it.startswith(RESERVATIONS_PREFIX)]


def _readers(
    config: ClusterConfig, guards: Mapping[str, bytes | None], site: str | None = None,
    of_release: PasswordFiles | None = None,
) -> Readers:  # fmt: skip
    """Return who can read the stored pages, or the files of a `site` whose release has some rule files."""
    stored = (it for it in guards if site is None or not (is_state(it) or it.startswith(f"{site}/")))
    in_force = {it: guards[it] for it in stored if not is_rules_file(it) or is_in_site(config.buckets, it)}
    return Readers(config, {**in_force, **(of_release or {})}, _apps(guards), [] if site is None else [site])


def _revives(config: ClusterConfig, live: PasswordFiles, saved: PasswordFiles) -> bool:
    """Return True if the saved rule files would admit a password that the live ones no longer accept."""
    return any(
        new and not old.error and new.digests - old.digests and not setting_for(config, name)
        for name, old, new in changed_passwords(live, saved)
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
    reasons = (
        _objection(saved, after, it) or _objection(saved, after, it, True) or _loss(before, after, it)
        for it in within
    )
    return next(filter(None, reasons), "")


def _objection(saved: ClusterConfig, after: Readers, name: str, is_preview: bool = False) -> str:
    """Return the warning for a page that lacks a setting, even if nobody gains access yet, or ""."""
    password = setting_for(saved, name, is_preview)
    if password and not (setting_for(after.config, name, is_preview) or after.guards(name)):
        return (
            f"the files that the password of {password.prefix} protected are not restored, because it is not"
            " set here; run `dws password set` first, or use --allow-public"
        )
    for prefix in saved.private:
        if is_below(name, prefix) and visibility(after.config, name) is not Visibility.CLOSED:
            return (
                f"the files below {prefix} are not restored, because the balancer's `private` setting"
                " closed them and does not do so here; add the prefix to it, or use --allow-public"
            )
    return _opened_bucket(saved, after.config, name)


def _opened_bucket(before: ClusterConfig, after: ClusterConfig, name: str) -> str:
    was_open, is_open = (stored_visibility(it.buckets, name).is_open for it in (before, after))
    return _was_private(name) if is_open and not was_open else ""


def _loss(before: Readers, after: Readers, name: str, may_be_guarded: bool = True) -> str:
    """Return the warning for a page that loses its guard or its privacy, or ""."""
    if is_rules_file(name) or after.passwords(name):
        return ""
    if before.passwords(name):
        guard = lost_guard(before, after, name, name)
    elif guard := before.hiding_state(name):
        # A rollback can end a release, so this matters even while the page is private.
        guard = "" if after.hiding_state(name) or after.guards(name) else guard
    elif (may_be_guarded or not is_public(before.config, name)) and is_public(after.config, name):
        ways = [it for it in after.ways(name) if it.is_open]
        if not ways or before.is_open(name):
            return ""
        if not is_public(before.config, name):
            return _was_private(name)
        if not all(is_marked(after.table(it.host), name) for it in ways):
            guard = lost_guard(before, after, name, name) or _app_at(before, name)
    if guard.startswith("/") and not (is_state(guard) or is_in_site(after.config.buckets, guard)):
        ignored = "_redirects rules" if "/_redirects" in guard else "passwords in its _headers files"
        return (
            f"the files of the bucket {top_folder(name)!r} are not restored, because it is not a site here"
            f" and would ignore the {ignored}; run `dws bucket set` with --site, or use --allow-public to"
            " restore them anyway"
        )
    return guard and (
        f"the files that {guard} protected are not restored, because it is missing or weaker here;"
        " restore it first, if need be with --overwrite or --at, or use --allow-public"
    )


def _app_at(readers: Readers, name: str) -> str:
    """Return a description of the app that hides a page, or ""."""
    app = readers.table("").backend_at(name)
    return f"the app at {app.prefix}" if app else ""


def _was_private(name: str) -> str:
    return (
        f"the files of the bucket {folder_of(name)!r} are not restored, because they were private in the"
        " backup and would be public here; use --allow-public to restore them anyway"
    )
