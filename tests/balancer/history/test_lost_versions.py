"""What counts as lost, what doctor says about it, and what the balancer refuses to discard."""


import pytest

from dws.access.losses import reason_to_stay
from dws.catalog.catalog import Catalog
from dws.catalog.consistency import check_catalog
from dws.doctor.rules.cluster import loss_findings
from dws.protocol.messages import Action, Forget, LossStatus, ObjectLock, Status, Step, View
from dws.tenancy.records import ENABLED, SUSPENDED, LockSettings
from tests.balancer.catalogs import WatchedRows
from tests.balancer.desk import Desk, record
from tests.balancer.history.bucket_desk import HOUR_S, BucketDesk

A = "/b/a"


def put_and_lose(bucket, name=A, lock=None):
    version = bucket.put(name, lock)
    for figure in list(bucket.desk.figures.values())[:2]:
        record = figure.held[name, version]
        bucket.desk.store_on(figure, drop=((name, version),))
    return record


def discard(bucket, record):
    code = bucket.code_of(Step(Action.DISCARD, record.name, record.version))
    check_catalog(bucket.desk.balancer.catalog)
    return code


def lost(bucket):
    return bucket.desk.get(Status()).lost


def levels(bucket):
    return [it.level for it in loss_findings(bucket.desk.get(Status()), [])]


def test_file_that_is_stored_again_is_no_problem_and_survives_an_outdated_discard():
    bucket = BucketDesk(history_s=HOUR_S)
    record = put_and_lose(bucket)
    assert (lost(bucket), levels(bucket)) == (LossStatus(pages=1, names=[A]), ["problem"])
    new = bucket.put(A)
    assert (lost(bucket), levels(bucket)) == (LossStatus(versions=1), ["notice"])
    assert bucket.versions(View.LOST) == [record.version]
    assert discard(bucket, record) == discard(bucket, record) == "visible"
    assert bucket.code_of(Step(Action.DISCARD, A, 0)) == "visible"
    assert (bucket.versions(), levels(bucket)) == ([new], [])


def test_page_is_lost_only_when_its_servers_are_forgotten():
    bucket, holders = BucketDesk(servers=3), ("web-1", "web-2")
    version = bucket.put(A)
    for name in holders:
        bucket.desk.die(bucket.desk.figures[name])
    assert (lost(bucket), levels(bucket)) == (LossStatus(), ["problem"])
    assert bucket.code_of(Step(Action.DISCARD, A, version)) == "refused"
    for name in holders:
        bucket.desk.commit(Forget(name, force=True))
    bucket.desk.wait(0.5)
    assert lost(bucket) == LossStatus(pages=1, records=1, names=[A])


def test_nothing_is_lost_while_a_server_has_not_reported_to_a_new_balancer():
    bucket = BucketDesk(servers=3)
    version = bucket.put(A)
    bucket.desk = bucket.desk.restarted("web-1", "web-2")
    bucket.desk.wait(0.2)
    assert lost(bucket) is None and bucket.code_of(Step(Action.DISCARD, A, version)) == "refused"


def test_version_that_regains_a_copy_is_not_discarded():
    bucket = BucketDesk()
    record = put_and_lose(bucket)
    assert lost(bucket).pages == 1
    bucket.desk.store_on(bucket.desk.figures["web-2"], record)
    assert (discard(bucket, record), lost(bucket)) == ("refused", LossStatus())


@pytest.mark.parametrize(
    "name",
    ["/b/_headers", "/b/_redirects", "/b/netlify.toml", "/b/_dws-releases/state", "/_dws/apps/b"],
)
def test_lost_page_that_may_protect_others_is_not_discarded(name):
    bucket = BucketDesk()
    assert discard(bucket, put_and_lose(bucket, name)) == "refused"


@pytest.mark.parametrize("name", ["/_dws/config/backup/key", "/_dws/config/backup/schedule"])
def test_accepting_losses_cannot_end_the_backups(name):
    assert "run `dws backup-" in reason_to_stay(name)


@pytest.mark.parametrize("versioning", ["", ENABLED, SUSPENDED])
def test_intact_earlier_version_is_neither_deleted_nor_published(versioning):
    bucket = BucketDesk(history_s=0 if versioning else HOUR_S)
    earlier = bucket.put(A)
    if versioning:
        bucket.configure(versioning=ENABLED)
    record = put_and_lose(bucket)
    if versioning == SUSPENDED:
        bucket.configure(versioning=SUSPENDED)
    assert discard(bucket, record) == "visible"
    bucket.restart()
    assert (bucket.versions(), bucket.desk.version(A)) == ([earlier], 0)
    assert all(it.revision.is_marker for it in bucket.entries(View.LISTED) if it.is_latest)


def test_locked_version_stays_in_the_history_and_is_no_problem():
    bucket = BucketDesk(versioning=ENABLED, object_lock=LockSettings())
    record = put_and_lose(bucket, lock=ObjectLock("compliance", bucket.wall + HOUR_S))
    assert discard(bucket, record) == discard(bucket, record) == "visible"
    assert (bucket.versions(), levels(bucket)) == ([record.version], ["notice"])


def test_status_reads_only_a_few_of_the_lost_pages():
    rows = WatchedRows(Catalog(record(f"/{number}", 1) for number in range(1_000)))
    assert Desk(rows=rows).get(Status()).lost.pages == 1_000 and rows.reads < 200
