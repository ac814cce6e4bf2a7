"""Lists pages or their versions by name, one result page at a time, and finds versions by S3 version id.

Lookups have priority, so listings run in steps, one per Tick, and request the next Tick immediately. A lookup
waits for at most one step or one reply's records. A reply without a delimiter is a consistent snapshot. A
reply with a delimiter may take several steps, between which pages can change.

The audit log and the last uses of access keys are listed only under their own prefixes. Every deploy adds to
the log, and programs that copy or remove all pages must not trip over it.

A version has its own id, and may have a former id from the backup or the store that it came from. Any writer
can ask for a former id, so the first version that had an id decides which bytes the id stands for.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from heapq import merge
from itertools import groupby, islice
from math import inf
from operator import itemgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from dws.catalog.catalog import Catalog
from dws.catalog.current_pages import AFTER_FOLDER, OUTDATED_ENTRY, SITE_STATE
from dws.catalog.entries import Entry
from dws.catalog.layout import HISTORY, LISTED, NULLS
from dws.catalog.tables import DamagedCatalog
from dws.errors import BadRequest
from dws.protocol.effects import Answer, Effects
from dws.protocol.extras import former_id_in, pack_extra, with_former_id
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import (
    NULL_VERSION,
    List,
    Listing,
    PageVersion,
    Record,
    Revision,
    VersionList,
    Versions,
    View,
)
from dws.protocol.names import CONFIG_PREFIX, RESERVED_PREFIX, UNLISTED_PREFIXES, format_version
from dws.protocol.version_ids import own_version
from dws.tenancy.config import top_folder

#: The most kept versions that are examined for one id. A version that is deleted and restored again adds one.
_CLAIMANTS_MAX: Final = 16

#: The most names that one request examines, and the most versions per step. Lookups wait for that long.
_EXAMINED_MAX: Final = 4_000
#: A long history is examined for this many versions between two looks at the time budget.
_PACE_VERSIONS: Final = 128


def is_named(entry: Entry, version: int) -> bool:
    revision = entry.revision
    return revision.is_null and revision.is_listed if version == NULL_VERSION else entry.version == version


def find_by_number(catalog: Catalog, name: str, current: Entry | None, version: int) -> Entry | None:
    """Return the entry with this version number, or the null version. `current` is the page's entry."""
    if current is not None and is_named(current, version):
        return current
    if version == NULL_VERSION:
        return next(catalog.history.newest_first(name, NULLS), None)
    return catalog.history.get(name, version)


def find_by_id(catalog: Catalog, name: str, current: Entry | None, version_id: str) -> Entry | None:
    """Return the entry that answers to an id. A restored copy stands in for a deleted or lost original."""
    claimants = list(islice(catalog.history.with_former_id(name, version_id), _CLAIMANTS_MAX))
    if current is not None and former_id_in(current.packed_extra, name) == version_id:
        claimants = sorted([*claimants, current], key=lambda it: it.version)
    if own := find_by_number(catalog, name, current, own_version(version_id)):
        claimants.insert(0, own)
    copies = [it for it in claimants if it.digest == claimants[0].digest]
    if len(copies) > 1:
        copies.sort(key=lambda it: (not it.revision.is_listed, catalog.is_lost(name, it.version)))
    return next(iter(copies), None)


def shown_former_id(catalog: Catalog, name: str, current: Entry | None, entry: Entry) -> str:
    """Return the former id of an entry if the entry answers to it, or else ""."""
    former_id = former_id_in(entry.packed_extra, name)
    found = find_by_id(catalog, name, current, former_id) if former_id else None
    return former_id if found and found.version == entry.version else ""


def claims_taken_id(catalog: Catalog, record: Record) -> bool:
    """Return True if a new version asks for a former id that must stay with another version."""
    name = record.name
    if (owner := find_by_id(catalog, name, catalog.current.get(name), record.former_id)) is None:
        return False
    if owner.digest != record.digest:
        return True
    return owner.revision.is_listed and not catalog.groups.is_lost(name, owner.version)


