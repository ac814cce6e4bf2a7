"""What every PageStore and PageChecker must do (dws/stores/interface.py). For another engine, add it to
ENGINES.

Crashes, damaged bytes and full disks depend on the engine, and are for its own tests.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from dws.protocol import limits
from dws.protocol.messages import Change
from dws.sim.environment.disks import PageDisk
from dws.stores.interface import (
    Blob,
    Damaged,
    DiscardStaged,
    KeepCursor,
    LinkStaged,
    OpResult,
    PageStore,
    Part,
    Remember,
    SetAside,
    WriteStaged,
)
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.interruptions import reopening
from tests.stores.pages.samples import (
    CHUNK,
    CLUSTER,
    EPOCH,
    INLINE,
    QUOTA,
    SIZES,
    blob,
    brute_sums,
    codes,
    content,
    digests_of,
    dropping,
    manifest_order,
    put,
    record_of,
    staging,
    storing,
    verify,
    whole_manifest,
)

#: Opens the same store each time.
Opener = Callable[[], PageStore]


def on_lmdb(directory: Path) -> Opener:
    return lambda: LmdbPageStore(directory, quota_bytes=QUOTA)


def simulated(directory: Path) -> Opener:
    disk = PageDisk(Random(0), QUOTA)

    def start() -> PageStore:
        disk.restart()
        return disk

    return start


ENGINES = [on_lmdb, simulated]


@pytest.fixture(params=ENGINES)
def opener(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Opener]:
    """Opens the test's store, having closed it if it is open."""
    with reopening(request.param(tmp_path)) as reopen:
        yield reopen


@pytest.fixture
def store(opener: Opener) -> PageStore:
    """One that was told a start."""
    store = opener()
    store.commit([Remember(CLUSTER, EPOCH, 5, 0)])
    return store


# Storing


def test_staged_link_is_read_only_and_survives_deletion_of_its_source(
    store: PageStore, opener: Opener
) -> None:
    put(store, "/a", 1, CHUNK + 1)
    copy = blob("/a", 1, CHUNK + 1, 7)
    copy.record.name = "/copy"
    whole = Part("/a", 1, 0, 2)
    ops = [LinkStaged(7, whole, True), WriteStaged(7, 0, b"other"), dropping(store, ("/a", 1))]
    ops += [LinkStaged(8, whole, True), storing(store, copy)]
    assert codes(store.commit(ops)) == ["", "bad-request", "", "not-held", ""]
    assert opener().get("/copy", 1) == content("/a", 1, CHUNK + 1)


def test_reopen_keeps_identity_and_cursor_and_increments_incarnation(opener: Opener) -> None:
    store = opener()
    first = store.identity
    assert (first.cluster, first.decision, store.place()) == (b"", 0, b"")
    assert store.commit([Remember(CLUSTER, 3, 9, 40), KeepCursor(b"far")]) == [OpResult()] * 2
    store = opener()
    second = store.identity
    assert (second.server, second.incarnation >> 32) == (first.server, (first.incarnation >> 32) + 1)
    assert (second.cluster, second.start_epoch, second.start_nonce, second.decision) == (CLUSTER, 3, 9, 40)
    assert (store.place(), store.number) == (b"far", 0)


def test_staged_file_refuses_gaps_and_is_deleted_on_discard_or_reopen(
    store: PageStore, opener: Opener
) -> None:
    data = content("/a", 1, 9)
    assert codes(store.commit([*staging(1, data), WriteStaged(1, 10, b"x")])) == ["", "bad-request"]
    ops = [*staging(2, data), DiscardStaged([2, 77]), storing(store, blob("/a", 1, 9, 2))]
    assert codes(store.commit(ops)) == ["", "", "bad-request"]
    store = opener()
    assert codes(store.commit([storing(store, blob("/a", 1, 9, 1))])) == ["bad-request"]


def test_decision_number_is_never_lowered(store: PageStore, opener: Opener) -> None:
    store.commit([storing(store, blob("/a", 1, 1), decision=12)])
    assert store.identity.decision == 12
    store.commit([storing(store, blob("/b", 1, 1), decision=5), Remember(CLUSTER, EPOCH, 5, 11)])
    assert store.identity.decision == 12
    # Told with a batch that is held already, too.
    store.commit([storing(store, blob("/a", 1, 1), decision=13)])
    assert opener().identity.decision == 13


