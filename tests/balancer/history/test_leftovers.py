"""The balancer frees what ended deploys and uploads left behind, and nothing that an undo needs."""

import pytest
from msgspec.structs import replace

from dws.protocol.extras import pack_extra
from dws.protocol.messages import ObjectLock
from dws.protocol.names import FENCE, MULTIPART_PARTS, MULTIPART_UPLOADS
from dws.protocol.releases import blob_name, claim_name, state_name
from dws.tenancy.history import DEFAULT_HISTORY_S
from dws.tenancy.records import ENABLED, LockSettings
from tests.balancer.desk import page, record
from tests.balancer.history.bucket_desk import HOUR_S, BucketDesk

CLAIM, STATE = claim_name("/b"), state_name("/b")
ONE, TWO = blob_name("/b", b"1"), blob_name("/b", b"2")


def put(bucket: BucketDesk, *names: str, modified: float = 0.0, **extra: str) -> None:
    desk, packed = bucket.desk, pack_extra(extra)
    pages = [replace(page(name), packed_extra=packed) for name in names]
    version = desk.reserve(next(bucket.numbers), *pages).version
    records = [replace(record(name, version), modified=modified, packed_extra=packed) for name in names]
    for figure in desk.figures.values():
        desk.store_on(figure, *records)
    desk.fsync()


def stored(bucket: BucketDesk) -> set[str]:
    return {entry.name for entry in bucket.entries()}


@pytest.mark.parametrize("versioning", ["", ENABLED])
def test_claim_expiry_deletes_only_unreleased_files(versioning: str) -> None:
    bucket = BucketDesk(history_s=HOUR_S, versioning=versioning)
    put(bucket, ONE, STATE, "/b" + FENCE)
    bucket.put(CLAIM, keep_s=30)
    put(bucket, TWO, modified=1.0)  # as a restore or a repair would
    put(bucket, *(blob_name("/b", number.to_bytes(2)) for number in range(250)))
    bucket.restart()
    bucket.skip(40)
    assert stored(bucket) == {ONE, TWO, STATE}
    assert not bucket.desk.version(CLAIM) and not bucket.desk.version("/b" + FENCE)


def test_claim_cannot_take_a_released_file_out_of_the_history() -> None:
    bucket = BucketDesk(history_s=HOUR_S)
    bucket.put(CLAIM, keep_s=30)
    for name in (ONE, STATE, TWO):
        put(bucket, name)
    for name in (STATE, ONE, TWO):
        bucket.remove(name)
    assert stored(bucket) - {CLAIM} == {ONE, STATE}


@pytest.mark.parametrize(("history_s", "keep_s"), [(HOUR_S, HOUR_S), (None, DEFAULT_HISTORY_S), (0, 0)])
def test_versioned_bucket_keeps_old_releases_for_its_history_period(
    history_s: int | None, keep_s: int
) -> None:
    bucket = BucketDesk(history_s=history_s, versioning=ENABLED, object_lock=LockSettings())
    bucket.put(TWO, ObjectLock(legal_hold=True))
    put(bucket, ONE, STATE, "/b/file")
    for name in (ONE, TWO, "/b/file"):
        bucket.remove(name)
    if keep_s:
        bucket.skip(keep_s - 10)
        assert ONE in stored(bucket)
    bucket.skip(20)
    assert stored(bucket) == {TWO, STATE, "/b/file"}


def test_parts_of_an_absent_upload_wait_for_a_check_of_the_catalog() -> None:
    bucket = BucketDesk()
    put(bucket, part := f"{MULTIPART_PARTS}b/absent/00001")
    for passes in (False, True):
        assert bucket.desk.version(part)
        bucket.desk.passes_checks = passes
        for _ in range(3):
            bucket.skip(16)
    assert not bucket.desk.version(part)


def test_parts_of_aborted_and_completed_uploads_are_removed() -> None:
    bucket = BucketDesk()
    parts = {it: f"{MULTIPART_PARTS}b/{it}/00001" for it in ("aborted", "completed", "running", "restored")}
    put(bucket, *parts.values(), f"{MULTIPART_UPLOADS}b/completed", f"{MULTIPART_UPLOADS}b/running", key="a")
    put(bucket, "/b/a", upload="completed")
    bucket.skip(16)
    put(bucket, f"{MULTIPART_UPLOADS}b/restored", key="a")
    bucket.skip(16)
    assert [upload for upload, part in parts.items() if bucket.desk.version(part)] == ["running", "restored"]
    assert not bucket.desk.version(f"{MULTIPART_UPLOADS}b/completed")