def identified(catalog: Catalog, record: Record, former_id: str) -> Record:
    """Return the record of a stored version with a former id. Raises BadRequest."""
    changed = replace(record, packed_extra=pack_extra(with_former_id(record.extra, record.name, former_id)))
    if record.former_id:
        reason = f"it already has the id {record.former_id[:80]!r}"
    elif not changed.former_id:
        reason = "the id is not printable ASCII, or the version's metadata has no room for it"
    elif claims_taken_id(catalog, changed):
        reason = "the id is in use"
    else:
        return changed
    raise BadRequest(f"cannot give the id {former_id[:80]!r} to a version of {record.name}: {reason}")


class _Page(NamedTuple):
    name: str
    current: Entry | None
    may_have_past: bool


def _pages(catalog: Catalog, prefix: str, after: str, table: bytes) -> Iterator[_Page]:
    """Yield the pages that exist, or have rows in the table HISTORY or LISTED."""
    past: Iterator[tuple[str, Entry | None]] = (
        (it, None) for it in catalog.history.names(prefix, after, table)
    )
    for name, same in groupby(
        merge(catalog.current.scan(prefix, after), past, key=itemgetter(0)), itemgetter(0)
    ):
        entries = [entry for _, entry in same]
        yield _Page(name, entries[0], entries[-1] is None)


def names_from(catalog: Catalog, prefix: str, after: str, table: bytes = HISTORY) -> Iterator[str]:
    """Yield the names of the pages that exist, or have rows in the table HISTORY or LISTED."""
    return (page.name for page in _pages(catalog, prefix, after, table))


def entries_of(catalog: Catalog, name: str, table: bytes = HISTORY) -> Iterator[Entry]:
    """Yield a page's current version, and then its entries in HISTORY or LISTED, newest first."""
    return _entries(catalog, _Page(name, catalog.current.get(name), True), table)


def revisions_of(catalog: Catalog, name: str) -> Iterator[Revision]:
    """Yield all versions and delete markers of a page, newest first."""
    return (entry.revision for entry in entries_of(catalog, name))


def _entries(catalog: Catalog, page: _Page, table: bytes, after: Entry | None = None) -> Iterator[Entry]:
    if page.current is not None and after is None:
        yield page.current
    if page.may_have_past:
        position = None if after is None or after is page.current else after.revision
        yield from catalog.history.newest_first(page.name, table, position)


def list_versions(catalog: Catalog, request: Versions, wall: float) -> Iterator[VersionList | None]:
    """Yield None after each step of a search through a long history, and finally the reply to a request."""
    lister, name = _Lister(catalog, request, wall), request.prefix
    if not request.exact:
        yield from lister.add_pages()
    elif "\0" not in name:
        yield from lister.add_page(_Page(name, catalog.current.get(name), True), request.after_version)
    yield lister.reply


