"""Decides which pages of a backup would lose a guard or their privacy in the cluster, and so are withheld.

A guard may be damaged or expired in the backup, lie outside the restored prefix, or differ in the cluster.
`Readers` says who can read a page in the backup, and who can in the cluster.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from typing import Final

from dws.access.guard_files import is_password_file, is_redirects_file, protected_folder
from dws.access.password_lines import PasswordFiles, changed_passwords
from dws.access.password_settings import setting_for
from dws.access.visibility import Visibility, is_public, stored_visibility, visibility
from dws.backup.base.manifest import BackupEntry
from dws.backup.restore_plan import Outcome, PlannedRestore, RestoreJob
from dws.deploy.blobs import ReleaseBlobs
from dws.deploy.review import review_activation
from dws.deploy.versions import SiteVersions
from dws.errors import IntegrityError, NotFound, Unavailable
from dws.protocol.names import (
    RESERVATIONS_PREFIX,
    RESERVED_PREFIX,
    S3_BUCKETS,
    is_below,
    is_in_releases,
    site_of,
)
from dws.protocol.releases import SiteState, is_state, read_manifest, read_part
from dws.protocol.urls import is_rules_file
from dws.routing.exposures import exposure_of
from dws.routing.readers import Readers
from dws.routing.survey import Survey, closures
from dws.routing.withholding import is_marked
from dws.sdk.all_calls import AllCalls
from dws.tenancy.config import ClusterConfig, is_in_site, top_folder
from dws.tenancy.history import folder_of

#: A `_redirects` file that is damaged in the backup may have blocked any page.
_BLOCKS_ALL: Final = b"/* /404.html 404!"


class GuardCheck:
    """The protection of a backup's pages, and what the cluster has in its place.

    Args:
        planned: The cluster's configuration with the backup's missing domains, which follow the pages.
        serving: The configuration that is in force, until `note_domains`.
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
        # The files of releases precede all rule files, so only the settings count for them.
        settings = _readers(saved, {}), _readers(planned, {})
        self._site_objection = cache(lambda site: _site_objection(*settings, site))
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
        return not self._job.allow_public and bool(_exposure(self._before, self._after, name))

    def needs_domain(self, name: str) -> bool:
        """Return True if a page keeps its guard only with a domain that the cluster lacks so far."""
        return bool(self._exposure_now(name)) and not _exposure(self._before, self._after, name)

    def withholds(self, name: str) -> bool:
        """Return True, with one warning per cause, if a page would lose the protection that it had."""
        saved, reason = self._before.config, ""
        if is_password_file(name):
            # Such a file is never served, and may protect other pages.
            files = ({name: it.get(name) or b""} for it in (self._live, self._saved))
            if _revives(self._planned, *files):
                reason = (
                    f"{name} is not restored, because it has a password that was replaced since the backup;"
                    " upload the file that you want with `dws put`"
                )
        elif self._job.allow_public:
            return False
        elif name.startswith(S3_BUCKETS):
            reason = _opened_bucket(saved, self._planned, f"/{name.removeprefix(S3_BUCKETS)}/")
        elif is_in_releases(name) and not is_state(name):
            reason = self._site_objection(site_of(name))
        elif not name.startswith(RESERVED_PREFIX):
            reason = "" if is_state(name) else _objection(saved, self._after, name)
            reason = reason or _exposure(self._before, self._after, name) or self._exposure_now(name)
        if reason:
            self._job.warn_once(reason)
        return bool(reason)

    def switch_refusal(self, site: str, live: SiteState, restored: SiteState) -> str:
        """Return why a site must not get the backup's active release in the place of its own, or ""."""
        old, new = (it.current.manifest if it.current else b"" for it in (live, restored))

        async def refusal(client: AllCalls) -> str:
            versions = SiteVersions(client, site, ReleaseBlobs(client, site, self._release_rules(new)))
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

    def note_domains(self, serving: ClusterConfig) -> None:
        """Take account of the restored domains, and name the addresses that their guards close.

        Before 0.9.0, an address could be open beside a guarded one without a mark.
        """
        before, after = Survey(self.serving, {}), Survey(serving, {})
        roots = {it.prefix for host, it in serving.domains.items() if host not in self.serving.domains}
        patterns = after.guarded_patterns(roots - {""}, with_passwords=False)
        places = {it for pattern in patterns for it in after.places(pattern)}
        for place, reason in sorted(closures(before.readers, after.readers, places).items()):
            self._job.reporter.warn(
                f"{place} is now closed, because {reason}; give it a guard too, or mark it as open on purpose"
                f" with {'`public = true` in a rule' if place.host else '`public_despite_guards`'}"
            )
        self.serving = serving

    def exposed_by(self, guard: str) -> str:
        """Return a page that overwriting a guard would expose, and that is not as in the backup, or ""."""
        is_replaced = self._job.overwrite and guard in self._live and self._live[guard] != self._saved[guard]
        if self._job.allow_public or not is_replaced:
            return ""
        now = _readers(self._planned, self._live)
        after = _readers(self._planned, self._live | {guard: self._saved[guard]})
        records = self._job.client.list(protected_folder(guard))
        exposed = {it.name: it.digest.hex() for it in records if _exposure(now, after, it.name)}
        for entry in self._job.archive.entries(self._job.backup) if exposed else ():
            is_planned = self._job.dry_run and self._job.is_wanted(entry.name)
            is_saved = entry.name in exposed and (is_planned or exposed[entry.name] == entry.digest)
            if is_saved and not _exposure(self._before, after, entry.name):
                del exposed[entry.name]
        return min(exposed, default="")

    def _exposure_now(self, name: str) -> str:
        lacks_domains = len(self.serving.domains) < len(self._planned.domains)
        return (
            _exposure(self._before, self._now, name) if lacks_domains and not self._job.allow_public else ""
        )

    def _release_rules(self, manifest: bytes) -> dict[bytes, bytes]:
        """Return the file list and the rule files of a saved release by digest. A dry run stores none."""
        blobs: dict[bytes, bytes] = {}

        def read(digest: bytes) -> bytes:
            return blobs.setdefault(digest, self._job.archive.read(digest.hex()))

        with suppress(IntegrityError):  # The restore reports an incomplete release itself.
            for part in read_manifest(read(manifest)).parts if manifest else ():
                for file in (it for path, it in read_part(read(part)).items() if is_rules_file(path)):
                    read(file.digest)
        return blobs


