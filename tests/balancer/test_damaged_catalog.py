"""A damaged row of the catalog stops the balancer, and never causes a wrong answer or a deletion."""

from copy import copy, deepcopy

import pytest

from dws.access.basic_auth import PASSWORD_FILES
from dws.catalog import layout
from dws.catalog.catalog import Catalog
from dws.catalog.tables import DamagedCatalog
from dws.protocol.messages import (
    Action,
    Error,
    List,
    Locate,
    ObjectLock,
    Stat,
    Step,
    Usage,
    Versions,
    View,
    Why,
)
from dws.protocol.names import CONFIG_PREFIX, RESERVATIONS_PREFIX
from dws.protocol.releases import state_name
from dws.stores.interface import Decision
from dws.tenancy.records import ENABLED, LockSettings, bucket_page
from tests.balancer.catalogs import WatchedRows, show
from tests.balancer.desk import HASTY, page, record
from tests.balancer.history.bucket_desk import HOUR_S, BucketDesk

NAME = "/b/a"


class Scene:
    """A checkpoint of a page with a null version, a second noncurrent version, and an expiring one."""

    def __init__(self):
        self._bucket = bucket = BucketDesk()
        self.versions = [bucket.put(NAME)]
        bucket.configure(versioning=ENABLED)
        self.versions += [bucket.put(NAME), bucket.put(NAME, keep_s=HOUR_S)]
        self.rows = WatchedRows(bucket.desk.balancer.catalog)

    def start(self, *damaged):
        """Return a new balancer with empty caches, whose rows are damaged after its start."""
        bucket, self.rows.damaged = copy(self._bucket), set()
        desk = bucket.desk = copy(bucket.desk)
        desk.store, desk.figures = desk.store.backup(), deepcopy(desk.figures)
        bucket.restart(rows=self.rows)
        bucket.desk.balancer.catalog.tenants.folders.clear()
        self.rows.damaged = set(damaged)
        return bucket


def outcome_of(action, *arguments):
    try:
        return action(*arguments)
    except DamagedCatalog:
        return DamagedCatalog


def test_a_read_gets_the_right_answer_or_stops_the_balancer_whichever_row_is_damaged():
    scene = Scene()
    requests = [
        Locate([NAME]), Locate([NAME], versions=scene.versions[:1]), Stat([NAME]), Why(NAME), Usage(["b"]),
        List("/b/", "", 9), Versions("/b/", View.LISTED, 9), Versions(NAME, View.ALL, 9, exact=True),
    ]  # fmt: skip
    for request in requests:
        right = scene.start().desk.get(request)
        answers = [outcome_of(scene.start(key).desk.get, request) for key in scene.rows.values]
        assert DamagedCatalog in answers, request
        assert all(answer in (right, DamagedCatalog) for answer in answers), request


def put(bucket, versions):
    if not isinstance(answer := bucket.desk.reserve(99, page(NAME)), Error):
        for figure in bucket.desk.figures.values():
            bucket.desk.store_on(figure, record(NAME, answer.version))
        bucket.desk.fsync()
        answer = bucket.desk.outcome(99)
    return answer


