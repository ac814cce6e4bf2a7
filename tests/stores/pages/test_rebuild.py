"""After one fault in any of its files, a page store loses only the pages whose content was hit."""

import errno
import os
import random
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from dws.errors import Refused
from dws.protocol.names import ROSTER_PAGE
from dws.stores.interface import Blob, Damaged, Remember, SetAside
from dws.stores.pages import page_store, rebuild, recovery, segments
from dws.stores.pages.consistency_check import look, walk
from dws.stores.pages.lifecycle import StoreLifecycle, Walk
from dws.stores.pages.page_store import LmdbPageStore
from dws.stores.pages.page_tables import IndexDamaged, inline_key, record_key
from dws.stores.pages.segment_scan import StoredPage, _sorted_statements, read_content
from dws.stores.pages.segments import unpack_extent
from tests.stores.earlier_stores import ARCHIVES, PAGES, SELF_DESCRIBING, WITH_FRAGMENTS, unpack
from tests.stores.interruptions import failing
from tests.stores.pages.samples import (
    CLUSTER,
    EPOCH,
    INLINE,
    QUOTA,
    change,
    content,
    dropping,
    put,
    record_of,
    spoil,
    spoil_byte,
    storing,
    verify,
    whole_manifest,
)

Pages = dict[tuple[str, int], bytes | None]
BLOCK = 4096
LOOK = partial(look, within_s=60)
OWN = {ROSTER_PAGE: 500, "/www/_dws-releases/state": INLINE + 1}


@contextmanager
def started(path: Path, check: Walk = LOOK) -> Iterator[LmdbPageStore]:
    life = StoreLifecycle(path, check)
    try:
        with closing(LmdbPageStore(path, quota_bytes=QUOTA, lock=life.lock, clock=count().__next__)) as store:
            rebuild.take_back(store)
            yield store
    finally:
        life.end()


def settle(store: LmdbPageStore) -> Pages:
    """Do what the scrubber and the idle writer do, and return all pages."""
    for _ in range(2):
        store.scrub_frames(10_000)
        store.commit([SetAside([Damaged(it.name, it.version, 0, "") for it in whole_manifest(store, 100)])])
        assert any(store.rest() is None for _ in range(1000))
    return {(it.name, it.version): store.get(it.name, it.version) for it in whole_manifest(store, 100)}


def stored_pages(path: Path) -> list[StoredPage]:
    """Return the undeleted pages that the segments alone describe."""
    last = {it.key: it for it in _sorted_statements(path, None)}
    return [StoredPage(it.record, it.extent) for it in last.values() if it.record]


def described(path: Path) -> Pages:
    return {(it.record.name, it.record.version): read_content(path, *it) for it in stored_pages(path)}


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 12_000)
    monkeypatch.setattr(recovery, "_REPLAYED_BYTES", 5_000)
    return tmp_path / "web-1"


@pytest.fixture
def pages(path: Path) -> Pages:
    """Fill a store so that compaction has moved pages and has deleted segments with tombstones."""
    rng = random.Random(1)
    with started(path) as store:
        store.commit([Remember(CLUSTER, EPOCH, 5, 0)])
        for name, size in (OWN | {"/large": INLINE + 1, "/small": 700, "/empty": 0}).items():
            put(store, name, 1, size)
        for version in range(2, 90):
            put(store, "/page", version, 1500)
            if version > 20:
                store.commit([dropping(store, ("/page", version - 1 if version % 5 else rng.randrange(20)))])
        return settle(store)


def test_rebuilt_index_has_the_same_pages_identity_and_checksums(path: Path, pages: Pages) -> None:
    assert described(path) == pages
    with started(path) as store:
        identity, summary = store.identity, store.summary()
    (path / "store.mdb").unlink()
    with failing(rebuild, "write_checkpoint", 5), pytest.raises(OSError, match="Input/output"):
        StoreLifecycle(path, LOOK)
    with started(path) as store:
        assert (settle(store), store.summary(), store.identity.server) == (pages, summary, identity.server)
        assert store.identity.incarnation > identity.incarnation
    assert not (path / "aside").exists()