class _Lister:
    def __init__(self, catalog: Catalog, request: Versions, wall: float) -> None:
        self._catalog = catalog
        self._request = request
        self._table = LISTED if request.view is View.LISTED else HISTORY
        self._forgotten: list[str] = []
        self._examined = 0
        self._has_paused = False
        self.reply = VersionList([], [], False, request.after, request.after_version, wall, self._forgotten)

    def add_pages(self) -> Iterator[None]:
        request, reply, catalog = self._request, self.reply, self._catalog
        prefix, after = request.prefix, request.after
        if (
            request.after_version
            and after.startswith(prefix)
            and not ("\0" in after or self._folder_of(after))
        ):
            yield from self.add_page(_Page(after, catalog.current.get(after), True), request.after_version)
        pages = self._pages_after(after)
        for _ in catalog.paced(range(_EXAMINED_MAX)):
            # After a pause, the pages that have been read ahead are out of date.
            if reply.more or self._has_paused or self._examined > _EXAMINED_MAX:
                break
            if (page := next(pages, None)) is None:
                return
            if skipped := (yield from self._add_page_or_folder(page)):
                pages = self._pages_after(skipped + AFTER_FOLDER)
        reply.more = True

    def _pages_after(self, after: str) -> Iterator[_Page]:
        catalog, prefix = self._catalog, self._request.prefix
        if not self._request.only_removed:
            return _pages(catalog, prefix, after, self._table)
        names = catalog.history.names(prefix, after, self._table)
        return (_Page(it, catalog.current.get(it), True) for it in names)

    def _add_page_or_folder(self, page: _Page) -> Generator[None, None, str]:
        """Add a page, or the folder that stands for it. Return the folder to skip, if there is one."""
        reply = self.reply
        if page.name.startswith(RESERVED_PREFIX) and self._request.view is not View.LOST:
            return RESERVED_PREFIX
        if not (folder := self._folder_of(page.name)):
            if self._request.only_folders or (self._request.only_removed and page.current):
                reply.after, reply.after_version = page.name, 0
            else:
                yield from self.add_page(page, 0)
        elif folder != self._request.after:
            if self._request.view is View.ALL and folder == f"/{top_folder(folder)}/":
                # The counters spare a search through the folder's delete markers.
                kept_count = self._catalog.tenants.usage_of(top_folder(folder)).kept_versions
                if not (kept_count or any(self._catalog.current.scan(folder))):
                    reply.after, reply.after_version = folder, 0
                    return folder
            elif not (yield from self._select(page, 0, 1))[0]:
                reply.after, reply.after_version = page.name, 0
                return ""
            if self._make_room(1):
                reply.folders.append(folder)
                reply.after, reply.after_version = folder, 0
        return folder

    def _folder_of(self, name: str) -> str:
        prefix, delimiter = self._request.prefix, self._request.delimiter
        at = name.find(delimiter, len(prefix)) if delimiter else -1
        return name[: at + len(delimiter)] if at >= 0 else ""

    def _make_room(self, wanted: int) -> int:
        """Return how many of the wanted entries fit in the reply. If not all do, note that more follows."""
        reply = self.reply
        room = self._request.limit - len(reply.versions) - len(reply.folders) - len(self._forgotten)
        reply.more = wanted > room
        return min(wanted, room)

    def add_page(self, page: _Page, after_version: int) -> Iterator[None]:
        reply, name, latest = self.reply, page.name, page.current
        limit = self._request.limit - len(reply.versions) + 1
        selected, is_forgotten = yield from self._select(page, after_version, limit)
        if is_forgotten:
            if not self._make_room(1):
                return
            self._forgotten.append(name)
        if latest is None and any(entry.revision.is_listed for entry in selected):
            latest = next(_entries(self._catalog, page, LISTED), None)
        current = page.current.version if page.current else 0
        for entry in selected[: self._make_room(len(selected))]:
            record = None if (revision := entry.revision).is_marker else entry.record(name)
            is_latest = latest is not None and entry.version == latest.version
            former_id = shown_former_id(self._catalog, name, page.current, entry)
            reply.versions.append(PageVersion(name, revision, record, current, is_latest, former_id))
            reply.after, reply.after_version = name, entry.version
        if not reply.more:
            reply.after, reply.after_version = name, 0

    def _select(
        self, page: _Page, after_version: int, limit: int
    ) -> Generator[None, None, tuple[list[Entry], bool]]:
        """Return a page's entries that the request asks for, newest first, and whether it is forgotten."""
        request, is_forgotten = self._request, False
        wanted, named = request.version if request.exact else 0, None
        if request.exact and request.version_id:
            if (named := find_by_id(self._catalog, page.name, page.current, request.version_id)) is None:
                return [], False
            wanted = named.version
        if request.view in (View.AT, View.CHANGED):
            only, is_forgotten = yield from self._at_time(page)
        elif wanted:
            # A version that answers to its own id has just been read by its number.
            known = named if named and request.version_id == format_version(wanted) else None
            only = self._find(page, wanted, known)
        else:
            # If that version is gone, the page starts again: a client that deletes what it lists misses none.
            after = self._find(page, after_version) if after_version else None
            return (yield from self._filter(page, after, limit)), False
        if only is None or is_named(only, after_version) or (wanted and not is_named(only, wanted)):
            return [], is_forgotten
        return [only], is_forgotten

    def _filter(self, page: _Page, after: Entry | None, limit: int) -> Generator[None, None, list[Entry]]:
        selected: list[Entry] = []
        for entry in self._with_pauses(_entries(self._catalog, page, self._table, after)):
            if entry is None:
                yield None
            elif self._is_in_view(page.name, entry):
                selected.append(entry)
                if len(selected) == limit:
                    break
        return selected

    def _at_time(self, page: _Page) -> Generator[None, None, tuple[Entry | None, bool]]:
        """Return the entry to list, and True if the page existed at the time, but that version is gone."""
        at, wants_changes, existed = self._request.at, self._request.view is View.CHANGED, False
        for entry in self._with_pauses(_entries(self._catalog, page, HISTORY)):
            if entry is None:
                yield None
            elif (revision := entry.revision).was_current_at(at):
                return None if wants_changes and revision.is_current else entry, False
            else:
                existed |= revision.page_since is not None and revision.page_since <= at < revision.since
        return page.current if wants_changes and not existed else None, wants_changes and existed

    def _with_pauses(self, entries: Iterable[Entry]) -> Iterator[Entry | None]:
        """Yield the entries of one page, and None whenever the step must end."""
        for count, entry in enumerate(entries, 1):
            self._examined += 1
            yield entry
            if count % _EXAMINED_MAX == 0 or (count % _PACE_VERSIONS == 0 and self._catalog.is_slow()):
                self._has_paused = True
                yield None

    def _find(self, page: _Page, version: int, known: Entry | None = None) -> Entry | None:
        """Return one version of a page, if the requested view has it."""
        entry = known or find_by_number(self._catalog, page.name, page.current, version)
        return entry if entry is not None and self._is_in_view(page.name, entry) else None

    def _is_in_view(self, name: str, entry: Entry) -> bool:
        if self._table is LISTED:
            return entry.revision.is_listed
        match self._request.view:
            case View.DELETED:
                return _was_deleted_since(entry.revision, self._request.at)
            case View.LOST:
                return self._catalog.groups.is_lost(name, entry.version)
        return not entry.revision.is_marker


