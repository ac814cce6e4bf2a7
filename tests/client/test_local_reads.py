"""When a host's catalog may answer a lookup, and when a gateway takes a lease for that."""

import pytest

from dws.catalog.catalog import Catalog
from dws.client.lease import Lease
from dws.client.local_reads import LocalCatalog, LocalReads
from dws.protocol.messages import Held, Located, Mark, Versions, View
from tests.catalog.disk.decisions import record

START, OTHER_START = 7, 8


def reply(decision, start=START, states=0, pages=(None,)):
    return Located(1, 1, None, list(pages), [], shown=Mark(start, decision, states))


def tell(lease, decision, names, now=0.0):
    assert lease.poll(now).lease_s
    lease.answered(Held(Mark(START, decision, 0), names, 1.0), now)


def gateway(applied=10, shown=10, changes=(), start=START):
    """Return a gateway whose lease began at decision 10, and has reported one change for each name since."""
    reads = LocalReads(lease := Lease(bytes(16)))
    lease.covers((), 0.0)
    tell(lease, 10, None)
    for decision, name in enumerate(changes, 11):
        tell(lease, decision, [name])
    (catalog := Catalog([record("/b/a", 3)])).flush()
    reads.local = LocalCatalog(catalog.tables, start, applied)
    if shown:
        reads.learn(reply(shown))
    return reads


CASES = {
    "nothing has changed": ({}, True),
    "a lagging catalog lacks a change of another name": ({"changes": ["/b/x"], "shown": 11}, True),
    "a lagging catalog lacks a change of the name": ({"changes": ["/b/a"], "shown": 11}, False),
    "the catalog has caught up": ({"changes": ["/b/a"], "shown": 11, "applied": 11}, True),
    "the leader may still hide the change": ({"changes": ["/b/a"], "applied": 11}, False),
    "the leader may hide a change of another name": ({"changes": ["/b/x"], "applied": 11}, True),
    "the catalog is older than the lease": ({"applied": 9}, False),
    "the catalog has changes that the lease has not reported": ({"applied": 11}, False),
    "the catalog follows another balancer": ({"start": OTHER_START}, False),
    "the balancer has not answered a lookup": ({"shown": 0}, False),
}


@pytest.mark.parametrize("case", CASES)
def test_catalog_answers_only_for_a_name_that_is_known_to_be_unchanged(case):
    options, is_answered = CASES[case]
    reads = gateway(**options)
    lookup = reads.locate(("/b/a", "/b/missing"), 0.5)
    versions = reads.versions(Versions("/b/a", View.LISTED, 1, exact=True, version=3), 0.5)
    if is_answered:
        assert (lookup.version("/b/a"), lookup.version("/b/missing")) == (3, 0)
        assert [it.record for it in versions.versions] == [record("/b/a", 3)]
    else:
        assert (lookup, versions) == (None, None)


def test_catalog_does_not_answer_after_the_lease_or_for_a_name_that_was_just_created():
    assert gateway().locate(("/b/a",), 0.95) is None
    assert gateway(changes=["/b/new"], shown=11).locate(("/b/a", "/b/new"), 0.5) is None


def test_catalog_does_not_answer_until_the_balancer_has_reported_a_missing_page():
    reads = gateway(shown=0)
    reads.learn(reply(10, pages=[(3, 10, b"d" * 32, b"", [1])]))
    assert reads.needs_reply() and reads.locate(("/b/missing",), 0.5) is None
    reads.learn(reply(10))
    assert not reads.needs_reply() and reads.locate(("/b/missing",), 0.5).pages == {}


@pytest.mark.parametrize(
    ("lookups_per_write", "gap_s", "is_taken"),
    [(1, 0.001, False), (10, 0.001, False), (30, 0.001, True), (1_000, 0.2, False)],
)
def test_lease_is_taken_only_for_frequent_lookups_and_rare_writes(lookups_per_write, gap_s, is_taken):
    reads, holds = LocalReads(lease := Lease(bytes(16))), []
    for number in range(200):
        reads.locate(("/b/a",), number * gap_s)
        holds.append(lease.poll(number * gap_s))
        reads.learn(reply(number // lookups_per_write))
        if holds[-1]:
            lease.answered(Held(Mark(START, number // lookups_per_write, 0), [], 1.0), number * gap_s)
    assert any(hold and hold.lease_s for hold in holds[40:]) == is_taken


def test_burst_after_a_pause_takes_the_lease_at_its_fourth_lookup_despite_earlier_writes():
    reads, holds = LocalReads(lease := Lease(bytes(16))), []
    reads.learn(reply(1))
    for number in range(4):
        reads.locate(("/b/a",), number * 0.001)
        holds.append(bool(lease.poll(number * 0.001)))
        reads.learn(reply(1_000))
    assert holds == [False, False, False, True]


def test_lease_that_lookups_have_earned_is_returned_after_three_writes():
    reads = LocalReads(lease := Lease(bytes(16)))
    for _ in range(10_000):
        reads.locate(("/b/a",), 0.0)
    for decision in range(10, 14):
        tell(lease, decision, ["/b/a"])
    assert lease.poll(0.0).lease_s == 0


@pytest.mark.parametrize(
    ("only_config", "has_visitors", "is_kept"),
    [(False, False, False), (False, True, True), (True, False, True)],
)
def test_lease_of_a_cache_is_returned_after_ten_writes_without_a_visitor(only_config, has_visitors, is_kept):
    (lease := Lease(bytes(16), only_config)).covers((), 0.0)
    for decision in range(11):
        if has_visitors:
            lease.covers((), 0.0)
        tell(lease, decision, ["/b/a"])
    assert bool(lease.poll(0.0).lease_s) == is_kept
