"""Decisions on their way to the disk: numbers, order, and what the catalog will name."""

import pytest

from dws.balancer.core.commit_queue import CommitQueue
from dws.balancer.core.events import Persist
from dws.stores.interface import CatalogHead, Decision
from tests.balancer.desk import record


def decision(*puts: str, removes: tuple[str, ...] = (), version: int = 1) -> Decision:
    return Decision(0, b"b" * 16, version, [record(name, version) for name in puts], list(removes), 0.0)


@pytest.fixture
def decisions() -> CommitQueue:
    return CommitQueue(CatalogHead(b"c" * 16, 1, 1, 41, [], False))


def test_decisions_continue_the_catalog_numbering_and_apply_in_order(
    decisions: CommitQueue,
) -> None:
    done: list[int] = []
    for name in ("/a", "/b"):
        number, (effect,) = decisions.submit(decision(name), lambda number, now: done.append(number) or [])  # type: ignore[func-returns-value]
        assert isinstance(effect, Persist) and effect.decision.number == number
    assert decisions.durable == 41 and not done
    decisions.persisted(42, 1.0)
    assert (decisions.durable, done) == (42, [42])
    decisions.persisted(43, 1.0)
    assert (decisions.durable, done) == (43, [42, 43])


def test_latest_pending_decision_of_a_page_is_tracked_until_durable(
    decisions: CommitQueue,
) -> None:
    decisions.submit(decision("/a", version=5), lambda number, now: [])
    decisions.submit(decision(removes=("/a",)), lambda number, now: [])
    assert decisions.unwritten("/a") == (43, 0)
    decisions.persisted(42, 1.0)
    decisions.check()
    assert decisions.unwritten("/a") == (43, 0)
    decisions.persisted(43, 1.0)
    assert decisions.unwritten("/a") is None
    decisions.check()


def test_decided_since_is_exact_until_decisions_are_forgotten(
    decisions: CommitQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    for each in (decision("/a"), decision("/b", removes=("/c",))):
        decisions.submit(each, lambda number, now: [])
    assert decisions.decided_since(["/x", "/a"], 41) and not decisions.decided_since(["/a"], 42)
    assert decisions.decided_since(["/c"], 42) and not decisions.decided_since(["/b", "/c"], 43)
    decisions.persisted(42, 1.0)
    assert decisions.decided_since(["/a"], 41)
    decisions.forget(43)
    assert not decisions.decided_since(["/x"], 41), "recent decisions are kept"
    monkeypatch.setattr("dws.balancer.core.commit_queue.RECENT_NAMES", 0)
    decisions.forget(43)
    decisions.check()
    assert decisions.decided_since(["/x"], 41), "it may have been: that is forgotten"
    assert not decisions.decided_since(["/x", "/a"], 42) and decisions.decided_since(["/b"], 42)


def test_oldest_decisions_are_forgotten_above_the_name_limit(
    decisions: CommitQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dws.balancer.core.commit_queue.NAMES_MAX", 3)
    for number, names in enumerate((("/a", "/b"), ("/b", "/c"), ("/d",)), 42):
        decisions.submit(decision(*names), lambda number, now: [])
        decisions.persisted(number, 1.0)
        decisions.forget(0)
        decisions.check()
    assert decisions.decided_since(["/x"], 41) and not decisions.decided_since(["/x"], 42)
    assert decisions.decided_since(["/b"], 42)


def test_out_of_order_persist_confirmation_raises_assertion_error(decisions: CommitQueue) -> None:
    decisions.submit(decision("/a"), lambda number, now: [])
    decisions.submit(decision("/b"), lambda number, now: [])
    with pytest.raises(AssertionError, match="43"):
        decisions.persisted(43, 1.0)
