"""The report on what a bucket does with backups is true, and each of its states has a message."""

from itertools import product

import pytest

from dws.backup.stores.interface import DefaultRetention, StoreError
from dws.backup.stores.s3 import lifecycle_of
from dws.doctor.rules.backup_bucket import bucket_findings, bucket_lines
from dws.tenancy.records.backups import BucketReport, LockState, SpaceState
from tests.backup.memory_store import MemoryStore, back_up, backups_in, restored
from tests.backup.providers import BUCKETS
from tests.backup.s3_proxy import Proxy

DAY_S = 86_400
NONCURRENT = {"NoncurrentVersionExpiration": {"NoncurrentDays": 7}}
CURRENT = {"Expiration": {"Days": 90}}


@pytest.mark.parametrize(
    ("rule", "noncurrent_days", "is_harmful"),
    [
        (NONCURRENT | {"Expiration": {"ExpiredObjectDeleteMarker": True}}, 7, False),
        (NONCURRENT | CURRENT | {"Filter": {"Prefix": "dw"}}, 7, True),
        (NONCURRENT | CURRENT | {"Status": "Disabled"}, None, False),
        (NONCURRENT | CURRENT | {"Prefix": "dws2/"}, None, False),
        (NONCURRENT | CURRENT | {"Filter": {"Prefix": "dws/snapshots/2"}}, None, True),
        (NONCURRENT | CURRENT | {"Filter": {"And": {"Tags": [{"Key": "a", "Value": "b"}]}}}, None, False),
        (NONCURRENT | CURRENT | {"Filter": {"ObjectSizeLessThan": 1000}}, None, True),
        ({"NoncurrentVersionExpiration": {"NoncurrentDays": 7, "NewerNoncurrentVersions": 1}}, None, False),
        ({"Transitions": [{"Days": 30, "StorageClass": "DEEP_ARCHIVE"}]}, None, True),
        ({"Transitions": [{"Days": 30, "StorageClass": "GLACIER_IR"}]}, None, False),
    ],
)
def test_lifecycle_rule_counts_only_if_it_applies_to_the_backups(rule, noncurrent_days, is_harmful):
    assert lifecycle_of([{"Status": "Enabled"} | rule], "dws/") == (noncurrent_days, is_harmful)


def test_state_of_the_lock_and_of_the_space_is_at_most_a_notice_with_a_remedy():
    for lock, space in product(LockState, SpaceState):
        findings = bucket_findings(BucketReport(1, lock, space=space), 1)
        assert all(it.level == "notice" and "no action" not in it.next for it in findings)


def test_ended_lock_is_not_reported_as_in_force():
    report = BucketReport(1, LockState.LOCKED, "compliance", DAY_S, DAY_S)
    assert "are locked until 1970-01-02" in bucket_lines(report, DAY_S - 1)[0]
    assert "were locked until" in bucket_lines(report, DAY_S)[0]


def test_packs_of_an_unreadable_snapshot_are_locked_by_the_next_run(monkeypatch):
    store = MemoryStore()
    store.retention, get = DefaultRetention("COMPLIANCE", 30 * DAY_S), store.get
    first, _ = (back_up(store, {"/a": data}).chosen() for data in (b"1", b"2"))

    def refusing_get(name, *span):
        if name.endswith(first):
            raise StoreError("refused")
        return get(name, *span)

    store.now += 20 * DAY_S
    with monkeypatch.context() as patch:
        patch.setattr(store, "get", refusing_get)
        report = back_up(store, {"/a": b"2"}).bucket
    assert (report.lock, report.locked_until, len(backups_in(store))) == ("not-extended", None, 3)
    report = back_up(store, {"/a": b"2"}).bucket
    assert {store.locked_until[it] for it in store.names("packs/", "lists/")} == {report.locked_until}


@pytest.mark.slow
@pytest.mark.parametrize(("rules", "lock", "space"), BUCKETS.values(), ids=BUCKETS)
def test_each_providers_bucket_is_pruned_and_described(minio, monkeypatch, rules, lock, space):
    with Proxy(minio) as proxy, proxy.running(), proxy.store() as store, monkeypatch.context() as patch:
        proxy.rules = rules
        patch.setattr(store, "close", lambda: None)
        back_up(store, {"/a": b"1"})
        writer = back_up(store, {"/a": b"2"}, keep=1)
        assert (writer.bucket.lock, writer.bucket.space) == (lock, space)
        assert not (writer.checks.failed or writer.bucket.has_failed_check)
        assert [len(list(store.list(it))) for it in ("snapshots/", "packs/", "locks/")] == [1, 1, 0]
        assert restored(store) == {"/a": b"2"}
