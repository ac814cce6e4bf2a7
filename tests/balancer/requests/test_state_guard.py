"""The balancer enforces lock limits, unique key ids and the removal of only empty buckets, also in races."""

from typing import Any

import pytest
from msgspec.structs import replace

from dws.protocol.extras import pack_extra
from dws.protocol.messages import COMPLIANCE, GOVERNANCE, Action, Error, ObjectLock, PutPage, Record, Step
from dws.tenancy.records import ENABLED, AccessKey, AppGroups, Bucket, Domain, LockLimits, LockSettings
from dws.tenancy.state_rules import check_key_ids
from tests.balancer.desk import record
from tests.balancer.history.bucket_desk import HOUR_S, YEAR_S, BucketDesk
from tests.tenancy.test_config import stored

A, PART = "/b/a", "/_dws/s3/parts/b/upload/00001"
OK = "visible"
REMOVED = Bucket("b", removed_at=5.0)
LOCKABLE: dict[str, Any] = {"versioning": ENABLED, "object_lock": LockSettings()}
KEY, TWIN = AccessKey("key", "ID"), AccessKey("twin", "ID")
#: How far a competing write has come: visible before the other one opens or commits, or still being written.
TIMINGS = ("before opening", "before committing", "unwritten")


class Write:
    """An open batch of files, which are given by name, and of settings."""

    def __init__(self, bucket: BucketDesk, *items: Any, action: str = "", lock: ObjectLock | None = None):
        self.bucket, self.number = bucket, next(bucket.numbers)
        entry = record(f"/_dws/audit/{self.number}", 0, b"")
        self.records: list[Record] = [replace(entry, packed_extra=pack_extra({"action": action}))]
        self.records += (record(it, 0, b"x") if isinstance(it, str) else stored(it) for it in items)
        pages = [PutPage(it.name, it.size, b"", packed_extra=it.packed_extra) for it in self.records]
        self.reply = bucket.desk.reserve(self.number, *pages[:-1], replace(pages[-1], lock=lock))

    def upload(self) -> None:
        while self.records and not isinstance(self.reply, Error):
            self.bucket._store(replace(self.records.pop(), version=self.reply.version))

    def finish(self) -> str:
        """Return the error message, or the state of the outcome."""
        if isinstance(self.reply, Error):
            return self.reply.text
        self.upload()
        desk = self.bucket.desk
        token = desk.await_(self.number, seen=2)
        while desk.handed:
            desk.fsync()
        answer = desk.answers[token]
        return str(answer.text if isinstance(answer, Error) else answer.state)


def race(rival: Write, timing: str, item: Any, **fields: Any) -> str:
    """Return the result of writing `item`, when `rival` commits first."""
    if timing == "before opening":
        rival.finish()
    write = Write(rival.bucket, item, **fields)
    rival.upload()
    if timing == "before committing":
        rival.finish()
    result = write.finish()
    assert rival.finish() == OK
    return result


@pytest.mark.parametrize("is_admin", [False, True])
@pytest.mark.parametrize(
    ("limits", "mode", "retain_s", "remedy"),
    [
        (None, COMPLIANCE, YEAR_S, ""),
        (LockLimits(), COMPLIANCE, YEAR_S, ""),
        (LockLimits(False), COMPLIANCE, 60, "--allow-compliance"),
        (LockLimits(False), COMPLIANCE, -60, ""),
        (LockLimits(False), GOVERNANCE, YEAR_S, ""),
        (LockLimits(True, HOUR_S), COMPLIANCE, HOUR_S + 60, ""),
        (LockLimits(True, HOUR_S), COMPLIANCE, 2 * HOUR_S, "--max-retention"),
        (LockLimits(None, HOUR_S), GOVERNANCE, 2 * HOUR_S, "--max-retention"),
    ],
)
def test_lock_limits_apply_to_the_write_role(
    limits: LockLimits | None, mode: str, retain_s: int, remedy: str, is_admin: bool
) -> None:
    bucket = BucketDesk(lock_limits=limits, **LOCKABLE)
    bucket.desk.is_admin = is_admin
    bucket.put(A, ObjectLock(legal_hold=True))
    lock, is_refused = ObjectLock(mode, bucket.wall + retain_s), remedy and not is_admin
    assert bucket.code_of(Step(Action.RETAIN, A, lock=lock)) == ("not-allowed" if is_refused else OK)
    assert (remedy if is_refused else OK) in Write(bucket, A, lock=lock).finish()


@pytest.mark.parametrize("timing", TIMINGS)
def test_new_lock_limit_applies_to_an_upload_in_progress(timing: str) -> None:
    bucket = BucketDesk(**LOCKABLE)
    limit = Write(bucket, Bucket("b", lock_limits=LockLimits(False), **LOCKABLE))
    bucket.desk.is_admin = False
    assert "only for admins" in race(limit, timing, A, lock=ObjectLock(COMPLIANCE, bucket.wall + 60))


