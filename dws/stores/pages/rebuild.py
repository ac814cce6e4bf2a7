"""Rebuilds a page store's index from its segments, and takes back the pages of stores in `aside/`.

    store.mdb.damaged          the old index, while a rebuild is unfinished
    aside/<number>/            a store that an earlier release has set aside, or that a rebuild has kept
    aside/<number>/taken-back  exists once the readable pages are in the server's store again

A rebuild keeps the old store, as hard links, if the segments may lack metadata: they are damaged too, or not
yet migrated. Both procedures start again if the process is killed.
"""

import logging
import os
import shutil
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Final

import lmdb
from msgspec.structs import replace

from dws.errors import Refused
from dws.primitives.grouping import grouped
from dws.protocol.limits import INLINE_MAX_BYTES, MANIFEST_BUCKETS
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.checked_files import entries_of, exists
from dws.runtime.files.store_directory import (
    ASIDE_NAME,
    RESERVE_NAME,
    SEGMENTS_NAME,
    STORE_NAME,
    make_directory,
    open_environment,
    sync_directory,
)
from dws.stores.interface import Blob, DiscardStaged, Identity, Remember, StoreBatch
from dws.stores.lmdb_space import is_out_of_space
from dws.stores.pages.page_files import PageFiles
from dws.stores.pages.page_store import LmdbPageStore
from dws.stores.pages.page_tables import open_tables
from dws.stores.pages.recovery import resume, write_checkpoint
from dws.stores.pages.segment_scan import (
    StoredPage,
    identity_in,
    noting_read_errors,
    page_count_in,
    read_content,
    readable_pages,
)
from dws.stores.pages.segments import Segments, sizes_in
from dws.stores.repairs import report_repair

_log = logging.getLogger("dws.store")

DAMAGED_INDEX: Final = f"{STORE_NAME}.damaged"
_TAKEN_BACK: Final = "taken-back"
#: The balancer refuses a start count that it has seen, and the segments may lack the last starts.
_SKIPPED_STARTS: Final = 1 << 12
_BATCH_PAGES: Final = 128


def rebuild_index(path: Path, reason: str) -> None:
    """Replace the index of the store at `path`. The caller must hold the directory's lock."""
    _log.warning("%s: rebuilding the index from the segments: %s", path, reason)
    index, old = path / STORE_NAME, path / DAMAGED_INDEX
    if not exists(old):
        index.touch()
        index.rename(old)
    index.unlink(missing_ok=True)
    (path / f"{STORE_NAME}-lock").unlink(missing_ok=True)
    sync_directory(path)
    try:
        is_complete = _replay_all(path)
    except (OSError, lmdb.Error) as error:
        if not is_out_of_space(error, path):
            raise
        index.unlink(missing_ok=True)
        raise Refused(f"{path}: the disk is too full to rebuild the index; free some space") from error
    if is_complete:
        old.unlink()
        report_repair(path, f"{STORE_NAME} was damaged ({reason}), and was rebuilt from the segments")
    else:
        _keep_aside(path)
    sync_directory(path)


def _replay_all(path: Path) -> bool:
    """Create the index. Return False if the store may have content that the segments do not describe."""
    with (
        open_environment(path / STORE_NAME, map_bytes=1 << 40, databases=8, readahead=False) as environment,
        closing(Segments(path / SEGMENTS_NAME, path / RESERVE_NAME)) as segments,
    ):
        tables, files = open_tables(environment), PageFiles(path / "pages")
        known = resume(environment, tables, segments, is_rebuild=True)
        identity = known.identity or identity_in(path / DAMAGED_INDEX) or Identity(os.urandom(16), 0)
        identity = replace(identity, incarnation=identity.incarnation + (_SKIPPED_STARTS << 32))
        # The new index cannot restore the lost frames. `take_back` reports the lost pages.
        damaged, segments.damaged = segments.damaged, set()
        segments.outdated |= damaged
        write_checkpoint(environment, tables, known._replace(identity=identity), segments)
        with environment.begin(db=tables.records) as txn:
            keys = (key for bucket in range(MANIFEST_BUCKETS) for key in files.keys_in(bucket))
            has_unknown = not all(map(txn.get, keys)) or sizes_in(segments.directory) != segments.sizes
        return known.is_migrated and not damaged and not has_unknown


def _keep_aside(path: Path) -> None:
    aside = path / ASIDE_NAME
    unfinished = aside / "linking"
    if unfinished.exists():
        shutil.rmtree(unfinished)
    make_directory(unfinished)
    for name in (SEGMENTS_NAME, "pages"):
        shutil.copytree(path / name, unfinished / name, symlinks=True, copy_function=os.link)
    os.link(path / DAMAGED_INDEX, unfinished / STORE_NAME)
    for directory, _, _ in os.walk(unfinished):
        sync_directory(Path(directory))
    unfinished.rename(next(each for number in count(1) if not (each := aside / str(number)).exists()))
    sync_directory(aside)
    (path / DAMAGED_INDEX).unlink()


def take_back(store: LmdbPageStore) -> None:
    """Add the intact pages of the stores in `aside/` to a store that is not serving yet.

    Only the catalog makes a page visible, so the balancer deletes the pages that were removed meanwhile.
    """
    for old in entries_of(store.path / ASIDE_NAME):
        if old.name.isdecimal() and exists(old / "pages") and not exists(old / _TAKEN_BACK):
            try:
                with noting_read_errors() as read_errors:
                    _take_back(store, old, read_errors)
            except (OSError, Refused) as error:
                store.commit([DiscardStaged(list(range(_BATCH_PAGES)))])
                _log.error("cannot take back the pages in %s; the next start tries again: %s", old, error)


def _take_back(store: LmdbPageStore, old: Path, read_errors: list[OSError]) -> None:
    theirs = (found := identity_in(old / STORE_NAME)) or store.identity
    if not store.identity.cluster:
        start = theirs.start_epoch, theirs.start_nonce
        store.commit([Remember(theirs.cluster, *start, theirs.decision, theirs.buckets_stamp)])
    if theirs.cluster not in (b"", store.identity.cluster):
        raise Refused(f"they belong to another cluster, {theirs.cluster.hex()}")
    _log.warning("taking back the pages in %s", old)
    before, lost = store.usage().pages, page_count_in(old / STORE_NAME)
    is_counted = lost > 0
    for pages in grouped(readable_pages(old), _BATCH_PAGES):
        lost -= len(pages)
        if not (found or store.identity.cluster):
            raise Refused("this server has not joined its cluster yet")
        missing = (it for it in pages if store.record(it.record.name, it.record.version) is None)
        blobs = [_blob(store, old, handle, page) for handle, page in enumerate(missing)]
        [result] = store.commit([StoreBatch(blobs, store.identity.incarnation, store.identity.start_epoch)])
        if result.code:
            raise Refused(result.text)
    if not read_errors:  # otherwise the next start tries again
        write_atomic(old / _TAKEN_BACK, "")
    gone = f"this server's copies of the files that were hit ({lost:,})" if lost > 0 else ""
    report_repair(
        store.path,
        f"the damaged store in {old} was read, and {store.usage().pages - before:,} missing files were taken "
        "back. If `dws lost ls` lists files, try `dws salvage` before you delete that directory",
        gone if is_counted else "possibly some of this server's copies, because their index is unreadable",
    )


def _blob(store: LmdbPageStore, old: Path, handle: int, page: StoredPage) -> Blob:
    if page.record.size <= INLINE_MAX_BYTES:
        return Blob(page.record, read_content(old, *page), handle)
    store.stage_files(handle, page.slices(old))
    return Blob(page.record, None, handle, page.location)
