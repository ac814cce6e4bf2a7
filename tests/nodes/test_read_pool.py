"""The event loop reads only cached content. Threads read the rest, and background work gives way."""

import errno
import os
import select
import threading
import time
from contextlib import closing, contextmanager
from itertools import count

import pytest

from dws.nodes import read_pool
from dws.nodes.read_pool import ReadPool
from dws.protocol.limits import FETCH_MAX_BYTES, KIB, MIB
from dws.protocol.messages import Fetch, Manifest, Read
from dws.runtime.files.checked_files import evict_from_cache
from dws.stores.disk import page_cache
from dws.stores.interface import WriteStaged
from dws.stores.pages.page_store import LmdbPageStore
from dws.stores.pages.page_tables import IndexDamaged
from tests.stores.pages.samples import QUOTA, blob, codes, content, put, storing

SIZE = 60_000
PAGES = [(f"/{number}", 1) for number in range(100)]
FILM, FILM_SIZE = ("/film", 2), 5 * MIB
WAIT_S = 60


@pytest.fixture
def store(tmp_path):
    with closing(LmdbPageStore(tmp_path, quota_bytes=QUOTA)) as store:
        store.commit([storing(store, *(blob(*page, SIZE) for page in PAGES))])
        put(store, *FILM, FILM_SIZE)
        yield store


@pytest.fixture
def pool(store, monkeypatch):
    # The interpreter's own code can cause major faults too.
    monkeypatch.setattr(read_pool, "_major_faults", lambda: 0)
    monkeypatch.setattr(read_pool, "_FETCH_S", WAIT_S)
    with closing(ReadPool(store)) as pool:
        yield pool


@pytest.fixture
def cached_bytes(store):
    """Empty the page cache of the store's content, and return a function that counts what it holds again."""
    files = [*store.path.glob("segments/*"), *store.path.glob("pages/*/*")]

    def count_bytes():
        total = 0
        for path in files:
            with path.open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                total += size - sum(min(end, size) - start for start, end in cold_ranges(file, size))
        return total

    def cold_ranges(file, size):
        return page_cache.cold_ranges(file.fileno(), 0, size)

    for path in files:
        evict_from_cache(path)
    if count_bytes():
        pytest.skip("this file system keeps its files in memory")
    return count_bytes


def finished(pool, wanted=1):
    done = []
    while len(done) < wanted:
        assert select.select([pool.descriptor], [], [], WAIT_S)[0]
        done += pool.results()
    return done


def read(pool, request):
    pool.submit(request, None)
    return finished(pool)[0].contents


@contextmanager
def hanging(monkeypatch, owner, name):
    """Make the calls of a function wait until the block ends. Yield a semaphore that counts them."""
    real, entered, may_end = getattr(owner, name), threading.Semaphore(0), threading.Event()

    def hang(*arguments):
        entered.release()
        assert may_end.wait(WAIT_S)
        return real(*arguments)

    monkeypatch.setattr(owner, name, hang)
    try:
        yield entered
    finally:
        may_end.set()


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (Fetch([PAGES[50]]), content(*PAGES[50], SIZE)),
        (Read(*PAGES[50], 1000, 2000), content(*PAGES[50], SIZE)[1000:3000]),
        (Read(*FILM, 2 * MIB, 2 * MIB), content(*FILM, FILM_SIZE)[2 * MIB : 3 * MIB]),
    ],
    ids=["page", "piece", "chunk"],
)
def test_cold_content_is_read_in_a_thread_and_without_its_neighbours(pool, cached_bytes, message, expected):
    assert pool.read_cached(message) is None
    assert read(pool, message) == [expected]
    assert 0 < cached_bytes() <= len(expected) + 8 * KIB
    assert pool.read_cached(message) == [expected]


def test_loop_reads_only_cached_pages_on_a_file_system_without_nowait(pool, cached_bytes, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EOPNOTSUPP, "not supported")

    read(pool, Fetch([PAGES[0]]))
    monkeypatch.setattr(os, "preadv", refuse)
    assert pool.read_cached(Fetch([PAGES[0]])) == [content(*PAGES[0], SIZE)]
    assert pool.read_cached(Fetch([PAGES[0], PAGES[50]])) is None


def test_missing_page_is_reported_by_a_thread(pool):
    request = Fetch([("/missing", 1), PAGES[0]])
    assert pool.read_cached(request) is None
    assert read(pool, request) == [None, content(*PAGES[0], SIZE)]


def test_fetch_reads_no_more_than_fits_in_its_reply(pool, cached_bytes):
    assert len(read(pool, Fetch(PAGES))) == FETCH_MAX_BYTES // SIZE
    assert read(pool, Fetch([FILM])) == []
    assert cached_bytes() <= FETCH_MAX_BYTES + 8 * KIB