@pytest.mark.parametrize("timing", TIMINGS)
@pytest.mark.parametrize(
    ("first", "second", "result"),
    [
        (KEY, TWIN, "'key' already has the id ID"),
        (KEY, replace(TWIN, id="OTHER"), OK),
        (KEY, replace(TWIN, revoked_at=1.0), OK),
        (replace(KEY, revoked_at=1.0), TWIN, OK),
        (A, REMOVED, "is not empty: it holds 1 files"),
        ("/b/_dws-releases/turn", REMOVED, "is not empty"),
        (PART, REMOVED, "aborts its unfinished uploads"),
        (Domain("b.test", "/b/www/"), REMOVED, "still has the domain b.test"),
        (AppGroups("/b/app/", groups=("one",)), REMOVED, "has groups"),
        (Domain("b.test", "/b/", removed_at=1.0), REMOVED, OK),
        (Domain("b.test", "/bb/"), REMOVED, OK),
        ("/bb/a", REMOVED, OK),
        ("/b", REMOVED, OK),
    ],
)
def test_second_write_is_checked_against_the_first(first: Any, second: Any, result: str, timing: str) -> None:
    assert result in race(Write(BucketDesk(), first), timing, second)


def test_one_batch_can_move_a_key_id_but_cannot_duplicate_it() -> None:
    bucket = BucketDesk()
    assert "already has the id" in Write(bucket, KEY, TWIN).finish()
    assert Write(bucket, KEY).finish() == OK
    assert Write(bucket, TWIN, replace(KEY, revoked_at=1.0)).finish() == OK
    bucket.restart()
    assert "'twin' already has the id" in Write(bucket, KEY).finish()


def test_keys_that_already_share_an_id_block_no_write() -> None:
    check_key_ids([replace(TWIN, sealed_for="new"), AccessKey("new", "OTHER")], {"key": KEY, "twin": TWIN})


def test_s3_versions_prevent_a_removal_but_history_does_not() -> None:
    bucket = BucketDesk(versioning=ENABLED, history_s=HOUR_S)
    for version in (bucket.put(A), bucket.remove(A)):
        assert "S3 versions or delete markers" in Write(bucket, REMOVED).finish()
        bucket.revise(Step(Action.DELETE, A, version))
    assert bucket.versions() and Write(bucket, REMOVED).finish() == OK


@pytest.mark.parametrize("name", [A, PART])
def test_removal_of_a_bucket_fails_only_its_open_uploads(name: str) -> None:
    bucket = BucketDesk()
    inside, outside = Write(bucket, name), Write(bucket, "/bb/a")
    Write(bucket, REMOVED).upload()
    assert "was removed during the upload" in inside.finish()
    assert outside.finish() == Write(bucket, name).finish() == OK


def test_record_of_an_earlier_removal_can_be_restored_and_changed_in_a_folder_with_pages() -> None:
    bucket, removed = BucketDesk(), Bucket("plain", removed_at=5.0)
    bucket.put("/plain/a")
    assert "not empty" in Write(bucket, removed, action="bucket rm").finish()
    assert Write(bucket, removed, action="restore").finish() == OK
    assert Write(bucket, replace(removed, public=False)).finish() == OK
    assert "not empty" in Write(bucket, replace(removed, removed_at=6.0)).finish()


@pytest.mark.parametrize(
    ("cluster_days", "client_days", "result"),
    [
        (0, -1.1, OK), (0, 1.1, OK), (0.1, -1, OK), (90, 90, OK), (365, 0, OK), (-365, 0, OK),
        (0, -3, "client's clock is off by -"), (0, 3, "client's clock is off by +"),
        (365, 365, "jumped ahead"), (-365, -365, "jumped back"),
    ],
)  # fmt: skip
def test_bucket_removal_tolerates_skew_and_downtime_but_no_wrong_date(
    cluster_days: float, client_days: float, result: str
) -> None:
    bucket = BucketDesk()
    removed = Bucket("b", removed_at=bucket.wall + client_days * 24 * HOUR_S)
    bucket.restart(cluster_days * 24 * HOUR_S)
    assert result in Write(bucket, removed, action="bucket rm").finish()


def test_default_lock_is_refused_only_while_the_clock_is_far_ahead() -> None:
    bucket = BucketDesk(versioning=ENABLED, object_lock=LockSettings(COMPLIANCE, HOUR_S))
    bucket.restart(YEAR_S)
    assert "clock_hold_s=0" in Write(bucket, A).finish()
    assert Write(bucket, "/other/a").finish() == OK
    for jump_s in (-YEAR_S, YEAR_S / 4):
        bucket.restart(jump_s)
        assert Write(bucket, A).finish() == OK
