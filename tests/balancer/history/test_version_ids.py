"""Which version answers to a former id."""

import pytest
from msgspec.structs import replace

from dws.balancer.metadata.catalog import Catalog
from dws.balancer.metadata.consistency import check_catalog
from dws.balancer.metadata.version_ids import find_by_id
from dws.protocol.extras import pack_extra, with_former_id
from dws.protocol.messages import Action, Step, View
from dws.protocol.names import format_version
from dws.tenancy.records import ENABLED
from tests.balancer.desk import page, record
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