def test_slow_fetch_is_answered_with_its_first_pages(pool, monkeypatch):
    monkeypatch.setattr(read_pool, "_FETCH_S", -1.0)
    monkeypatch.setattr(read_pool, "_GROUP_PAGES", 3)
    assert len(read(pool, Fetch(PAGES))) == 3


def test_background_reads_leave_the_page_cache_as_it_was(pool, cached_bytes):
    read(pool, Fetch([PAGES[10]]))
    before = cached_bytes()
    assert read(pool, Fetch(PAGES[:30], for_copy=True)) == [content(*page, SIZE) for page in PAGES[:30]]
    assert read(pool, Read(*FILM, MIB, MIB, for_copy=True)) == [content(*FILM, FILM_SIZE)[MIB : 2 * MIB]]
    assert cached_bytes() == before
    assert pool.read_cached(Fetch([PAGES[10]])) == [content(*PAGES[10], SIZE)]


def test_pages_that_repair_writes_do_not_stay_in_the_page_cache(store, cached_bytes):
    data = content("/large", 3, FILM_SIZE)
    writes = [WriteStaged(7, at, data[at : at + MIB], is_background=True) for at in range(0, FILM_SIZE, MIB)]
    batch = storing(store, blob("/large", 3, FILM_SIZE, 7), *(blob(name, 3, 250_000) for name, _ in PAGES))
    batch.is_background = True
    assert not any(codes(store.commit([*writes, batch])))
    # The kernel keeps the edges of a range, in units of up to 2 MiB.
    assert cached_bytes() < FILM_SIZE
    assert store.get("/large", 3) == data


@pytest.mark.parametrize(("has_visitors", "steps"), [(False, 1), (True, 4)])
def test_background_reads_take_short_steps_if_visited(pool, cached_bytes, monkeypatch, has_visitors, steps):
    monkeypatch.setattr(read_pool, "_VISITED_S", WAIT_S)
    monkeypatch.setattr(read_pool, "_YIELD_MAX_S", WAIT_S)
    if has_visitors:
        read(pool, Fetch([PAGES[0]]))
    loads, load = [], read_pool.load
    monkeypatch.setattr(read_pool, "load", lambda ranges, *rest: (loads.append(ranges), load(ranges, *rest)))
    read(pool, Read(*FILM, 0, MIB, for_copy=True))
    assert len(loads) == steps


def test_visitors_and_copies_of_new_pages_do_not_wait_for_a_repair(pool, store, cached_bytes, monkeypatch):
    put(store, "/new", 3, SIZE)
    with hanging(monkeypatch, page_cache, "evict") as entered:
        for page in PAGES[:40:4]:
            pool.submit(Fetch([page], for_copy=True), "repair")
        assert all(entered.acquire(timeout=WAIT_S) for _ in range(read_pool._BACKGROUND_THREADS))
        pool.submit(Fetch([("/new", 3)], for_copy=True), "copy")
        pool.submit(Fetch([PAGES[50]]), "visitor")
        assert {each.caller for each in finished(pool, 2)} == {"copy", "visitor"}


def test_cold_reads_run_at_once_and_a_hung_one_is_noticed(pool, store, monkeypatch):
    with hanging(monkeypatch, store, "read") as entered:
        for page in PAGES[:20]:
            pool.submit(Read(*page, 0, SIZE), None)
        assert all(entered.acquire(timeout=WAIT_S) for _ in range(20))
        assert read(pool, Fetch([PAGES[50]])) == [content(*PAGES[50], SIZE)]
        now = time.monotonic()
        pool.wait_s(now + 1)
        assert pool.wait_s(now + 10) >= 9, "the progress of other reads must not hide it"
        assert pool.waiting == 20
    finished(pool, 20)
    assert pool.waiting == 0


def test_queue_is_limited_for_visitors_and_background_work_separately(pool, monkeypatch):
    monkeypatch.setattr(read_pool, "_WAITING_PAGES_MAX", 150)
    pool.submit(Fetch(PAGES, for_copy=True), None)
    assert not pool.has_room(Fetch(PAGES, for_copy=True))
    assert pool.has_room(Fetch(PAGES))
    finished(pool)
    assert pool.has_room(Fetch(PAGES, for_copy=True))


def test_lookups_leave_the_loop_while_the_index_is_cold(pool, monkeypatch):
    monkeypatch.setattr(read_pool, "_COLD_INDEX_S", WAIT_S)
    request = Fetch(PAGES[:5])
    expected = read(pool, request)
    assert pool.read_cached(request) == expected
    with monkeypatch.context() as patch:
        patch.setattr(read_pool, "_major_faults", count().__next__)
        assert pool.read_cached(request) is None
    assert pool.read_cached(request) is None
    assert read(pool, request) == expected


def test_failure_in_a_thread_is_raised_in_the_loop(pool, store, monkeypatch):
    def fail(*_):
        raise IndexDamaged("test")

    monkeypatch.setattr(store, "preload_manifest", fail)
    with pytest.raises(IndexDamaged):
        read(pool, Manifest(1, 1, b"", 2000))
