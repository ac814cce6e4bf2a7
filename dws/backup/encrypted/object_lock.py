"""Keeps all backups under the Object Lock of their bucket.

A bucket locks an object for a period from its upload, but a pack is needed for as long as any backup refers
to it. Each run therefore makes sure that every needed object stays locked for that period from now.
"""

from collections.abc import Set
from concurrent.futures import Executor
from functools import partial
from typing import Final

from msgspec import Struct

from dws.backup.base.reporter import Reporter
from dws.backup.encrypted.layout import RETENTION
from dws.backup.encrypted.metadata import MetadataStore
from dws.backup.encrypted.parallel import run_ahead
from dws.backup.stores.interface import DefaultRetention, StoreDenied
from dws.errors import IntegrityError

#: Locks are extended by this multiple of the period, so that most runs extend only those of new objects.
_MARGIN: Final = 1.25


class Protection(Struct, frozen=True):
    """The needed objects that were stored before `stored_before` are locked until `until`."""

    mode: str = ""
    until: float = 0.0
    stored_before: float = 0.0

    def renewed(self, wanted: DefaultRetention, now: float) -> "Protection":
        """Return this protection if it is still enough, or else a new one that covers no object yet."""
        if self.mode == wanted.mode and wanted.period_s <= self.until - now <= wanted.period_s * _MARGIN:
            return self
        return Protection(wanted.mode, now + wanted.period_s * _MARGIN)


def extend_locks(metadata: MetadataStore, names: Set[str], pool: Executor, reporter: Reporter) -> None:
    """Lock these objects for the bucket's default retention period from now, if the bucket has one."""
    store = metadata.store
    try:
        protection = metadata.get(RETENTION, Protection)
    except IntegrityError:
        protection = Protection()
    try:
        wanted = store.default_retention()
    except StoreDenied as error:
        if protection.mode:
            raise
        reporter.warn(f"if the bucket has Object Lock, its locks are not extended: {error}")
        return
    if wanted is None:
        if protection.mode:
            reporter.warn(f"{store.location} has lost its default retention, so new backups are not locked")
        return
    stored = {each.name: each.modified for each in store.list() if each.name in names}
    # A host's wrong clock must not lock objects for years, so the time is that of the newest snapshot.
    now = max(stored.values())
    protection = protection.renewed(wanted, now)
    due = [name for name, modified in stored.items() if modified >= protection.stored_before]
    reporter.begin("extend the locks", len(due), unit="file")
    for _, request in run_ahead(pool, partial(store.retain, mode=wanted.mode, until=protection.until), due):
        request.result()
        reporter.advance()
    metadata.put(RETENTION, Protection(wanted.mode, protection.until, now))