def _readers(config: ClusterConfig, guards: Mapping[str, bytes | None]) -> Readers:
    in_force = {it: guards[it] for it in guards if not is_rules_file(it) or is_in_site(config.buckets, it)}
    return Readers(
        config, in_force, [protected_folder(it) for it in guards if it.startswith(RESERVATIONS_PREFIX)]
    )


def _revives(config: ClusterConfig, live: PasswordFiles, saved: PasswordFiles) -> bool:
    """Return True if the saved rule files would admit a password that the live ones no longer accept."""
    return any(
        new and not old.error and new.digests - old.digests and not setting_for(config, name)
        for name, old, new in changed_passwords(live, saved)
    )


def _site_objection(before: Readers, after: Readers, site: str) -> str:
    """Judge a site's releases by an example of each rule and setting, because their blobs have no paths."""
    before, after = before.of_release(site), after.of_release(site)
    examples = sorted({*before.examples(f"{site}/"), *after.examples(f"{site}/")})
    # The visibility of a bucket says nothing about the site at `/`.
    own = (it for it in examples if site or top_folder(it) not in after.config.buckets or before.guards(it))
    reasons = (
        _objection(before.config, after, it, is_preview) or _exposure(before, after, it)
        for it in own
        for is_preview in (False, True)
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


def _exposure(before: Readers, after: Readers, name: str) -> str:
    """Return the warning for a page that loses its guard or its privacy, or ""."""
    if is_state(name):
        return _site_objection(before, after, site_of(name))
    if (found := exposure_of(before, after, name, name)) is None:
        return ""
    if not (guard := found.source):
        if not is_public(before.config, name):
            return _was_private(name)
        guard = f"the marker of an app in {folder_of(name)!r}"
    elif not (is_state(guard) or before.passwords(name)):
        if all(is_marked(after.table(it.host), name) for it in after.ways(name) if it.is_open):
            return ""
    if guard.startswith("/") and not (is_state(guard) or is_in_site(after.config.buckets, guard)):
        ignored = "_redirects rules" if "/_redirects" in guard else "passwords in its _headers files"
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