WRITES = {
    "put": put,
    "remove": lambda bucket, versions: bucket.revise(Step(Action.REMOVE, NAME)),
    "restore": lambda bucket, versions: bucket.revise(Step(Action.RESTORE, NAME, versions[0])),
    "purge": lambda bucket, versions: bucket.revise(Step(Action.PURGE, NAME, versions[0])),
    "tag": lambda bucket, versions: bucket.revise(Step(Action.TAG, NAME, versions[1], tags="a=b")),
    "delete the newest": lambda bucket, versions: bucket.revise(Step(Action.DELETE, NAME, versions[2])),
    "discard": lambda bucket, versions: bucket.revise(Step(Action.DISCARD, NAME, versions[0])),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_write_succeeds_or_stops_the_balancer_whichever_row_is_damaged(write):
    scene = Scene()
    right = WRITES[write](scene.start(), scene.versions)
    answers = [outcome_of(WRITES[write], scene.start(key), scene.versions) for key in scene.rows.values]
    assert DamagedCatalog in answers and all(answer in (right, DamagedCatalog) for answer in answers)


def test_a_catalog_does_not_open_if_a_bucket_record_has_vanished():
    rows = Scene().rows
    rows.write({layout.PAGES + bucket_page("b").encode(): None})
    with pytest.raises(DamagedCatalog, match="configuration record"):
        rows.open()


@pytest.mark.parametrize(("table", "index"), [(layout.PAGES, 2), (layout.RANKS, 0), (layout.HISTORY, 0)])
def test_garbage_collection_does_not_take_a_damaged_row_for_a_missing_one(table, index):
    scene = Scene()
    desk = scene.start().desk
    # The other digest makes this copy a stray, which only the page's entry protects.
    desk.store_on(desk.join("web-3"), record(NAME, scene.versions[index], b"other"))
    scene.rows.damaged = {it for it in scene.rows.values if it.startswith(table) and b"/_dws/" not in it}
    with pytest.raises(DamagedCatalog) as raised:
        desk.wait(HASTY.garbage_s + 1)
    assert any(it.name == "sweep" for it in raised.traceback) and "web-3" not in desk.take_drops()


def restart_with_outdated(bucket, table, old):
    """Restart the balancer with one table as it was in the checkpoint `old`, as after a lost write."""
    rows = WatchedRows(bucket.desk.balancer.catalog)
    rows.write({key: old.values.get(key) for key in rows.values | old.values if key.startswith(table)})
    bucket.restart(rows=rows)


@pytest.mark.parametrize("suffix", [*PASSWORD_FILES, "/_redirects", state_name("")])
def test_an_outdated_block_does_not_hide_a_rule_file(suffix):
    catalog, name = Catalog(), f"/site{suffix}"
    show(catalog, record(name, 1), (), 0.0)
    rows = WatchedRows(catalog)
    assert rows.open().visible(name)
    rows.write({layout.PAGES + name.encode(): None})
    with pytest.raises(DamagedCatalog):
        rows.open().visible(name)


def test_a_catalog_does_not_open_if_the_marker_of_an_app_has_vanished():
    rows = WatchedRows(Catalog([record(name := f"{RESERVATIONS_PREFIX}shop", 1)]))
    rows.write({layout.PAGES + name.encode(): None})
    with pytest.raises(DamagedCatalog):
        rows.open()


@pytest.mark.parametrize("action", [lambda it: it.desk.get(Locate([NAME])), lambda it: it.put(NAME)])
def test_an_outdated_block_does_not_make_a_kept_version_current(action):
    bucket = BucketDesk(versioning=ENABLED)
    bucket.put(NAME)
    old = WatchedRows(bucket.desk.balancer.catalog)
    bucket.put(NAME)
    restart_with_outdated(bucket, layout.PAGES, old)
    with pytest.raises(DamagedCatalog):
        action(bucket)


@pytest.mark.parametrize(("table", "index"), [(layout.HISTORY, 0), (layout.PAGES, 1)])
def test_an_outdated_block_does_not_lift_a_legal_hold(table, index):
    bucket = BucketDesk(versioning=ENABLED, object_lock=LockSettings())
    version = [bucket.put(NAME), bucket.put(NAME)][index]
    old = WatchedRows(bucket.desk.balancer.catalog)
    bucket.revise(Step(Action.HOLD, NAME, version, lock=ObjectLock(legal_hold=True)))
    restart_with_outdated(bucket, table, old)
    with pytest.raises(DamagedCatalog):
        bucket.revise(Step(Action.DELETE, NAME, version))


@pytest.mark.parametrize("request_", [Locate([NAME]), Stat([NAME])], ids=["locate", "stat"])
@pytest.mark.parametrize("successor", [None, record(NAME, 2)], ids=["removed", "replaced"])
def test_an_outdated_block_does_not_revive_a_version_that_no_history_keeps(successor, request_):
    bucket = BucketDesk()
    catalog = bucket.desk.balancer.catalog
    # Another page of the same upload remains, so the version is still in a placement group.
    catalog.apply(Decision(0, bytes(16), 1, [record(NAME, 1), record("/b/other", 1)], [], 0.0), (), 0.0)
    old = WatchedRows(catalog)
    catalog.apply(Decision(0, bytes(16), 2, *([successor], []) if successor else ([], [NAME]), 0.0), (), 0.0)
    restart_with_outdated(bucket, layout.PAGES, old)
    with pytest.raises(DamagedCatalog):
        bucket.desk.get(request_)


def test_gateways_get_no_configuration_from_a_block_that_became_outdated_after_the_start():
    bucket = BucketDesk()
    bucket.configure(public=True)
    old = WatchedRows(bucket.desk.balancer.catalog)
    bucket.configure(public=False)
    bucket.restart(rows=(rows := WatchedRows(bucket.desk.balancer.catalog)))
    assert bucket.desk.get(List(CONFIG_PREFIX, "", 10)).records
    key = layout.PAGES + bucket_page("b").encode()
    rows.write({key: old.values[key]})
    with pytest.raises(DamagedCatalog):
        bucket.desk.get(List(CONFIG_PREFIX, "", 10))
