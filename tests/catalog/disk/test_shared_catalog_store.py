"""The catalog of one of several balancers: what it takes in of their log, copies of it, and the way there and
back."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from dws.balancer.ha.log import next_step
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.shared_catalog_store import SharedLmdbCatalogStore, install_copy
from dws.errors import IntegrityError, Refused, Stale
from dws.protocol.limits import RECORD_FORMAT
from dws.protocol.messages import Record, encode
from dws.stores.interface import Decision, LogEntry, LogStep, Position

CLUSTER = b"c" * 16
LOG = Position(b"l" * 16)


def put(number: int, *names: str) -> Decision:
    records = [Record(name, number, b"b" * 16, 1, b"d" * 32, b"", "", 0.0, RECORD_FORMAT) for name in names]
    return Decision(number, number.to_bytes(16, "big"), number, records, [], 600.0)


def log_of(position: Position, *entries: tuple[int, Sequence[Decision]]) -> list[LogStep]:
    """(epoch, decisions) of each entry, from a position on."""
    steps = []
    for epoch, decisions in entries:
        entry = LogEntry(position.digest, CLUSTER, epoch, 7 * epoch, list(decisions))
        steps.append(next_step(position, entry, encode(entry)))
        position = steps[-1].position
    return steps


STEPS = log_of(LOG, (1, []), (1, [put(1, "/a", "/b")]), (2, []), (2, [put(2, "/a"), put(3, "/c")]))


def names(store: LmdbCatalogStore) -> dict[str, int]:
    return {record.name: record.version for record in store.load()}


def test_applied_log_entries_and_position_survive_a_reopen(tmp_path: Path) -> None:
    store = SharedLmdbCatalogStore(tmp_path)
    assert (store.position, store.head.epoch, store.head.cluster) == (Position(), 0, b"")
    store.take_in(STEPS[:2])
    store.take_in(STEPS[2:])
    store.close()
    again = SharedLmdbCatalogStore(tmp_path)
    assert names(again) == {"/a": 2, "/b": 1, "/c": 3}
    assert again.position == STEPS[-1].position
    head = again.head
    assert (head.cluster, head.epoch, head.nonce, head.decision) == (CLUSTER, 2, 14, 3)
    assert again.knows_start(1, 7) and again.knows_start(2, 14) and not again.knows_start(3, 21)
    outcome = again.outcome(put(2).batch)
    assert outcome is not None and outcome.version == 2
    again.close()


@pytest.mark.parametrize("wrong", [STEPS[2:], STEPS[:1], log_of(Position(b"other"), (1, []), (1, []))[1:]])
def test_out_of_sequence_log_entry_is_refused(tmp_path: Path, wrong: list[LogStep]) -> None:
    store = SharedLmdbCatalogStore(tmp_path)
    store.take_in(STEPS[:1])
    with pytest.raises(Refused, match="does not follow 1"):
        store.take_in(wrong)
    assert store.position == STEPS[0].position
    store.close()


def test_catalog_converts_from_standalone_to_shared_and_back(tmp_path: Path) -> None:
    alone = LmdbCatalogStore(tmp_path)
    alone.commit([put(1, "/a")], alone.head.epoch)
    cluster = alone.head.cluster
    alone.close()
    shared = SharedLmdbCatalogStore(tmp_path)
    assert (shared.head.cluster, shared.head.epoch, names(shared)) == (cluster, 1, {"/a": 1})
    entry = LogEntry(b"", cluster, 2, 9, [])
    shared.take_in([next_step(Position(b"l" * 16, 1), entry, encode(entry))])
    shared.close()
    with pytest.raises(Refused, match="--peers none"):
        LmdbCatalogStore(tmp_path)
    again = LmdbCatalogStore(tmp_path, leaves_peers=True)
    assert (again.head.cluster, again.head.epoch, names(again)) == (cluster, 3, {"/a": 1})
    again.close()
    LmdbCatalogStore(tmp_path).close()  # nothing is left to say


def test_install_copy_replaces_the_catalog_and_keeps_the_old_file(tmp_path: Path) -> None:
    source, target = SharedLmdbCatalogStore(tmp_path / "a"), tmp_path / "b"
    source.take_in(STEPS)
    source.copy_to(tmp_path / "copy")
    source.close()
    old = SharedLmdbCatalogStore(target)
    old.take_in(STEPS[:2])
    with pytest.raises(Refused, match="in use"):
        install_copy(target, [b""])
    old.close()
    copied = (tmp_path / "copy").read_bytes()
    install_copy(target, [copied[:1000], copied[1000:]])
    new = SharedLmdbCatalogStore(target)
    assert (names(new), new.position) == ({"/a": 2, "/b": 1, "/c": 3}, STEPS[-1].position)
    new.close()
    (target / "catalog.mdb.replaced").rename(target / "catalog.mdb")
    before = SharedLmdbCatalogStore(target)
    assert before.position == STEPS[1].position
    before.close()


def test_interrupted_copy_leaves_the_catalog_unchanged(tmp_path: Path) -> None:
    store = SharedLmdbCatalogStore(tmp_path)
    store.take_in(STEPS[:2])
    store.close()

    def broken_off() -> "list[bytes]":
        raise Stale("gone")

    with pytest.raises(Stale):
        install_copy(tmp_path, (piece for make in (lambda: [b"x"], broken_off) for piece in make()))
    again = SharedLmdbCatalogStore(tmp_path)
    assert names(again) == {"/a": 1, "/b": 1}
    again.close()


def test_truncated_or_damaged_snapshot_leaves_the_catalog_unchanged(tmp_path: Path) -> None:
    with closing(SharedLmdbCatalogStore(target := tmp_path / "catalog")) as store:
        store.take_in(STEPS[:2])
        store.copy_to(tmp_path / "copy")
        store.take_in(STEPS[2:])
    good, files = (tmp_path / "copy").read_bytes(), {*target.iterdir()}
    # The last record, which marks the end, has 21 bytes.
    for at in (0, 5, 23, 40, len(good) // 2, len(good) - 21, len(good) - 1):
        for bad in (good[:at], good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :]):
            with pytest.raises(IntegrityError, match="damaged or incomplete"):
                install_copy(target, [bad])
            assert {*target.iterdir()} == files
    with closing(SharedLmdbCatalogStore(target)) as store:
        assert store.position == STEPS[-1].position
