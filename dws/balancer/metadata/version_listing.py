"""Answers requests to list page versions. Each request examines a limited number of pages."""

from collections.abc import Iterator
from itertools import dropwhile, islice
from typing import Final

from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.entries import kept_key
from dws.balancer.metadata.name_index import AFTER_FOLDER
from dws.protocol.messages import NULL_VERSION, PageVersion, Revision, VersionList, Versions, View
from dws.protocol.names import RESERVED_PREFIX

#: The most names that one request takes from the indexes. Lookups wait for that long.
_EXAMINED_MAX: Final = 4_000
#: The names taken at once. The rest of them is discarded whenever a folder is skipped.
_CHUNK: Final = 1_000
_FOLDER_CHUNK: Final = 16


def order_names(catalog: Catalog) -> bool:
    """Do one step of sorting for `names_from`. Return True if nothing is left to sort."""
    return catalog.order_names() and catalog.history.order_names()


def names_from(catalog: Catalog, prefix: str, after: str, limit: int) -> list[str]:
    """Return the next names of pages that exist or have a history. Fewer than `limit` mean the end."""
    current, past = catalog.names_from(prefix, after, limit), catalog.history.names_from(prefix, after, limit)
    return sorted({*current[0], *past[0]})[:limit]


def revisions_of(catalog: Catalog, name: str) -> Iterator[Revision]:
    """Yield all versions and delete markers of a page, newest first."""
    if (visible := catalog.visible(name)) is not None:
        yield catalog.history.current.get(name) or Revision(visible[0])
    if name in catalog.history.past:
        yield from reversed(catalog.history.past[name].values())


def list_versions(catalog: Catalog, request: Versions, wall: float) -> VersionList:
    """Return the reply to a request. Unless it is for one page, `order_names` must have returned True."""
    lister = _Lister(catalog, request, wall)
    if request.exact:
        lister.add_page(request.prefix, request.after_version)
    else:
        lister.add_pages()
    return lister.reply


class _Lister:
    def __init__(self, catalog: Catalog, request: Versions, wall: float) -> None:
        self._catalog = catalog
        self._request = request
        self._forgotten: list[str] = []
        self.reply = VersionList([], [], False, request.after, request.after_version, wall, self._forgotten)

    def add_pages(self) -> None:
        request, reply = self._request, self.reply
        prefix, position = request.prefix, request.after
        if request.after_version and position.startswith(prefix) and not self._folder_of(position):
            self.add_page(position, request.after_version)
        chunk = _FOLDER_CHUNK if request.delimiter else _CHUNK
        for _ in range(_EXAMINED_MAX // chunk):
            names = [] if reply.more else names_from(self._catalog, prefix, position, chunk)
            if not names:
                return
            position = self._add_chunk(names)
        reply.more = True

    def _add_chunk(self, names: list[str]) -> str:
        """Add pages and folders until the reply is full or a folder is skipped. Return where to continue."""
        reply = self.reply
        for name in names:
            if name.startswith(RESERVED_PREFIX) and self._request.view is not View.LOST:
                return RESERVED_PREFIX + AFTER_FOLDER
            folder = self._folder_of(name)
            if not folder:
                self.add_page(name, 0)
            elif folder == self._request.after:
                return folder + AFTER_FOLDER
            elif next(self._selected(name), None) is None:
                reply.after, reply.after_version = name, 0
            else:
                if not self._is_full():
                    reply.folders.append(folder)
                    reply.after, reply.after_version = folder, 0
                return folder + AFTER_FOLDER
            if reply.more:
                break
        return names[-1]

    def _folder_of(self, name: str) -> str:
        prefix, delimiter = self._request.prefix, self._request.delimiter
        at = name.find(delimiter, len(prefix)) if delimiter else -1
        return name[: at + len(delimiter)] if at >= 0 else ""

    def _is_full(self) -> bool:
        """Return True, and note that more follows, if the reply has no room for another entry."""
        reply = self.reply
        reply.more = len(reply.versions) + len(reply.folders) + len(self._forgotten) == self._request.limit
        return reply.more

    def add_page(self, name: str, after_version: int) -> None:
        catalog, reply = self._catalog, self.reply
        if self._request.view is View.CHANGED and self._is_forgotten(name):
            if self._is_full():
                return
            self._forgotten.append(name)
        revisions = self._selected(name)
        # If that version is gone, the page starts again: a client that deletes what it lists misses nothing.
        if after_version and any(_is_named(each, after_version) for each in self._selected(name)):
            revisions = islice(dropwhile(lambda each: not _is_named(each, after_version), revisions), 1, None)
        current, _ = catalog.visible(name) or (0, b"")
        latest = 0
        for revision in revisions:
            if self._is_full():
                return
            if revision.is_listed and not latest:
                latest = next(each.version for each in revisions_of(catalog, name) if each.is_listed)
            key = name if revision.is_current else kept_key(name, revision.version)
            record = None if revision.is_marker else catalog.pages[key].record(name)
            is_latest = revision.version == latest
            reply.versions.append(PageVersion(name, revision, record, current, is_latest))
            reply.after, reply.after_version = name, revision.version
        reply.after, reply.after_version = name, 0

    def _selected(self, name: str) -> Iterator[Revision]:
        """Return the revisions of a page that the request asks for, newest first."""
        request = self._request
        revisions = revisions_of(self._catalog, name)
        if request.view is View.LISTED:
            revisions = (each for each in revisions if each.is_listed)
        elif request.view is View.ALL:
            revisions = (each for each in revisions if not each.is_marker)
        elif request.view is View.DELETED:
            revisions = (each for each in revisions if _was_deleted_since(each, request.at))
        elif request.view is View.LOST:
            revisions = (each for each in revisions if self._is_lost(name, each))
        else:
            revisions = self._at_time(name)
        if request.exact and request.version:
            return islice((each for each in revisions if _is_named(each, request.version)), 1)
        return revisions

    def _is_lost(self, name: str, revision: Revision) -> bool:
        group = self._catalog.group_of(name if revision.is_current else kept_key(name, revision.version))
        return group is not None and not group.holders

    def _at_time(self, name: str) -> Iterator[Revision]:
        at = self._request.at
        then = next((each for each in revisions_of(self._catalog, name) if each.was_current_at(at)), None)
        if then is not None:
            if self._request.view is View.AT or not then.is_current:
                yield then
        elif self._request.view is View.CHANGED and name in self._catalog.packed:
            if not self._is_forgotten(name):
                yield next(revisions_of(self._catalog, name))

    def _is_forgotten(self, name: str) -> bool:
        """Return True if the page existed at the requested time, but its version of that time is gone."""
        at, existed = self._request.at, False
        for each in revisions_of(self._catalog, name):
            if each.was_current_at(at):
                return False
            existed = existed or (each.page_since is not None and each.page_since <= at < each.since)
        return existed


def _was_deleted_since(revision: Revision, at: float) -> bool:
    """Return True if a version was noncurrent at a time, and has left S3's list since."""
    stored_at = (revision.earlier[0] if revision.earlier else revision).since
    return stored_at <= at < revision.dropped_at and not revision.was_current_at(at)


def _is_named(revision: Revision, version: int) -> bool:
    return revision.is_null and revision.is_listed if version == NULL_VERSION else revision.version == version