def _was_deleted_since(revision: Revision, at: float) -> bool:
    """Return True if a version was noncurrent at a time, and has left S3's list since."""
    stored_at = (revision.earlier[0] if revision.earlier else revision).since
    return stored_at <= at < revision.dropped_at and not revision.was_current_at(at)


#: The names that a request with a suffix examines. This takes about as long as a full reply.
_SEARCHED_MAX: Final = 4_000
#: The names that a listing takes between two looks at its time budget.
_PACE_NAMES: Final = 32
#: Yields None after each step of a request, and finally its reply.
_Steps = Iterator[Listing | VersionList | None]


def _check_versions(records: list[Record], expected: dict[str, int]) -> None:
    """Raise DamagedCatalog if a listing of the configuration, which gateways enforce, is outdated."""
    if expected != {record.name: record.version for record in records}:
        raise DamagedCatalog(OUTDATED_ENTRY)


class Listings:
    """A queue of requests to list page names, served in small steps so that lookups are not delayed."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._waiting: deque[tuple[int, _Steps]] = deque()
        """Unfinished list requests, bounded by the limit on pending requests."""
        self._listed = 0
        """The number of names listed since the last step."""
        self.due = inf

    def asked(self, token: int, message: List, now: float) -> Effects:
        if message.since is not None and (changes := self._config_changes(message, message.since)):
            return [Answer(token, changes)]
        is_search = message.suffix and not message.delimiter
        return self._serve(token, self._search(message) if is_search else self._list(message), now)

    def asked_versions(self, token: int, message: Versions, wall: float, now: float) -> Effects:
        steps = list_versions(self._catalog, message, wall)
        if message.exact:
            return self._advance(token, steps, now)
        effects = self._serve(token, steps, now)
        self._listed += LIST_MAX_ENTRIES
        return effects

    def _serve(self, token: int, steps: _Steps, now: float) -> Effects:
        if not self._waiting and self._listed < LIST_MAX_ENTRIES and not self._catalog.is_slow():
            return self._advance(token, steps, now)
        return self._enqueue(token, steps, now)

    def _enqueue(self, token: int, steps: _Steps, now: float) -> Effects:
        self._waiting.append((token, steps))
        self.due = now
        return []

    def _advance(self, token: int, steps: _Steps, now: float) -> Effects:
        reply = next(steps)
        return self._enqueue(token, steps, now) if reply is None else [Answer(token, reply)]

    def step(self, now: float) -> Effects:
        self._listed = 0
        effects = self._advance(*self._waiting.popleft(), now) if self._waiting else []
        self.due = now if self._waiting else inf
        return effects

    def _list(self, message: List) -> _Steps:
        listing, has_paused = Listing([], False, [], message.delimiter), False
        while not self._fill(listing, message, self._catalog.is_slow):
            has_paused = True
            yield None
        if has_paused and not message.delimiter:
            # The rows are in memory now, so they can be read again at one moment.
            self._fill(listing := Listing([], False, [], ""), message, lambda: False)
        self._listed += len(listing.records) + len(listing.folders)
        if message.prefix == CONFIG_PREFIX and not message.delimiter:
            self._check_config(listing, message.after)
            listing.config = self._catalog.tenants.checksum
        yield listing

    def _config_changes(self, message: List, since: int) -> Listing | None:
        """Return what has changed in the configuration, or None if the request needs an ordinary listing."""
        tenants = self._catalog.tenants
        is_whole = message == List(CONFIG_PREFIX, "", message.limit, since=since)
        if not is_whole or (names := tenants.changed_since(since)) is None or len(names) > message.limit:
            return None
        records = [entry.record(name) for name in sorted(names) if (entry := self._catalog.current.get(name))]
        _check_versions(records, {name: tenants.versions[name] for name in tenants.versions.keys() & names})
        gone = sorted(names.difference(it.name for it in records))
        return Listing(records, False, config=tenants.checksum, gone=gone)

    def _check_config(self, listing: Listing, after: str) -> None:
        last, versions = listing.last if listing.more else AFTER_FOLDER, self._catalog.tenants.versions
        _check_versions(listing.records, {name: it for name, it in versions.items() if after < name <= last})

    def _fill(self, listing: Listing, message: List, is_slow: Callable[[], bool]) -> bool:
        """Add the next pages and folders to a reply. Return True if the reply is complete."""
        remaining = self._entries(message.prefix, listing.last or message.after, message.delimiter)
        room = message.limit - len(listing.records) - len(listing.folders)
        while some := list(islice(remaining, min(room, _PACE_NAMES))):
            room -= len(some)
            for found in some:
                if isinstance(found, str):
                    listing.folders.append(found)
                else:
                    listing.records.append(found)
            if room and len(some) == _PACE_NAMES and is_slow():
                return False
        listing.more = any(remaining)
        return True

    def _search(self, message: List) -> _Steps:
        """Reply with the pages that have the suffix, and the last page examined, to continue from."""
        remaining = self._entries(message.prefix, message.after, "")
        if message.suffix == SITE_STATE:
            remaining = self._catalog.current.site_states(message.prefix, message.after)
        examined = [
            it for it in islice(self._catalog.paced(remaining), _SEARCHED_MAX) if not isinstance(it, str)
        ]
        self._listed += len(examined)
        found = [it for it in examined if it.name.endswith(message.suffix) or it is examined[-1]]
        yield Listing(found[: message.limit], len(found) > message.limit or any(remaining), [], "")

    def _entries(self, prefix: str, after: str, delimiter: str) -> Iterator[Record | str]:
        """Yield records and the names of folders, without the logs that `prefix` does not name."""
        logs = tuple(log for log in UNLISTED_PREFIXES if log.startswith(prefix) and log != prefix)
        return self._catalog.current.listing(prefix, after, delimiter, logs)