def damage(file: Path, rng: random.Random) -> None:
    data = bytearray(file.read_bytes())
    at, other = rng.choices([at for at, byte in enumerate(data.rstrip(b"\0")) if byte], k=2)
    first, second = (slice(it - it % BLOCK, it - it % BLOCK + BLOCK) for it in (at, other))
    match rng.randrange(5):
        case 0:
            data[at] ^= 1 << rng.randrange(8)
        case 1:
            data[first] = bytes(len(data[first]))
        case 2:
            data[first], data[second] = data[second], data[first]
        case 3:
            del data[at:]
        case _:
            return file.unlink()
    file.write_bytes(data)


@pytest.mark.slow
@pytest.mark.parametrize("target", ["store.mdb", "segments/*"])
def test_one_fault_costs_only_the_pages_that_were_hit(
    path: Path, pages: Pages, target: str, seed: int, is_release_run: bool
) -> None:
    rng = random.Random(seed)
    for _ in range(100 if is_release_run else 6):
        copy = Path(shutil.copytree(path, path.with_name("copy")))
        damage(rng.choice(sorted(copy.glob(target))), rng)
        hit = [it.record for it in stored_pages(path) if it.record.size and read_content(copy, *it) is None]
        lost = {(it.name, it.version) for it in hit if it.name not in OWN}
        with started(copy, partial(walk, within_s=60) if target == "store.mdb" else LOOK) as store:
            assert settle(store) == described(copy) == {key: pages[key] for key in pages.keys() - lost}
        assert not (copy / "aside").exists()
        shutil.rmtree(copy)


def test_scrubber_restores_the_metadata_of_damaged_frames(path: Path, pages: Pages) -> None:
    with started(path) as store:
        for file in path.glob("segments/*"):
            spoil_byte(file, 13)
        assert described(path) != pages
        assert settle(store) == pages == described(path)


def test_empty_page_survives_the_loss_of_its_segment(path: Path, pages: Pages) -> None:
    [place] = (place for record, place in stored_pages(path) if record.name == "/empty")
    (path / "segments" / f"{unpack_extent(place)[0]:08x}").unlink()
    with started(path) as store:
        assert settle(store)["/empty", 1] == described(path)["/empty", 1] == b""


def test_write_after_the_active_segment_was_deleted_is_durable(path: Path) -> None:
    with started(path) as store:
        max(path.glob("segments/*")).unlink()
        put(store, "/new", 1, 10)
    assert described(path) == {("/new", 1): content("/new", 1, 10)}


def test_own_pages_are_served_and_restored_from_their_second_copy(path: Path, pages: Pages) -> None:
    (path / "store.mdb").unlink()
    with started(path) as store:
        for name in OWN:
            spoil(store, name)
            assert not verify(store, name, 1) and store.get(name, 1) == pages[name, 1]
        assert settle(store) == pages == described(path)


def test_page_that_the_index_misplaces_or_lacks_is_kept(path: Path, pages: Pages) -> None:
    change(path, "places", inline_key(record_key("/small", 1)), bytes(16))
    with closing(LmdbPageStore(path, quota_bytes=QUOTA)) as store, pytest.raises(IndexDamaged):
        store.commit([SetAside([Damaged("/small", 1, 0, "")])])
    for table in ("records", "lists"):
        change(path, table, record_key("/large", 1), None)
    with pytest.raises(IndexDamaged):
        LmdbPageStore(path, quota_bytes=QUOTA)
    with started(path) as store:
        assert settle(store) == pages


def test_older_index_catches_up_although_segments_were_compacted(path: Path, pages: Pages) -> None:
    older = (path / "store.mdb").read_bytes()
    with started(path) as store:
        put(store, "/later", 1, INLINE + 1)
        store._segment_log.outdated.update(store._segment_log.sizes)
        pages = settle(store)
    (path / "store.mdb").write_bytes(older)
    with started(path) as store:
        assert settle(store) == pages


def test_stray_files_are_left_alone(path: Path, pages: Pages) -> None:
    (path / "aside").mkdir()
    folders = ("segments", "pages", "pages/01", "staging", "quarantine", "aside")
    strays = [path / it / name for it in folders for name in (".0000.Xk3P", "deadbeef", "a.json", "a.part")]
    for stray in strays:
        stray.write_text("mine")
    with started(path) as store:
        assert settle(store) == pages
    assert {stray.read_text() for stray in strays} == {"mine"}


