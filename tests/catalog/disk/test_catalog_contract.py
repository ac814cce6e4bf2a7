"""What every CatalogStore must do (dws/stores/interface.py). For another engine, add it to ENGINES.

What a killed process leaves on a disk depends on the engine, and is for its own tests.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.errors import Stale
from dws.protocol.messages import Record
from dws.sim.environment.disks import CatalogDisk
from dws.stores.interface import CatalogStore, Decision, KnownServer, RememberedBatch, SavedTime
from tests.catalog.disk.decisions import NOW, Clock, batch_id, decision, loaded, record
from tests.stores.interruptions import reopening

#: Opens the same catalog each time.
Opener = Callable[[], CatalogStore]


def on_lmdb(directory: Path, clock: Clock) -> Opener:
    return lambda: LmdbCatalogStore(directory, wall_clock=clock)


def simulated(directory: Path, clock: Clock) -> Opener:
    disk = CatalogDisk(Random(0), clock)

    def start() -> CatalogStore:
        disk.open()
        return disk

    return start


ENGINES = [on_lmdb, simulated]


@pytest.fixture(params=ENGINES)
def opener(request: pytest.FixtureRequest, tmp_path: Path, clock: Clock) -> Iterator[Opener]:
    """Opens the test's catalog, having closed it if it is open."""
    with reopening(request.param(tmp_path, clock)) as reopen:
        yield reopen


def test_a_new_catalog_is_empty(store: CatalogStore) -> None:
    head = store.head
    assert (head.decision, head.servers, head.last_number, head.rebuilt) == (0, [], 0, False)
    assert (loaded(store), store.rest()) == ({}, None)


def test_each_open_starts_a_new_epoch_with_a_new_nonce(opener: Opener) -> None:
    heads = [opener().head for _ in range(3)]
    assert [head.epoch for head in heads] == [1, 2, 3]
    assert len({head.nonce for head in heads}) == 3
    [cluster] = {head.cluster for head in heads}
    assert len(cluster) == 16
    store = opener()
    for head in (*heads, store.head):
        assert store.knows_start(head.epoch, head.nonce)
        assert not store.knows_start(head.epoch, head.nonce ^ 1)
    assert not store.knows_start(store.head.epoch + 1, store.head.nonce)
    assert not store.knows_start(0, 0)


def test_committed_decisions_survive_a_reopen(opener: Opener) -> None:
    store = opener()
    server = KnownServer(3, b"s" * 16, "web-3")
    store.commit(
        [
            decision(1, [record("/a"), record("/b")]),
            decision(2, [record("/a", 2)], ["/b", "/none"]),
            decision(3, server=server),
        ],
        store.head.epoch,
    )
    for _ in range(2):
        assert loaded(store) == {"/a": record("/a", 2)}
        assert store.outcome(batch_id(1)) == RememberedBatch(1, NOW + 600)
        assert store.outcome(batch_id(9)) is None
        store = opener()
        assert (store.head.decision, store.head.servers) == (3, [server])


def test_renamed_server_has_only_one_catalog_entry(opener: Opener) -> None:
    store = opener()
    for step, (number, name) in enumerate([(1, "web-1"), (300, "web-300"), (1, "renamed")], 1):
        store.commit([decision(step, server=KnownServer(number, b"s" * 16, name))], store.head.epoch)
    known = sorted((each.number, each.name) for each in opener().head.servers)
    assert known == [(1, "renamed"), (300, "web-300")]


def test_drain_flag_and_highest_server_number_survive_a_reopen(opener: Opener) -> None:
    store = opener()
    for step, number in enumerate((1, 2, 7), 1):
        known = KnownServer(number, bytes([number]) * 16, f"web-{number}")
        store.commit([decision(step, server=known)], store.head.epoch)
    drained = KnownServer(1, b"\x01" * 16, "web-1", True)
    store.commit([decision(4, server=drained)], store.head.epoch)
    store.commit([Decision(5, bytes(16), 0, [], [], 0.0, None, 7)], store.head.epoch)
    for _ in range(2):
        store = opener()
        assert sorted((each.number, each.draining) for each in store.head.servers) == [(1, True), (2, False)]
        assert store.head.last_number == 7
        assert store.outcome(bytes(16)) is None, "what is no batch is not remembered as one"


def test_catalog_accepts_commits_only_from_the_current_epoch(opener: Opener) -> None:
    opener()
    store = opener()
    for epoch in (1, 3):
        with pytest.raises(Stale, match="epoch 2"):
            store.commit([decision(1, [record("/a")])], epoch)
    assert loaded(store) == {}
    assert store.outcome(batch_id(1)) is None
    store.commit([decision(1, [record("/a")])], 2)
    assert loaded(store) == {"/a": record("/a")}


def test_load_reads_a_snapshot_despite_later_commits(store: CatalogStore) -> None:
    store.commit([decision(1, [record(f"/{n}") for n in range(500)])], store.head.epoch)
    reading = store.load()
    first = next(reading)
    store.commit([decision(2, [], [f"/{n}" for n in range(500)])], store.head.epoch)
    assert len({first.name, *(each.name for each in reading)}) == 500
    assert loaded(store) == {}


def test_batch_outcome_is_kept_until_its_expiry_time(opener: Opener, clock: Clock) -> None:
    opener().commit([decision(1, keep_s=5), decision(2, keep_s=7)], 1)
    clock.now = NOW + 6
    store = opener()
    assert (store.outcome(batch_id(1)), store.outcome(batch_id(2))) == (None, RememberedBatch(2, NOW + 7))


def test_catalog_keeps_the_last_saved_time(opener: Opener) -> None:
    timed = decision(1)
    timed.time = SavedTime(1.0, 2.0, 3.0)
    opener().commit([timed, decision(2)], 1)
    assert opener().head.time == timed.time


def test_one_thread_reads_while_another_commits(store: CatalogStore) -> None:
    with ThreadPoolExecutor(1) as writer:
        commits = {n: writer.submit(store.commit, [decision(n)], 1) for n in range(1, 11)}
        for number, commit in commits.items():
            commit.result()
            assert store.outcome(batch_id(number)) == RememberedBatch(number, NOW + 600)


def test_catalog_matches_a_dict_model_after_random_decisions(opener: Opener, seed: int) -> None:
    rng, names = Random(seed), [f"/page/{number}" for number in range(5)]
    store, expected, number = opener(), dict[str, Record](), 0
    for _ in range(40):
        decisions = []
        for _ in range(rng.randrange(4)):
            number += 1
            puts = {name: record(name, number) for name in names if rng.random() < 0.4}
            gone = [name for name in names if name not in puts and rng.random() < 0.4]
            decisions.append(decision(number, list(puts.values()), gone))
            expected = {name: each for name, each in (expected | puts).items() if name not in gone}
        store.commit(decisions, store.head.epoch)
        if rng.random() < 0.3:
            store.rest()
        if rng.random() < 0.3:
            store = opener()
            assert store.head.decision == number
        assert loaded(store) == expected
