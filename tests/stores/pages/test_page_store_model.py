"""Any operations on a page store, many to a commit, leave what a dict would hold."""

import os
from pathlib import Path
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from dws.errors import Refused
from dws.protocol.messages import Change, Dropped, Record
from dws.stores.interface import (
    Blob,
    DiscardStaged,
    DropRecords,
    OpResult,
    PageStoreOp,
    Remember,
    StoreBatch,
    WriteStaged,
)
from dws.stores.pages import segments
from dws.stores.pages.page_store import LmdbPageStore
from tests.stores.pages.samples import (
    CLUSTER,
    INLINE,
    QUOTA,
    SIZES,
    blob,
    brute_sums,
    content,
    file_name,
    manifest_order,
    page_file_names,
    staging,
    whole_manifest,
)

NAMES = [f"/page/{number}" for number in range(4)]
pages = st.tuples(st.sampled_from(NAMES), st.integers(1, 3))


def size_of(page: tuple[str, int]) -> int:
    return SIZES[(NAMES.index(page[0]) * 3 + page[1]) % len(SIZES)]


operations = st.one_of(
    st.tuples(st.just("store"), st.lists(pages, min_size=1, max_size=4, unique=True)),
    st.tuples(st.just("drop"), st.lists(pages, min_size=1, max_size=4)),
    st.tuples(st.just("stale"), st.lists(pages, min_size=1, max_size=2, unique=True)),
    st.tuples(st.just("remember"), st.integers(1, 3)),
    st.tuples(st.just("abandon"), pages),
)


class AgainstDict(RuleBasedStateMachine):
    """Any operations, many to a commit, and openings between them: the store holds what a dict holds."""

    @initialize()
    def begin(self) -> None:
        # pytest's tmp_path lives as long as the test, which is all examples.
        self.path = Path(os.environ["PAGE_STORE_MODEL"]) / os.urandom(8).hex()
        self.held: dict[tuple[str, int], Record] = {}
        self.log: list[Change] = []
        self.handle = 0
        self.now = 0.0
        self.told = (1, 0)
        self.store = LmdbPageStore(self.path, quota_bytes=QUOTA, clock=lambda: self.now)
        self.store.commit([Remember(CLUSTER, 1, 5, 0)])

    @rule(wanted=st.lists(operations, min_size=1, max_size=6))
    def commit(self, wanted: list[tuple[str, Any]]) -> None:
        ops: list[PageStoreOp] = []
        expected: list[OpResult] = []
        for kind, argument in wanted:
            getattr(self, f"_{kind}")(argument, ops, expected)
        results = self.store.commit(ops)
        assert [OpResult(each.change, each.code) for each in results] == expected

    def _blobs(self, wanted: list[tuple[str, int]], ops: list[PageStoreOp]) -> list[Blob]:
        blobs = []
        for name, version in wanted:
            size = size_of((name, version))
            if size > INLINE:
                self.handle += 1
                ops += staging(self.handle, content(name, version, size))
            blobs.append(blob(name, version, size, self.handle if size > INLINE else 0))
        return blobs

    def _expect(self, ops: list[PageStoreOp], expected: list[OpResult], result: OpResult) -> None:
        expected += [OpResult()] * (len(ops) - len(expected) - 1)
        expected.append(result)

    def _change(self, added: list[Record], dropped: list[Dropped]) -> OpResult:
        if not added and not dropped:
            return OpResult()
        self.log.append(Change(len(self.log) + 1, added, dropped))
        return OpResult(self.log[-1])

    def _store(self, wanted: list[tuple[str, int]], ops: list[PageStoreOp], expected: list[OpResult]) -> None:
        blobs = self._blobs(wanted, ops)
        ops.append(StoreBatch(blobs, self.store.identity.incarnation, self.told[0]))
        added = [each.record for each in blobs if (each.record.name, each.record.version) not in self.held]
        self.held |= {(record.name, record.version): record for record in added}
        self._expect(ops, expected, self._change(added, []))

    def _drop(self, wanted: list[tuple[str, int]], ops: list[PageStoreOp], expected: list[OpResult]) -> None:
        ops.append(
            DropRecords([Dropped(*page) for page in wanted], self.store.identity.incarnation, self.told[0])
        )
        dropped = [Dropped(*page) for page in wanted if self.held.pop(page, None)]
        self._expect(ops, expected, self._change([], dropped))

    def _stale(self, wanted: list[tuple[str, int]], ops: list[PageStoreOp], expected: list[OpResult]) -> None:
        blobs = self._blobs(wanted, ops)
        ops.append(StoreBatch(blobs, self.store.identity.incarnation, self.told[0] + 1, 1000))
        self._expect(ops, expected, OpResult(code="stale"))
        ops.append(DiscardStaged([each.staged for each in blobs]))
        self._expect(ops, expected, OpResult())

    def _remember(self, epoch: int, ops: list[PageStoreOp], expected: list[OpResult]) -> None:
        decision = epoch * 10
        ops.append(Remember(CLUSTER, epoch, 5, decision))
        self.told = (epoch, max(self.told[1], decision))
        self._expect(ops, expected, OpResult())

    def _abandon(self, page: tuple[str, int], ops: list[PageStoreOp], expected: list[OpResult]) -> None:
        self.handle += 1
        ops += [WriteStaged(self.handle, 0, b"never stored"), DiscardStaged([self.handle])]
        self._expect(ops, expected, OpResult())

    @rule()
    def rest(self) -> None:
        """Whatever the writer does when it has time."""
        self.now += 10
        while self.store.rest() is not None:
            self.now += 10

    @rule(killed=st.booleans())
    def open_again(self, killed: bool) -> None:
        incarnation = self.store.identity.incarnation
        if killed:
            self.store._failure = Refused("killed")  # so that it writes nothing down
        self.store.close()
        self.store = LmdbPageStore(self.path, quota_bytes=QUOTA, clock=lambda: self.now)
        assert self.store.identity.incarnation >> 32 == (incarnation >> 32) + 1

    @invariant()
    def same(self) -> None:
        if not hasattr(self, "store"):
            return
        store, records = self.store, list(self.held.values())
        assert store.number == len(self.log)
        assert store.changes(0, 5000) == self.log
        assert store.summary()[1] == brute_sums(records)
        size = sum(record.size for record in records)
        assert store.usage()[:2] == (len(records), size)
        assert QUOTA - size >= store.usage()[2]
        assert (store.identity.start_epoch, store.identity.decision) == self.told
        assert whole_manifest(store, 2) == sorted(records, key=manifest_order)
        for name in NAMES:
            for version in (1, 2, 3):
                record = self.held.get((name, version))
                data = content(name, version, record.size) if record else None
                assert store.get(name, version) == data
        large = {file_name(record.name, record.version) for record in records if record.size > INLINE}
        assert page_file_names(self.path) == large
        assert os.listdir(self.path / "staging") == []
        assert store.damaged == []

    def teardown(self) -> None:
        if hasattr(self, "store"):
            self.store.close()


def test_store_matches_a_dict_model_after_random_operations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PAGE_STORE_MODEL", str(tmp_path))
    # So small that pages have to move.
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 10_000)
    examples = max(4, settings().max_examples // 8)  # each makes a store on disk; CI's profile has more
    run_state_machine_as_test(AgainstDict, settings=settings(max_examples=examples, stateful_step_count=10))