@pytest.mark.parametrize(
    ("origin", "is_rebuilt"), [("text", False), ("text", True), ("copy", False), ("another store", False)]
)
def test_stray_files_with_the_names_of_segments_are_left_alone(
    path: Path, pages: Pages, origin: str, is_rebuilt: bool
) -> None:
    last, strays = max(path.glob("segments/*")), {}
    for number in set(range(int(last.name, 16) + 3)) - segments.sizes_in(last.parent).keys():
        with closing(segments.Segments(path.with_name("other") / "segments")) as other:
            other.salt, other.end = b"its salt", segments.FramePosition(number)
            other.append(other.draft(), b"metadata")
        source = last if origin == "copy" else other.path(number)
        strays[last.with_name(f"{number:08x}")] = b"mine" if origin == "text" else source.read_bytes()
    assert min(strays) < last
    for stray, data in strays.items():
        stray.write_bytes(data)
    if is_rebuilt:
        (path / "store.mdb").unlink()
    for _ in range(2):
        with started(path) as store:
            store._segment_log.outdated.update(store._segment_log.sizes)
            assert settle(store) == pages
    assert {stray: stray.read_bytes() for stray in strays} == strays


@pytest.mark.parametrize("archive", [*ARCHIVES, WITH_FRAGMENTS], ids=lambda archive: archive.stem)
@pytest.mark.parametrize("event", ["kills", "damage", "set aside"])
def test_released_store_ends_up_described_by_its_segments(
    archive: Path, event: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack(archive, tmp_path)
    path = tmp_path / "web-1"
    with started(Path(shutil.copytree(path, tmp_path / "intact"))) as store:
        pages = settle(store)
    if event == "kills":
        monkeypatch.setattr(page_store, "_MOVED_IDLE_BYTES", 1000)
        for _ in range(4):
            with closing(LmdbPageStore(path, quota_bytes=QUOTA)) as store:
                store.rest()
                store._failure = Refused("killed")
    else:
        with (path / "store.mdb").open("r+b") as index:
            index.write(bytes(BLOCK))
    if event == "set aside":
        os.renames(path.rename(tmp_path / "old"), path / "aside/1")
    with started(path) as store:
        assert pages and settle(store).items() >= pages.items()
        assert not store._segment_log.outdated
    assert described(path).items() >= pages.items()


def test_store_in_aside_is_read_again_after_read_errors(path: Path, pages: Pages, tmp_path: Path) -> None:
    os.renames(path.rename(tmp_path / "old"), path / "aside/1")
    with closing(LmdbPageStore(path, quota_bytes=QUOTA)) as store, failing(os, "pread", errno.EIO):
        rebuild.take_back(store)
    with started(path) as store:
        assert settle(store).items() >= pages.items()


def test_stored_sample_of_format_5_opens_and_describes_its_pages(tmp_path: Path) -> None:
    unpack(SELF_DESCRIBING, tmp_path)
    pages = described(tmp_path / "web-1")
    assert {name: data for (name, _), data in sorted(pages.items())}.items() >= PAGES.items()
    with closing(LmdbPageStore(tmp_path / "web-1", quota_bytes=QUOTA, clock=count().__next__)) as store:
        assert settle(store) == pages


@pytest.mark.parametrize("hit", ["front", "metadata", "content", "end"])
def test_damage_to_the_last_frame_of_a_killed_server_costs_only_what_was_hit(path: Path, hit: str) -> None:
    stored = {(name, 1): content(name, 1, 100) for name in ("/one", "/two")}
    with closing(LmdbPageStore(path, quota_bytes=QUOTA, clock=lambda: 0.0)) as store:
        store.commit([Remember(CLUSTER, EPOCH, 5, 0)])
        store.commit([storing(store, *(Blob(record_of(*key, 100), data) for key, data in stored.items()))])
        killed = Path(shutil.copytree(path, path.with_name("killed")))
    data = (file := max(killed.glob("segments/*"))).read_bytes()
    if hit == "end":
        file.write_bytes(data[: data.index(stored.pop(("/two", 1))) + 50])
    elif hit == "content":
        spoil_byte(file, data.index(stored.pop(("/two", 1))))
    else:
        spoil_byte(file, data.rindex(b"dws5" if hit == "front" else b"/one"))
    with started(killed) as store:
        assert settle(store) == stored