def test_storing_an_existing_page_version_changes_nothing(store: PageStore) -> None:
    put(store, "/page", 3, INLINE + 1)
    before = (store.number, store.summary()[1], store.usage()[:2])
    again = [*staging(5, content("/page", 3, INLINE + 1)), storing(store, blob("/page", 3, INLINE + 1, 5))]
    assert store.commit(again)[-1] == OpResult()
    # Nor does it matter that the staged file is not there any more.
    assert store.commit(again[-1:]) == [OpResult()]
    assert (store.number, store.summary()[1], store.usage()[:2]) == before


def test_partly_stored_batch_adds_only_the_missing_pages(store: PageStore) -> None:
    put(store, "/a", 3, 1)
    [result] = store.commit([storing(store, blob("/a", 3, 1), blob("/b", 3, 2))])
    assert result.change == Change(2, [record_of("/b", 3, 2)], [])
    assert store.usage()[:2] == (2, 3)


def test_operations_of_one_commit_see_each_other(store: PageStore) -> None:
    small, large = blob("/s", 1, 9), blob("/l", 1, INLINE + 1, 2)
    ops = [
        *staging(1, content("/l", 1, INLINE + 1)),
        storing(store, small, blob("/l", 1, INLINE + 1, 1)),
        storing(store, small),
        dropping(store, ("/s", 1), ("/l", 1), ("/none", 1), ("/s", 1)),
        *staging(2, content("/l", 1, INLINE + 1)),
        storing(store, large),
        dropping(store, ("/none", 1)),
    ]
    changes = [result.change for result in store.commit(ops) if result.change]
    assert [(change.number, len(change.added), len(change.dropped)) for change in changes] == [
        (1, 2, 0),
        (2, 0, 2),
        (3, 1, 0),
    ]
    assert store.get("/s", 1) is None
    assert store.get("/l", 1) == content("/l", 1, INLINE + 1)


@pytest.mark.parametrize("kind", ["incarnation", "epoch"])
def test_operation_of_an_old_incarnation_or_epoch_is_refused_as_stale(store: PageStore, kind: str) -> None:
    put(store, "/held", 1, 1)
    late, drop = storing(store, blob("/late", 1, 1), decision=99), dropping(store, ("/held", 1))
    for op in (late, drop):
        setattr(op, kind, getattr(op, kind) - 1)
    results = store.commit([late, storing(store, blob("/now", 1, 1)), drop])
    assert codes(results) == ["stale", "", "stale"]
    assert kind in results[0].text and results[0].change is None
    assert store.record("/late", 1) is None
    assert store.record("/held", 1) and store.record("/now", 1)
    assert store.identity.decision == 0


def test_new_epoch_fences_stale_operations_later_in_the_same_commit(store: PageStore) -> None:
    before, after = storing(store, blob("/a", 1, 1)), storing(store, blob("/b", 1, 1))
    after.epoch = EPOCH + 1
    late = storing(store, blob("/c", 1, 1))
    assert codes(store.commit([before, Remember(CLUSTER, EPOCH + 1, 6, 1), after, late])) == [
        "",
        "",
        "",
        "stale",
    ]


@pytest.mark.parametrize(
    ("spoil", "code", "text"),
    [
        (lambda b: setattr(b, "data", b"short"), "bad-request", "5 bytes for a record of 300"),
        (lambda b: setattr(b, "digest_list", b"x" * 32), "bad-request", "32 bytes of digests for 0 chunks"),
        (lambda b: (setattr(b, "data", None), setattr(b, "staged", 8)), "bad-request", "no staged file 8"),
        (lambda b: setattr(b.record, "size", INLINE + 1), "over-bound", "must be staged"),
    ],
)
def test_blob_that_does_not_match_its_record_is_refused(
    store: PageStore, spoil: Callable[[Blob], object], code: str, text: str
) -> None:
    bad = blob("/bad", 1, 300)
    spoil(bad)
    good, mixed = storing(store, blob("/good", 1, 1)), storing(store, blob("/with", 1, 1), bad)
    results = store.commit([mixed, good])
    assert codes(results) == [code, ""]
    assert text in results[0].text
    assert store.record("/with", 1) is None
    assert store.usage()[:2] == (1, 1)


