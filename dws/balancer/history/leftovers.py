"""Frees the internal pages that count towards a bucket's quota, but that its owner cannot see or delete.

These are the parts of multipart uploads that have ended, and the files of removed releases that S3 versioning
would keep for ever. Each task examines a bounded number of pages per tick.
"""

from collections.abc import Iterator
from itertools import groupby, islice
from math import inf
from typing import Final

from dws.balancer.core.catalog_checks import CatalogChecks
from dws.balancer.core.clock import Clock
from dws.balancer.history.background import NAMES_PER_STEP, BackgroundWriter
from dws.catalog.catalog import Catalog
from dws.catalog.layout import LISTED
from dws.protocol.effects import Effects
from dws.protocol.extras import unpack_extra
from dws.protocol.messages import Action, Revision, Step
from dws.protocol.names import MULTIPART_PARTS, MULTIPART_UPLOADS, site_of
from dws.protocol.releases import is_blob, state_name
from dws.protocol.temporary_pages import UPLOAD_ID, UPLOAD_KEY, upload_of
from dws.tenancy.history import DEFAULT_HISTORY_S

_UPLOADS_PAUSE_S: Final = 15.0
#: The ended uploads that one search notes. Later searches find the others.
_ENDED_MAX: Final = 10_000
#: The pause after a search for old releases grows with the number of entries that it has examined.
_RELEASES_PAUSE_S: Final = 2.0
_PAUSE_PER_NAME_S: Final = 0.001


class EndedUploads:
    """Removes the parts that a gateway left when it died while it aborted or completed their upload.

    Two searches in a row must find that the upload has ended, because a restore may store the parts first.
    If the upload's page is merely absent, the catalog must also pass a check.
    """

    def __init__(self, catalog: Catalog, writer: BackgroundWriter, checks: CatalogChecks) -> None:
        self._catalog = catalog
        self._checks = checks
        self._writer = writer
        self._due = -inf
        self._after = ""
        self._ended: dict[str, int] = {}  # upload → the check that its parts wait for, or 0
        self._ended_before: dict[str, int] = {}

    def tick(self, now: float) -> Effects:
        catalog = self._catalog
        if now < self._due or not self._writer.is_ready:
            return []
        # Each part may take its upload's page with it.
        parts, has_more = catalog.names_from(MULTIPART_PARTS, self._after, self._writer.pages_max // 2)
        removes: list[str] = []
        for upload, its_parts in groupby(parts, upload_of):
            if self._has_ended(upload):
                check = self._ended_before.get(upload, 0)
                if not check and upload not in catalog.current:
                    check = self._checks.request()
                if len(self._ended) < _ENDED_MAX:
                    self._ended[upload] = check
                if upload in self._ended_before and self._checks.has_passed(check):
                    removes += filter(catalog.visible, (upload, *its_parts))
        self._after = parts[-1] if has_more else ""
        if not has_more:
            self._due, self._ended_before, self._ended = now + _UPLOADS_PAUSE_S, self._ended, {}
        return self._writer.submit(list(filter(self._writer.is_free, removes)), (), [], now)

    def _has_ended(self, upload: str) -> bool:
        if (page := self._catalog.current.get(upload)) is None:
            return True
        bucket, _, upload_id = upload.removeprefix(MULTIPART_UPLOADS).partition("/")
        result = self._catalog.current.get(f"/{bucket}/{unpack_extra(page.packed_extra).get(UPLOAD_KEY, '')}")
        return result is not None and unpack_extra(result.packed_extra).get(UPLOAD_ID) == upload_id


class OldReleases:
    """Purges the files of removed releases from versioned buckets, once the history period has passed.

    The old versions of a site's state stay, so that an undo can tell that a release is incomplete.
    """

    def __init__(self, catalog: Catalog, writer: BackgroundWriter, clock: Clock) -> None:
        self._catalog = catalog
        self._writer = writer
        self._clock = clock
        self._due = -inf
        self._buckets: list[str] = []
        """The buckets that the search has yet to finish. It continues in the last one."""
        self._after = ""
        self._examined = 0
        self._within: tuple[str, Revision] | None = None
        """The page in whose history the search has paused, and the last revision examined."""

    def tick(self, now: float) -> Effects:
        if now < self._due or not self._writer.is_ready:
            return []
        tenants = self._catalog.tenants
        versioned = (name for name, policy in tenants.tracked.items() if policy.versioning)
        self._buckets = self._buckets or [name for name in versioned if tenants.usage_of(name).kept_bytes]
        steps = self._advance(now) if self._buckets else []
        if not self._buckets:
            self._due, self._examined = now + _RELEASES_PAUSE_S + self._examined * _PAUSE_PER_NAME_S, 0
        return self._writer.submit([], steps, [], now)

    def _advance(self, now: float) -> list[Step]:
        bucket, limit = self._buckets[-1], self._writer.pages_max
        earliest, _ = self._clock.bounds(now)
        steps: list[Step] = []
        for name, revision in islice(self._catalog.paced(self._search(bucket)), NAMES_PER_STEP):
            self._examined += 1
            if revision and self._is_due(bucket, name, revision, earliest):
                steps.append(Step(Action.PURGE, name, revision.version))
                if len(steps) == limit:
                    break
        return steps

    def _search(self, bucket: str) -> Iterator[tuple[str, Revision | None]]:
        """Yield the next revisions of release files, and None for any other page. Note the progress."""
        history = self._catalog.history
        for name in history.names(f"/{bucket}/", self._after, LISTED):
            if is_blob(name) and self._writer.is_free(name):
                last = self._within[1] if self._within and self._within[0] == name else None
                for entry in history.newest_first(name, LISTED, last):
                    self._within = name, entry.revision
                    yield name, entry.revision
            else:
                yield name, None
            self._after, self._within = name, None
        self._after, self._within = "", None
        self._buckets.pop()

    def _is_due(self, bucket: str, name: str, revision: Revision, at: float) -> bool:
        if revision.is_marker or (revision.lock is not None and revision.lock.protects(at)):
            return False
        return revision.until + self._keep_s(bucket, site_of(name)) <= at

    def _keep_s(self, bucket: str, site: str) -> float:
        """Return the history period. Versioning alone also allows an undo, so it has the default period,
        unless an admin has turned the history off and the site still exists."""
        tenants = self._catalog.tenants
        is_off = bucket in tenants.buckets and tenants.buckets[bucket].history_s == 0
        if is_off and state_name(site) in self._catalog.current:
            return 0.0
        return tenants.policy_of(bucket).keep_s or DEFAULT_HISTORY_S
