"""The import of objects from a real MinIO into a real cluster."""

import random
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from dws.backup.listing import listed_versions
from dws.importing import key_plan, key_reader, objects, source_documents
from dws.importing.key_plan import AppliedRule
from dws.importing.objects import Comparison, ObjectImport
from dws.importing.source import Source, SourceBucket
from dws.importing.source_content import SourceContent
from dws.importing.source_documents import Unreadable
from dws.protocol.messages import Action, Step
from dws.protocol.names import IMPORT_LEDGERS
from dws.tenancy.records import LifecycleRule, LockSettings
from tests.support.minio_server import minio_server

pytestmark = pytest.mark.slow
LARGE = random.Random(0).randbytes(3_000_000)


class Sides:
    """A bucket at the source and in dws."""

    def __init__(self, cluster, server, request, *, is_locked=False, **settings):
        self.cluster, self.admin, self.name = cluster, cluster.admin, cluster.bucket(**settings)
        self.access, self.s3 = server.access, server.client(self.name).thing
        request.addfinalizer(self.s3.close)
        self.call("create_bucket", ObjectLockEnabledForBucket=is_locked)

    def call(self, operation, **parameters):
        return self.s3.call(operation, operation, **parameters)

    def put(self, key, *bodies, **parameters):
        return [self.call("put_object", Key=key, Body=it, **parameters).get("VersionId") for it in bodies]

    def set_versioning(self, state):
        self.call("put_bucket_versioning", VersioningConfiguration={"Status": state})
        self.admin.set_bucket(self.name, versioning=state.lower())

    def run(self, rules=(), at_prompt=lambda job: None, **options):
        """Import the bucket, and return the reasons of the omissions by key."""
        omissions = []
        with closing(Source(self.access)) as source:
            job = ObjectImport(self.admin, source.bucket(self.name), omissions.append)
            self.survey = job.survey(rules)
            at_prompt(job)
            self.done, self.compared = job.copy(**options), job.compare()
            self.downloaded_bytes = source.downloaded_bytes
        return {it.where.split("/", 3)[3].split(" (")[0]: it.reason for it in omissions}

    def page(self, key):
        return f"/{self.name}/{key}"

    def versions(self, key):
        return list(listed_versions(self.admin, self.page(key)))[::-1]

    def sizes(self, key):
        return [it.record and it.record.size for it in self.versions(key)]

    def visit(self, key):
        try:
            with urlopen(self.cluster.s3 + self.page(key)) as response:
                return response.read()
        except HTTPError as error:
            return error.close()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with minio_server(tmp_path_factory.mktemp("minio")) as running:
        yield running


@pytest.fixture
def sides(shared_cluster, server, request):
    return partial(Sides, shared_cluster, server, request)


