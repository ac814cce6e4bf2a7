"""A rebuild that misses web servers exposes and deletes nothing, and merges them when they return."""

from random import Random

import pytest
from msgspec.structs import replace

from dws.balancer.balancer import Balancer
from dws.balancer.recovery.closure import CLOSED, stamp_of
from dws.catalog import rebuild_state
from dws.catalog.consistency import check_catalog
from dws.protocol.extras import pack_extra
from dws.protocol.limits import PRIVATE_MAX
from dws.protocol.messages import (
    COMPLIANCE,
    Action,
    ConfirmFolder,
    Locate,
    Record,
    Revise,
    Status,
    Step,
)
from dws.sim.environment.disks import CatalogDisk
from dws.tenancy.config import UNCONFIRMED, ClusterConfig
from dws.tenancy.records import (
    ENABLED,
    AccessKey,
    Bucket,
    Identity,
    LifecycleRule,
    Lineage,
    LockSettings,
    Setting,
    SitePassword,
    extra_of,
    page_of,
)
from tests.balancer.desk import HASTY, Desk, batch_id, page
from tests.balancer.test_rebuild import CLUSTER, Site, record


def stored(setting: Setting, counter: int) -> Record:
    return replace(record(page_of(setting), counter), packed_extra=pack_extra(extra_of(setting)))


LOCKED = Bucket("vault", public=False, versioning=ENABLED, object_lock=LockSettings(COMPLIANCE, 1000))
VAULT, OLD, NEW = stored(LOCKED, 1), record("/vault/pay", 2), record("/vault/pay", 3)
CONFIG = replace(HASTY, garbage_s=0.2, copies=1)


def rebuilt(*records: Record, remembers: Record | None = None) -> Desk:
    """Return a balancer whose catalog was rebuilt from one server, which remembers a bucket record."""
    site = Site()
    site.hello("early", *records, stamp=stamp_of([remembers.version] if remembers else []))
    site.wait(5)
    assert site.result is not None
    desk = Desk(config=CONFIG, store=CatalogDisk.rebuilt_from(site.result, Random(1), lambda: 0.0))
    arrive(desk, "early", *records)
    return desk


def arrive(desk: Desk, name: str, *records: Record) -> None:
    desk.hello(desk.join(name, list(records), told=(CLUSTER, 7, 1, 3)))
    settle(desk)


def settle(desk: Desk) -> None:
    for _ in range(15):
        desk.work(0.1)
        desk.fsync()
    check_catalog(desk.balancer.catalog)


def confirm(desk: Desk, prefix: str = "/"):
    return desk.commit(ConfirmFolder(prefix))


def closed(desk: Desk) -> tuple[str, ...]:
    """Return the folders that a gateway takes for unconfirmed. A restart must not change them."""
    private = desk.get(Locate([NEW.name])).private_only
    assert restarted(desk).closure.private == private
    return ClusterConfig((), private).unconfirmed


def restarted(desk: Desk) -> Balancer:
    return Desk(config=CONFIG, store=desk.store.backup()).balancer


def test_cluster_is_closed_until_the_missing_bucket_record_arrives() -> None:
    desk = rebuilt(OLD, NEW, remembers=VAULT)
    assert desk.get(Locate([NEW.name])).private_only == [UNCONFIRMED, "/"]
    assert desk.get(Status()).closed == desk.reserve(1, page(NEW.name)).text == CLOSED
    assert desk.answers[desk.remove(2, NEW.name)].text == CLOSED
    assert desk.hello(desk.figures["early"]).buckets_stamp == stamp_of([VAULT.version])
    arrive(desk, "unrelated", record("/other", 9))
    assert restarted(desk).closure.is_closed

    assert confirm(desk).text == CLOSED
    arrive(desk, "late", VAULT)
    confirm(desk)
    assert desk.get(Locate([NEW.name])).private_only == []
    assert (OLD.name, OLD.version) in desk.figures["early"].held
    for balancer in (desk.balancer, restarted(desk)):
        history = balancer.catalog.history
        assert balancer.catalog.revision_of(NEW.name).lock
        assert history.get(OLD.name, OLD.version).revision.lock
        assert balancer.catalog.visible("/other") and not balancer.closure.is_closed


def test_outdated_bucket_record_closes_the_cluster_too() -> None:
    assert rebuilt(VAULT, remembers=stored(LOCKED, 5)).get(Status()).closed == CLOSED
    assert rebuilt(VAULT, remembers=VAULT).get(Status()).closed != CLOSED


def test_late_server_brings_newer_records_but_never_older_ones() -> None:
    key = AccessKey("ci", "ID")
    revoked = stored(replace(key, revoked_at=1.0), 6)
    desk = rebuilt(VAULT, OLD, stored(key, 4))
    arrive(desk, "late", revoked, NEW)
    arrive(desk, "later", stored(key, 5))
    assert (desk.version(revoked.name), desk.version(NEW.name)) == (revoked.version, NEW.version)
    assert desk.balancer.catalog.key_of(OLD.name, OLD.version)


