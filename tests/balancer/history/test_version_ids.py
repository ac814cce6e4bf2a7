"""Which version answers to a former id, and how clusters avoid each other's ids."""

import pytest
from msgspec.structs import replace

from dws.backup.base.manifest import BackupEntry
from dws.backup.restore_versions import saved_pages
from dws.catalog.catalog import Catalog
from dws.catalog.consistency import check_catalog
from dws.catalog.listing import find_by_id
from dws.protocol.extras import pack_extra, with_former_id
from dws.protocol.messages import Action, Revise, Step, View
from dws.protocol.names import format_version
from dws.protocol.roles import admin_only_change
from dws.sim.environment.disks import CatalogDisk
from dws.tenancy.records import ENABLED, SUSPENDED
from tests.balancer.desk import Desk, page, record
from tests.balancer.history.bucket_desk import HOUR_S, BucketDesk

A = "/b/a"


@pytest.fixture
def bucket():
    bucket = BucketDesk(versioning=ENABLED, history_s=HOUR_S)
    yield bucket
    check_catalog(bucket.desk.balancer.catalog)


def put(bucket, data, former_id, made_for=A):
    extra = pack_extra(with_former_id({}, made_for, former_id))
    version = bucket.desk.reserve(next(bucket.numbers), replace(page(A, data), packed_extra=extra)).version
    for figure in bucket.desk.figures.values():
        bucket.desk.store_on(figure, record(A, version, data))
    bucket.desk.fsync()
    return version


def found(bucket, version_id):
    return [it.version for it in bucket.entries(View.LISTED, A, exact=True, version_id=version_id)]


@pytest.mark.parametrize("data", [b"first", b"other"])
@pytest.mark.parametrize("former_id", ["", "old"])
def test_writer_cannot_take_the_id_of_another_version(bucket, former_id, data):
    first = put(bucket, b"first", former_id)
    taken = former_id or format_version(first)
    bucket.put(A)
    put(bucket, data, taken)
    assert found(bucket, taken) == [first]
    bucket.revise(Step(Action.PURGE, A, first))
    assert found(bucket, taken) == []


def test_id_that_was_claimed_in_advance_goes_to_its_owner_also_in_a_restore(bucket):
    coming = format_version(bucket.put("/b/other") + 2)
    claimant, owner = put(bucket, b"early", coming), bucket.put(A)
    assert found(bucket, coming) == [owner]
    early = BackupEntry(A, format_version(claimant), 0, "", "", 0.0, 0, former_id=coming)
    [saved] = saved_pages([early, replace(early, version=coming, former_id="")], 0.0)
    assert [it.version_id for it in saved.entries] == [early.version, coming]


def test_only_the_same_bytes_get_the_id_of_a_deleted_version(bucket):
    first = put(bucket, b"first", "old")
    bucket.revise(Step(Action.DELETE, A, first))
    put(bucket, b"other", "old")
    assert found(bucket, "old") == []
    again = put(bucket, b"first", "old")
    assert found(bucket, "old") == [again]
    bucket.revise(Step(Action.RESTORE, A, first))
    assert [it.version for it in bucket.entries() if it.former_id] == found(bucket, "old") == [first]


def test_restored_copy_answers_for_a_lost_version(bucket):
    first = put(bucket, b"first", "")
    for figure in bucket.desk.figures.values():
        bucket.desk.store_on(figure, drop=((A, first),))
    again = put(bucket, b"first", format_version(first))
    assert found(bucket, format_version(first)) == [again]


def test_id_that_an_older_client_copied_from_another_page_does_not_count(bucket):
    put(bucket, b"first", "old", made_for="/b/other")
    assert found(bucket, "old") == []


def test_unchanged_file_is_not_stored_again_for_lack_of_its_former_id(bucket):
    put(bucket, b"first", "old")
    assert bucket.desk.reserve(next(bucket.numbers), page(A, b"first")).skip == [0]


def test_lookup_does_not_scan_the_history(bucket, monkeypatch):
    versions = [put(bucket, b"%d" % number, f"id-{number}") for number in range(5)]
    catalog = Catalog(bucket.desk.balancer.catalog.entries())
    monkeypatch.setattr(catalog.history, "newest_first", None)
    assert find_by_id(catalog, A, catalog.current.get(A), "id-1").version == versions[1]


@pytest.mark.parametrize("pairs, former_id", [({}, "a\r\nb"), ({}, "x" * 1025), ({"a": "x" * 4080}, "old")])
def test_unusable_id_is_left_out_of_the_metadata(pairs, former_id):
    assert with_former_id(pairs, A, former_id) == pairs


def test_admin_gives_a_stored_version_one_unused_id(bucket):
    kept, current = bucket.put(A), bucket.put(A)
    wanted = [(kept, "a"), (kept, "b"), (current, "a"), (current, ""), (current, "b")]
    steps = [Step(Action.IDENTIFY, A, version, former_id=it) for version, it in wanted]
    assert [bucket.code_of(it) for it in steps] == ["visible", *["bad-request"] * 3, "visible"]
    assert admin_only_change(Revise(bytes(16), 1, steps, 1.0, 0))
    bucket.restart()
    assert [found(bucket, it) for it in ("a", format_version(kept), "b")] == [[kept], [kept], [current]]


@pytest.mark.parametrize("former_id, is_kept", [("old", True), ("null", False)])
def test_suspended_versioning_replaces_only_the_former_null_version(former_id, is_kept):
    bucket = BucketDesk(versioning=SUSPENDED)
    first = put(bucket, b"first", former_id)
    bucket.put(A)
    assert (first in bucket.versions(View.LISTED)) == is_kept


def test_clusters_in_the_same_epoch_issue_distant_versions(monkeypatch):
    versions, open_disk = [], CatalogDisk.open
    for nonce in (1 << 62, (1 << 63) - 1):
        monkeypatch.setattr(CatalogDisk, "open", lambda it, nonce=nonce: replace(open_disk(it), nonce=nonce))
        versions.append(Desk().balancer.batches.newest_version)
    assert [format_version(it) for it in versions] == [f"1.{2**34}", f"1.{2**35 - 1}"]
