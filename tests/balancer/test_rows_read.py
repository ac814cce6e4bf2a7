"""A request reads rows in proportion to its reply, and no step of a background task reads a whole history."""


import pytest
from msgspec.structs import replace

from dws.catalog.catalog import Catalog
from dws.catalog.listing import Listings
from dws.protocol.limits import NAME_MAX_BYTES
from dws.protocol.messages import NULL_VERSION, Action, List, Locate, Revision, Step, Versions, View
from dws.protocol.releases import blob_name
from dws.stores.interface import StoredRevision
from dws.tenancy.records import ENABLED, SUSPENDED, Bucket, LifecycleRule
from tests.balancer.catalogs import WatchedRows
from tests.balancer.desk import record
from tests.balancer.history.bucket_desk import HOUR_S, YEAR_S, BucketDesk
from tests.tenancy.test_config import stored

NAME = "/b/a"
LIMIT = 10
REPLY_ROWS_MAX = 12 * LIMIT
#: The most rows that a step reads while the disk is slow, and while it is fast.
SLOW_ROWS_MAX, STEP_ROWS_MAX = 500, 10_000
SHAPES = {
    "long names": lambda number: f"/b/{number:0{NAME_MAX_BYTES - 3}}",
    "large folder": lambda number: f"/b/large/{number:06}",
    "many folders": lambda number: f"/f{number:06}/a",
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_start_and_a_listing_read_few_rows_whatever_the_names(shape, is_release_run):
    names = [*map(SHAPES[shape], range(30_000 if is_release_run else 1_000))]
    kept = [StoredRevision(name, Revision(1, until=1.0), record(name, 1)) for name in names]
    rows = WatchedRows(Catalog([*kept, *(record(name, 2) for name in names)]))
    catalog, middle = rows.open(), names[len(names) // 2]
    assert catalog.pages[middle].version == 2 and rows.reads < 20
    ranges = [("/", "", "/"), ("/", middle, ""), (middle[:3], "", "/"), (middle, "", "")]
    for prefix, after, delimiter in ranges:
        views = [Versions(prefix, it, LIMIT, after, 0, delimiter) for it in (View.ALL, View.LISTED, View.AT)]
        for request in [List(prefix, after, LIMIT, delimiter), *views]:
            rows.reads, listings = 0, Listings(catalog)
            if isinstance(request, List):
                assert listings.asked(1, request, 0.0)[0].message.last
            else:
                assert listings.asked_versions(1, request, 0.0, 0.0)[0].message.after > after
            assert rows.reads < 3 * REPLY_ROWS_MAX, request


@pytest.mark.parametrize("has_kept_version", [False, True])
def test_list_of_top_level_folders_reads_no_delete_markers_and_no_history_of_files(has_kept_version):
    marker, old = Revision(2, is_marker=True), Revision(0, until=1.0)
    entries = [StoredRevision(f"/{folder}/{number:03}", marker) for folder in "ab" for number in range(300)]
    entries += [StoredRevision("/log", replace(old, version=it), record("/log", it)) for it in range(1, 300)]
    if has_kept_version:
        entries.append(StoredRevision("/a/last", replace(old, version=1), record("/a/last", 1)))
    rows = WatchedRows(Catalog([*entries, record("/b/last", 3)]))
    request = Versions("/", View.ALL, LIMIT, delimiter="/", only_folders=True)
    reply = Listings(rows.open()).asked_versions(1, request, 0.0, 0.0)[0].message
    assert (reply.folders, reply.versions, reply.more) == (["/a/"] * has_kept_version + ["/b/"], [], False)
    assert rows.reads < REPLY_ROWS_MAX


def test_list_of_removed_pages_reads_no_page_without_a_history():
    old = Revision(1, until=1.0)
    kept = [StoredRevision(name, old, record(name, 1)) for name in ("/b/removed", "/b/replaced")]
    current = [record(name, 2) for name in ("/b/replaced", *(f"/b/{number}" for number in range(500)))]
    rows = WatchedRows(Catalog([*kept, *current]))
    request = Versions("/b/", View.ALL, LIMIT, only_removed=True)
    reply = Listings(rows.open()).asked_versions(1, request, 0.0, 0.0)[0].message
    assert [it.name for it in reply.versions] == ["/b/removed"] and not reply.more
    assert rows.reads < REPLY_ROWS_MAX


class LongHistory(BucketDesk):
    """A page with `count` noncurrent versions of the age `age_s`. A short history is on a slow disk."""

    def __init__(self, count, *, name=NAME, age_s=60.0, is_dropped=False, **settings):
        super().__init__(**{"versioning": ENABLED} | settings)
        self.put(name)
        at, disk = self.wall - age_s, self.desk.store
        old = Revision(0, 0, at - 1, at, dropped_at=at * is_dropped, is_clock_doubted=True)
        for version in range(1, count + 1):
            revision = replace(old, version=version, is_null=version == 1)
            disk.history[name, version] = StoredRevision(name, revision, record(name, version))
        self.rows = WatchedRows(Catalog(disk.load()))
        self.is_slow = count < STEP_ROWS_MAX
        self.restart(rows=self.rows, is_slow=self.is_slow)
        self.catalog = self.desk.balancer.catalog

    def step(self):
        """Let one tick pass, and check the rows that were read since the last one."""
        self.run(0.1)
        assert self.rows.reads < (SLOW_ROWS_MAX if self.is_slow else STEP_ROWS_MAX)
        # A read passes over the deleted rows that no checkpoint has removed yet.
        if self.is_slow or len(self.catalog.tables.changes) > STEP_ROWS_MAX:
            self.rows.write(self.catalog.checkpoint().changes)
            self.catalog.tables.written()
        self.rows.reads = 0

    def run_until(self, is_done):
        for _ in range(2_000):
            self.step()
            if is_done():
                return
        pytest.fail("the task makes no progress")


@pytest.fixture(params=[600, pytest.param(100_000, marks=pytest.mark.release)])
def count(request):
    return request.param


@pytest.mark.parametrize("versioning", [ENABLED, SUSPENDED])
def test_requests_read_few_rows_of_a_long_history(count, versioning):
    bucket = LongHistory(count, versioning=versioning)
    for request in [
        lambda: bucket.desk.get(Versions(NAME, View.ALL, LIMIT, exact=True)).versions,
        lambda: bucket.desk.get(Versions(NAME, View.LISTED, 1, exact=True, version=NULL_VERSION)).versions,
        lambda: bucket.desk.get(Versions(NAME, View.LISTED, LIMIT, NAME, count // 2, exact=True)).versions,
        lambda: bucket.entries(View.LISTED, "/", delimiter="/") == ["/b/"],
        lambda: bucket.desk.get(Locate([NAME], versions=[2])).pages[0][0] == 2,
        lambda: bucket.put(NAME),
        lambda: bucket.remove(NAME),
        lambda: bucket.code_of(Step(Action.RESTORE, NAME, 2)) == "visible",
        lambda: bucket.code_of(Step(Action.DELETE, NAME, 2)) == "visible",
        lambda: bucket.code_of(Step(Action.PURGE, NAME, 3)) == "visible",
    ]:
        bucket.rows.reads = 0
        assert request() and bucket.rows.reads < REPLY_ROWS_MAX


def test_a_batch_of_purges_reads_few_rows_for_each_version_of_a_removed_page():
    bucket = LongHistory(600)
    steps = [Step(Action.PURGE, NAME, version) for version in bucket.versions()[:300]]
    bucket.remove(NAME)
    bucket.rows.reads = 0
    assert bucket.code_of(*steps) == "visible"
    assert bucket.rows.reads < 30 * len(steps)


def test_a_search_for_a_time_reads_a_long_history_in_steps(count):
    bucket = LongHistory(count)
    token = bucket.desk.ask(Versions("/b/", View.CHANGED, LIMIT, at=1.0))
    bucket.run_until(lambda: token in bucket.desk.answers)
    assert [it.name for it in bucket.desk.answers[token].versions] == [NAME]


def test_a_lifecycle_rule_deletes_a_long_history_in_steps(count):
    bucket = LongHistory(count, lifecycle=(LifecycleRule(keep_noncurrent=20),))
    bucket.run_until(lambda: bucket.catalog.totals.kept_versions <= 20)
    assert bucket.versions()[1:] == list(range(count, count - 20, -1))


def test_a_lifecycle_rule_passes_the_versions_outside_its_filter_in_steps(count):
    bucket = LongHistory(count, lifecycle=(LifecycleRule(keep_noncurrent=1, tags=(("a", "b"),)),))
    for version in (2, 3):
        bucket.revise(Step(Action.TAG, NAME, version, tags="a=b"))
    bucket.run_until(lambda: not bucket.catalog.key_of(NAME, 2))
    assert bucket.catalog.totals.kept_versions == count - 1


def test_a_lifecycle_rule_keeps_older_versions_if_the_newest_are_deleted_between_its_steps():
    bucket = LongHistory(100, lifecycle=(LifecycleRule(keep_noncurrent=3),))
    bucket.run_until(lambda: bucket.catalog.totals.kept_versions < 100)
    assert bucket.code_of(Step(Action.DELETE, NAME, 99)) == "visible"
    bucket.run(3.0)
    assert bucket.catalog.totals.kept_versions == 3


def test_a_long_history_is_purged_in_steps(count):
    bucket = LongHistory(count, age_s=YEAR_S, is_dropped=True, history_s=HOUR_S)
    bucket.run_until(lambda: not bucket.catalog.totals.kept_versions)


def test_a_long_history_of_a_release_file_is_purged_in_steps(count):
    bucket = LongHistory(count, name=blob_name("/b", bytes(32)), age_s=YEAR_S)
    bucket.run_until(lambda: not bucket.catalog.totals.kept_versions)


def test_future_times_in_a_long_history_are_corrected_in_steps(count):
    bucket = LongHistory(count, age_s=-YEAR_S)
    bucket.run_until(lambda: bucket.catalog.totals.time_search is None)
    assert all(entry.revision.until <= bucket.wall for _, entry in bucket.catalog.history.scan())


def test_many_folders_with_nothing_to_purge_do_not_slow_down_the_purging_of_another():
    bucket = BucketDesk(history_s=HOUR_S)
    due = dict.fromkeys([f"/b/{number}" for number in range(1_000)], bucket.wall - YEAR_S)
    for name, at in (due | {f"/f{number}/a": bucket.wall for number in range(1_000)}).items():
        revision = Revision(1, until=at, dropped_at=at)
        bucket.desk.store.history[name, 1] = StoredRevision(name, revision, record(name, 1))
    root = stored(Bucket("/", history_s=HOUR_S))
    bucket.desk.store.pages[root.name] = root
    bucket.restart()
    bucket.run(1.0)
    assert bucket.desk.balancer.catalog.totals.kept_versions == 1_000