@pytest.mark.parametrize("tombstones_max", [10, 0])
def test_changes_since_the_rebuild_take_precedence(
    tombstones_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebuild_state, "TOMBSTONES_MAX", tombstones_max)
    desk = rebuilt(record("/removed", 1), record("/replaced", 1))
    desk.remove(1, "/removed")
    version = desk.put(2, "/replaced", on=("early",))
    arrive(desk, "late", record("/removed", 2), record("/replaced", 2), missed := record("/missed", 2))
    catalog = desk.balancer.catalog
    assert not catalog.visible("/removed") and desk.version("/replaced") == version
    assert bool(catalog.visible("/missed")) == bool(tombstones_max)
    assert (missed.name, missed.version) in desk.figures["late"].held


@pytest.mark.parametrize("is_late", [False, True])
def test_pages_of_a_removed_bucket_do_not_reappear_in_its_successor(is_late: bool) -> None:
    successor = stored(replace(LOCKED, history_s=100, lineage=Lineage(Identity(1.0, NEW.version))), 5)
    desk = rebuilt(OLD, NEW, *([] if is_late else [successor]), remembers=successor)
    arrive(desk, "late", successor)
    catalog = desk.balancer.catalog
    assert not catalog.visible(NEW.name)
    past = [entry.revision for entry in catalog.history.newest_first(NEW.name)]
    assert [(it.is_listed, it.lock) for it in past] == [(False, None)] * 2


def test_cluster_is_closed_until_a_missing_password_arrives():
    password = stored(SitePassword("/vault/", "ann"), 1)
    assert rebuilt(password, remembers=password).get(Status()).closed != CLOSED
    desk = rebuilt(NEW, remembers=password)
    assert desk.get(Status()).closed == CLOSED
    arrive(desk, "late", password)
    confirm(desk)
    assert not desk.get(Status()).closed and desk.balancer.closure.stamp() == stamp_of([password.version])


def test_rebuilt_folders_stay_closed_until_each_is_confirmed():
    desk = rebuilt(VAULT, record("/www/index.html", 2), record("/blog/index.html", 3))
    assert closed(desk) == ("/",)
    for prefix, remaining in [("/www/", ("/blog/", "/vault/")), ("/www/", ("/blog/", "/vault/")), ("/", ())]:
        confirm(desk, prefix)
        assert closed(desk) == remaining and bool(desk.get(Status()).closed) == bool(remaining)


@pytest.mark.parametrize("names", [["/top"], [f"/{it}/a" for it in range(PRIVATE_MAX + 5)]])
def test_folders_that_gateways_cannot_be_told_one_by_one_open_only_together(names):
    desk = rebuilt(NEW, *(record(name, counter) for counter, name in enumerate(names, 10)))
    assert "dws bucket confirm /" in confirm(desk, "/vault/").text and closed(desk) == ("/",)
    confirm(desk)
    assert not closed(desk)


def test_late_server_closes_only_the_folders_to_which_it_adds_files():
    desk = rebuilt(VAULT, NEW, known := record("/www/index.html", 4))
    confirm(desk)
    arrive(desk, "twin", VAULT, known)
    assert not closed(desk)
    arrive(desk, "late", known, OLD, record("/blog/removed", 5))
    assert closed(desk) == ("/blog/", "/vault/")


@pytest.mark.parametrize("action", [Action.DELETE, Action.PURGE])
def test_version_that_may_have_had_a_lock_cannot_be_deleted_until_its_folder_is_confirmed(action):
    desk = rebuilt(stored(replace(LOCKED, object_lock=LockSettings()), 1), OLD, NEW)

    def delete():
        steps = [Step(action, OLD.name, OLD.version)]
        return desk.commit(Revise(batch_id(1), desk.epoch, steps, 5.0, desk.balancer.decisions.handed))

    assert "dws bucket confirm" in delete().text
    confirm(desk, "/vault/")
    delete()
    assert not desk.balancer.catalog.key_of(OLD.name, OLD.version)


@pytest.mark.parametrize("object_lock", [None, LockSettings()])
def test_admin_purges_in_a_closed_folder_but_must_bypass_the_locks_that_it_may_have_had(object_lock):
    desk = rebuilt(stored(replace(LOCKED, object_lock=object_lock), 1), OLD, NEW)
    steps, decision = [Step(Action.PURGE, OLD.name, OLD.version)], desk.balancer.decisions.handed
    assert desk.balancer.catalog.key_of(OLD.name, OLD.version)
    desk.commit(Revise(batch_id(1), desk.epoch, steps, 5.0, decision, bypass_governance=bool(object_lock)))
    assert not desk.balancer.catalog.key_of(OLD.name, OLD.version) and closed(desk) == ("/",)


def test_lifecycle_rule_deletes_nothing_until_its_folder_is_confirmed():
    rule = LifecycleRule("old", expire_at=1)
    desk = rebuilt(stored(Bucket("vault", lifecycle=(rule,)), 1), NEW)
    desk.wait(3)
    settle(desk)
    assert desk.balancer.catalog.visible(NEW.name)
    confirm(desk)
    desk.wait(3)
    settle(desk)
    assert not desk.balancer.catalog.visible(NEW.name)