def test_second_run_copies_changes_and_keeps_what_was_done_in_dws(sides):
    it = sides()
    for key in ("a/b", "a.b", "a-b", "replaced", "gone", "tagged", "written", "deleted", "retagged", "raced"):
        it.put(key, b"1", Metadata={"colour": "red"}, CacheControl="no-cache")
    it.put("a/", b"")
    it.put("large", LARGE)
    it.put("_dws-releases/x", b"1")
    assert list(it.run()) == ["_dws-releases/x"] and it.compared == Comparison(12, 1, 0)
    record, head = it.versions("a/b")[0].record, it.call("head_object", Key="a/b")
    assert record.extra.items() >= {("x-amz-meta-colour", "red"), ("etag", head["ETag"].strip('"'))}
    assert int(record.modified) == head["LastModified"].timestamp()
    assert it.admin.get(it.page("large")) == LARGE
    for key in ("gone", "_dws-releases/x"):
        it.call("delete_object", Key=key)
    it.call("put_object_tagging", Key="tagged", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    assert (it.run(), it.downloaded_bytes, it.done.updated, it.done.removed) == ({}, 0, 1, 1)

    for key in ("replaced", "written", "deleted", "retagged"):
        it.put(key, b"22")
    it.put("raced", LARGE)
    it.admin.put({it.page("written"): b"own"})
    it.admin.remove([it.page("deleted")])
    it.admin.revise([Step(Action.TAG, it.page("retagged"), tags="c=d")])
    assert it.run(on_progress=lambda *_: it.admin.put({it.page("raced"): b"own"})) == {
        "written": key_plan.WRITTEN, "raced": key_plan.WRITTEN, "deleted": key_plan.DELETED,
        "retagged": key_plan.RELABELLED,
    }  # fmt: skip
    assert list(map(it.sizes, ("replaced", "written", "raced", "deleted", "gone"))) == [[2], [3], [3], [], []]


def test_imported_key_is_kept_when_minio_starts_to_hide_it(sides):
    it = sides()
    it.put("a/b", b"1")
    it.put("a/gone", b"1")
    it.put("other", b"1")
    it.run()
    it.call("delete_object", Key="a/gone")
    it.put("a", b"22")
    assert "MinIO hides it" in it.run()["a/b"]
    assert list(map(it.sizes, ("a/b", "a/gone"))) == [[1], []]


def test_emptied_source_removes_nothing(sides):
    it = sides()
    it.put("a", b"1")
    it.run()
    it.call("delete_object", Key="a")
    assert "no longer has" in it.run()[""] and it.sizes("a") == [1]


def test_suspended_bucket_keeps_its_versions_and_its_null_version(sides):
    it = sides()
    it.set_versioning("Enabled")
    it.put("a", b"1", b"1")
    it.set_versioning("Suspended")
    for body in (b"22", b"333"):
        it.put("a", body)
        assert (it.run(), it.sizes("a")) == ({}, [1, 1, len(body)])
    it.call("delete_object", Key="a")
    assert (it.run(), it.sizes("a")) == ({}, [1, 1, None])
    assert [each.revision.is_null for each in it.versions("a")] == [False, False, True]


def test_second_run_adds_the_version_ids_that_an_older_release_left_out(sides, monkeypatch):
    it = sides()
    it.put("a", b"1")
    it.set_versioning("Enabled")
    ids = ["null", *it.put("a", b"22", b"333")]
    with monkeypatch.context() as patch:
        patch.setattr(key_reader.KeyReader, "keeps_ids", False)
        assert it.run() == {}
    it.admin.put({it.page("a"): b"own"})
    assert (it.run(), it.done.updated, it.downloaded_bytes) == ({"a": key_plan.WRITTEN}, 3, 0)
    assert [each.former_id for each in it.versions("a")] == [*ids, ""]


def test_version_keeps_its_id_when_the_source_changes_its_date(sides, monkeypatch):
    it = sides()
    it.set_versioning("Enabled")
    ids = it.put("a", b"1")
    it.run()
    parse = source_documents._version
    monkeypatch.setattr(source_documents, "_version", lambda *given: parse(*given)._replace(modified=1e9))
    assert (it.run(), it.done.copied, [each.former_id for each in it.versions("a")]) == ({}, 1, ids)


@pytest.mark.parametrize("skipped", [[0], [1], [0, 1, 2, 3]], ids=["version", "marker", "key"])
def test_version_that_listings_skip_is_kept(sides, monkeypatch, skipped):
    it, keys = sides(), SourceBucket.keys
    it.set_versioning("Enabled")
    for body in (b"1", b"22"):
        it.put("a", body)
        it.call("delete_object", Key="a")
    it.run()

    def skipping(bucket):
        [key] = keys(bucket)
        if left := tuple(each for at, each in enumerate(key.versions) if at not in skipped):
            yield key._replace(versions=left)

    monkeypatch.setattr(SourceBucket, "keys", skipping)
    assert "may still have it" in it.run()["a"] and it.sizes("a") == [1, None, 2, None]


def test_locks_follow_the_source_without_the_default_retention(sides):
    it = sides(is_locked=True, object_lock=LockSettings("compliance", 3600))
    until = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": until}
    [first] = it.put("a", b"1", ChecksumAlgorithm="CRC32", **lock)
    it.put("a", b"22")
    assert it.run() == {}
    locked, free = (each.revision.lock for each in it.versions("a"))
    assert (locked.mode, locked.retain_until, free) == ("governance", until.timestamp(), None)
    it.call("delete_object", Key="a", VersionId=first, BypassGovernanceRetention=True)
    it.call("put_object_legal_hold", Key="a", LegalHold={"Status": "ON"})
    assert (it.run(), it.downloaded_bytes) == ({}, 0)
    assert [each.revision.lock.legal_hold for each in it.versions("a")] == [True]


def test_visitors_never_get_an_old_version_of_an_interrupted_import(sides):
    it = sides(public=True)
    it.set_versioning("Enabled")
    it.put("a", b"secret", b"secret")
    it.call("delete_object", Key="a")
    it.put("a", b"new")
    for _ in range(4):
        with pytest.raises(ZeroDivisionError):
            it.run(on_progress=lambda *_: 1 / 0)
        assert it.visit("a") is None
    assert (it.run(), it.sizes("a"), it.visit("a")) == ({}, [6, 6, None, 3], b"new")


def test_failed_version_is_covered_and_later_gets_its_place(sides, monkeypatch):
    it, read = sides(public=True), SourceContent.read
    it.set_versioning("Enabled")
    it.put("a", b"secret", LARGE)
    it.put("b", LARGE, b"1", b"22")

    def read_small(content, size=-1):
        if len(data := read(content, size)) > 10:
            raise Unreadable("damaged")
        return data

    with monkeypatch.context() as patch:
        patch.setattr(SourceContent, "read", read_small)
        assert it.run() == {"a": "damaged", "b": "damaged"}
    assert (it.sizes("a"), it.visit("a"), it.visit("b")) == ([6, None], None, b"22")
    assert (it.run(), it.sizes("a"), it.sizes("b")) == ({}, [6, len(LARGE)], [len(LARGE), 1, 2])


def test_rule_file_cannot_end_the_password_of_a_site(sides):
    it = sides(public=True, is_site=True)
    it.put("_headers", b"/*\n  Basic-Auth: ann:one\n")
    it.put("in/page", b"secret")
    assert it.run() == {}
    it.put("_headers", b"/*\n  X-Frame-Options: DENY\n")
    assert "would lose its guard" in it.run()["_headers"]
    it.call("delete_object", Key="_headers")
    assert "would lose its guard" in it.run()["_headers"]
    assert it.visit("in/page") is None


def test_source_is_listed_once_without_changes_and_twice_with_a_few(sides, monkeypatch):
    it, requests, fetch = sides(), [], SourceBucket._fetch

    def counting(bucket, verb, request, *rest):
        requests.append("versions" in request.query and not request.query.get("prefix"))
        return fetch(bucket, verb, request, *rest)

    def listings(**options):
        requests.clear()
        assert it.run(**options) == {}
        return sum(requests), it.compared

    def change_during_a_long_wait(job):
        it.put("c", b"1")
        it.call("delete_object", Key="a")
        job._found.ended_at -= 601

    monkeypatch.setattr(SourceBucket, "_fetch", counting)
    monkeypatch.setattr(objects, "_FRESH_S", 600)
    monkeypatch.setattr(objects, "_PENDING_VERSIONS_MAX", 2)
    it.put("a", b"1")
    it.put("b", b"1")
    assert listings() == (2, Comparison(2))
    assert listings() == (1, Comparison(2))
    assert listings(at_prompt=change_during_a_long_wait) == (2, Comparison(2))
    assert (it.sizes("a"), it.sizes("c")) == ([], [1])
    for key in "def":
        it.put(key, b"1")
    assert listings() == (2, Comparison(5))


@pytest.mark.parametrize("is_versioned", [False, True])
def test_expired_copy_returns_but_a_deleted_one_does_not(sides, is_versioned):
    it, rule = sides(history_s=3600), LifecycleRule("old", expire_s=1, noncurrent_s=1, tags=(("a", "b"),))
    rules, keys = [AppliedRule(rule, time.time())], ("retagged", "replaced", "unchanged")
    if is_versioned:
        it.set_versioning("Enabled")
    for key in keys:
        it.put(key, b"1", b"22", Tagging="a=b")
    it.put("deleted", b"1")
    it.run()
    before = it.sizes("unchanged")
    it.admin.remove([it.page("deleted")])
    it.admin.set_bucket(it.name, lifecycle=(rule,))
    it.call("delete_object_tagging", Key="retagged")
    it.put("replaced", b"333")
    it.put("deleted", b"333")
    deadline = time.monotonic() + 60
    while any(size for key in keys for size in it.sizes(key)):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    it.admin.set_bucket(it.name, lifecycle=())
    assert it.run() == dict.fromkeys([*keys, "deleted"], key_plan.DELETED)
    assert it.run(rules) == {"deleted": key_plan.DELETED}
    assert list(map(it.sizes, keys)) == [before, [1, 2, 3] if is_versioned else [3], before]


def test_identical_copy_of_another_tool_is_the_same_and_is_never_replaced(sides):
    it = sides()
    it.put("same", b"1")
    it.put("other", b"2")
    it.put("tagged", b"1", Tagging="a=b")
    pages = list(map(it.page, ("same", "other", "tagged")))
    extra = {"etag": it.call("head_object", Key="same")["ETag"].strip('"')}
    it.admin.put(dict.fromkeys(pages, b"1"), extras=dict.fromkeys(pages, extra))
    assert it.run() == {"other": key_plan.WRITTEN, "tagged": key_plan.OTHER_LABELS}
    assert (it.compared, it.downloaded_bytes) == (Comparison(1, 2), 0)
    it.put("same", b"22")
    assert (it.run()["same"], it.sizes("same")) == (key_plan.WRITTEN, [1])
    it.admin.remove([it.page("same")])
    assert it.run()["same"] == key_plan.DELETED


def test_ledger_is_removed_with_its_bucket(sides):
    it = sides()
    it.put("a", b"1")
    it.run()
    assert list(it.admin.list(ledger := f"{IMPORT_LEDGERS}{it.name}/"))
    it.admin.remove([it.page("a")])
    it.admin.remove_bucket(it.name)
    assert not list(it.admin.list(ledger))


def test_keys_with_control_characters_are_imported_once_beside_a_folder_marker(sides):
    it = sides()
    for key in ("a/", "a/\tb/", "a/\tb/\nc", "a/\x1b", "a/Icon\r"):
        it.put(key, b"")
    assert not it.run()
    record = it.versions("a/ ")[0].record
    assert not it.run() and it.compared == Comparison(5, 0, 0)
    assert it.versions("a/ ")[0].record == record
