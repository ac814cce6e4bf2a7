"""Frees the internal pages that count towards a bucket's quota, but that its owner cannot see or delete.

These are the parts of multipart uploads that have ended, and the files of removed releases that S3 versioning
would keep for ever. Each task examines a bounded number of pages per tick.
"""

from collections.abc import Iterator
from itertools import groupby, islice
from math import inf
from typing import Final

from dws.balancer.core.clock import Clock
from dws.balancer.history.background import NAMES_PER_STEP, BackgroundWriter
from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.layout import LISTED
from dws.protocol.effects import Effects
from dws.protocol.extras import unpack_extra
from dws.protocol.messages import Action, Step
from dws.protocol.names import MULTIPART_PARTS, MULTIPART_UPLOADS, site_of
from dws.protocol.releases import is_blob, state_name
from dws.protocol.temporary_pages import UPLOAD_ID, UPLOAD_KEY, upload_of
from dws.tenancy.history import DEFAULT_HISTORY_S

_UPLOADS_PAUSE_S: Final = 15.0
#: The ended uploads that one search notes. Later searches find the others.
_ENDED_MAX: Final = 10_000
#: The pause after a search for old releases grows with the number of pages that it has examined.
_RELEASES_PAUSE_S: Final = 2.0
_PAUSE_PER_NAME_S: Final = 0.001


class EndedUploads:
    """Removes the parts that a gateway left when it died while it aborted or completed their upload.

    Two searches in a row must find that the upload has ended, because a restore may store the parts first.
    """

    def __init__(self, catalog: Catalog, writer: BackgroundWriter) -> None:
        self._catalog = catalog
        self._writer = writer
        self._due = -inf
        self._after = ""
        self._ended: set[str] = set()
        self._ended_before: set[str] = set()

    def tick(self, now: float) -> Effects:
        catalog = self._catalog
        if now < self._due or not self._writer.is_ready:
            return []
        # Each part may take its upload's page with it.
        parts, has_more = catalog.names_from(MULTIPART_PARTS, self._after, self._writer.pages_max // 2)
        removes: list[str] = []
        for upload, its_parts in groupby(parts, upload_of):
            if self._has_ended(upload):
                if len(self._ended) < _ENDED_MAX:
                    self._ended.add(upload)
                if upload in self._ended_before:
                    removes += filter(catalog.visible, (upload, *its_parts))
        self._after = parts[-1] if has_more else ""
        if not has_more:
            self._due, self._ended_before, self._ended = now + _UPLOADS_PAUSE_S, self._ended, set()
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
        names = self._catalog.history.names(f"/{bucket}/", self._after, LISTED)
        steps: list[Step] = []
        for name in islice(self._catalog.paced(names), NAMES_PER_STEP):
            if is_blob(name) and self._writer.is_free(name):
                steps += islice(self._due_steps(bucket, name, earliest), limit - len(steps))
            if len(steps) == limit:
                return steps  # this page may have more, so the search continues with it
            self._after, self._examined = name, self._examined + 1
        if not any(names):
            self._after = ""
            self._buckets.pop()
        return steps

    def _due_steps(self, bucket: str, name: str, at: float) -> Iterator[Step]:
        keep_s = self._keep_s(bucket, site_of(name))
        for revision in (entry.revision for entry in self._catalog.history.newest_first(name, LISTED)):
            is_locked = revision.lock is not None and revision.lock.protects(at)
            if not (revision.is_marker or is_locked) and revision.until + keep_s <= at:
                yield Step(Action.PURGE, name, revision.version)

    def _keep_s(self, bucket: str, site: str) -> float:
        """Return the history period. Versioning alone also allows an undo, so it has the default period,
        unless an admin has turned the history off and the site still exists."""
        tenants = self._catalog.tenants
        is_off = bucket in tenants.buckets and tenants.buckets[bucket].history_s == 0
        if is_off and state_name(site) in self._catalog.current:
            return 0.0
        return tenants.policy_of(bucket).keep_s or DEFAULT_HISTORY_S