def test_store_accepts_page_contents_as_a_memoryview(store: PageStore) -> None:
    small, large = content("/s", 1, 300), content("/l", 1, INLINE + 1)
    view = Blob(record_of("/s", 1, 300), memoryview(small))
    ops = [WriteStaged(1, 0, memoryview(large)), storing(store, view, blob("/l", 1, INLINE + 1, 1))]
    assert codes(store.commit(ops)) == ["", ""]
    assert store.get("/s", 1) == small
    assert store.get("/l", 1) == large


# Reading


@pytest.mark.parametrize("size", [*SIZES, 2 * CHUNK + 5])
def test_a_page_reads_as_it_was_stored(store: PageStore, opener: Opener, size: int) -> None:
    result = put(store, "/page", 3, size)
    record, data = record_of("/page", 3, size), content("/page", 3, size)
    assert result == OpResult(Change(1, [record], []))
    for _ in range(2):
        assert store.get("/page", 3) == data
        assert store.record("/page", 3) == record
        assert store.digest_list("/page", 3) == digests_of(data)
        assert verify(store, "/page", 3)
        for offset in {0, 1, size // 2, CHUNK, max(0, size - 1), size, size + 1}:
            for length in (0, 1, CHUNK, size + 7):
                assert store.read("/page", 3, offset, length) == data[offset : offset + length]
        store = opener()


def test_reads_of_a_missing_page_version_return_none(store: PageStore) -> None:
    put(store, "/page", 3, 10)
    for name, version in (("/page", 2), ("/page", 4), ("/other", 3)):
        assert store.get(name, version) is None
        assert store.read(name, version, 0, 1) is None
        assert store.record(name, version) is None
        assert store.digest_list(name, version) is None
        assert not verify(store, name, version)


def test_versions_of_a_page_are_stored_independently(store: PageStore) -> None:
    for version, size in ((1, 5), (2, INLINE + 1), (1 << 63, 7)):
        put(store, "/page", version, size)
    store.commit([dropping(store, ("/page", 1))])
    assert store.get("/page", 1) is None
    assert store.get("/page", 2) == content("/page", 2, INLINE + 1)
    assert store.get("/page", 1 << 63) == content("/page", 1 << 63, 7)


def test_get_each_matches_get_and_reads_lazily(store: PageStore) -> None:
    for version, size in enumerate((0, 7, INLINE, INLINE + 1, 3 * CHUNK), 1):
        put(store, "/page", version, size)
    wanted = [("/page", version) for version in (5, 1, 9, 4, 2, 3, 2)]
    assert list(store.get_each(wanted)) == [store.get(*each) for each in wanted]
    asked: list[int] = []

    def asking() -> Iterator[tuple[str, int]]:
        for version in (1, 2, 3):
            asked.append(version)
            yield "/page", version

    pages = store.get_each(asking())
    assert next(pages) == b""
    assert asked == [1], "what is not wanted is not read"


def test_paginated_manifest_lists_all_records_in_order(store: PageStore) -> None:
    blobs = [blob(f"/page/{number}", version, 1) for number in range(300) for version in (1, 2)]
    store.commit([storing(store, *blobs)])
    records = [each.record for each in blobs]
    for limit in (1, 2, 7, 2000):
        assert whole_manifest(store, limit) == sorted(records, key=manifest_order)
    assert store.summary()[1] == brute_sums(records)


def test_manifest_cursor_stays_valid_after_its_record_is_dropped(store: PageStore) -> None:
    first, second, third = (1 + rounds * limits.MANIFEST_BUCKETS for rounds in range(3))
    for version in (first, second, third):
        put(store, "/page", version, 1)
    _, after = store.manifest(1, b"", 2)
    store.commit([dropping(store, ("/page", second))])
    assert store.manifest(1, after, 2) == ([record_of("/page", third, 1)], b"")


def test_changes_can_be_listed_from_any_past_change_number(store: PageStore) -> None:
    made = [put(store, "/page", version, 1).change for version in (1, 2, 3)]
    assert [store.changes(since, 2) for since in range(5)] == [made[:2], made[1:], made[2:], [], None]


def test_intact_page_is_not_quarantined(store: PageStore) -> None:
    put(store, "/page", 1, 9)
    assert store.commit([SetAside([Damaged("/page", 1, 0, "doubted")])]) == [OpResult()]
    assert verify(store, "/page", 1)
