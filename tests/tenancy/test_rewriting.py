"""A writer that is older than a record is refused. `future` stands for a field of a later release."""

import json

import msgspec
import pytest
from msgspec.structs import replace

import dws
from dws.balancer.history.rebuilding import rebuilt_record
from dws.errors import ErrorReason, Refused
from dws.host.roster import Host, OpenInvitation, Roster, Seat
from dws.primitives.unknown_fields import WRITER, rewritten_json
from dws.protocol.extras import pack_extra
from dws.tenancy.records import (
    AccessKey,
    AppGroups,
    Bucket,
    CorsRule,
    Domain,
    HostCertificate,
    LifecycleRule,
    Lineage,
    LockLimits,
    LockSettings,
    Rule,
    backups,
    bucket_in,
    extra_of,
    page_of,
)
from dws.tenancy.records.registry import unstored_page
from dws.tenancy.rewriting import rewritten
from tests.support.launcher.launch import launch

LATER = "99.0.0"
NAMED, TAGGED = LifecycleRule("named", expire_s=9), LifecycleRule(expire_s=5, tags=(("a", "b"),))
BUCKET = Bucket(
    "b", lifecycle=(NAMED, TAGGED), cors=(CorsRule(("*",), ("GET",)),), lineage=Lineage(),
    object_lock=LockSettings("governance", 5), lock_limits=LockLimits(True, 60),
)  # fmt: skip
KEY, DOMAIN = AccessKey("k", "ID", created_at=1.0), Domain("a.example", "/b/", created_at=1.0)
CERTIFICATE = HostCertificate("a.example", 1.0, other_directory="other")
SCHEDULE = backups.BackupSchedule("s3://b", backups.DailyTime(1, 2), 1, 1, 1, 1.0, b"id")
RUN = backups.Run(1, 1, "", "host", 1.0)
PAGES = {
    type(SCHEDULE): backups.SCHEDULE_PAGE,
    type(RUN): backups.RUN_PAGE,
    backups.RunOptions: backups.REQUEST_PAGE,
}


def encoded(record):
    page = PAGES.get(type(record))
    return (page, backups.extra_of(record)) if page else (page_of(record), extra_of(record))


def with_future(extra, path, value="future", writer=LATER):
    """Add a field to the object, or the array-like structure, at a dotted path. "" adds a metadata entry."""
    documents = part = {entry: json.loads(text) for entry, text in extra.items()}
    for step in filter(None, path.split(".")):
        part = part[int(step) if isinstance(part, list) else step]
    if isinstance(part, list):
        part.append(value)
    else:
        part["future"] = value
    stamp = {WRITER: writer} if writer else {}
    return {entry: json.dumps(document) for entry, document in documents.items()} | stamp


def by_today(stored, record):
    page, extra = encoded(record)
    return rewritten(page, stored, extra, record)


BUCKET_PARTS = ["object_lock", "lock_limits", "lifecycle.1", "cors.0", "lineage", "lineage.0"]
PLACES = [
    *((BUCKET, it) for it in ("", "config", *(f"config.{part}" for part in BUCKET_PARTS))),
    (replace(BUCKET, removed_at=1.0), "config"),
    (KEY, "config"),
    (replace(DOMAIN, rules=(Rule(block=True),)), "config.rules.0"),
    (AppGroups("/a/"), "config"),
    (CERTIFICATE, "config"),
    (SCHEDULE, "json.at"),
    (RUN, "json.options"),
]


@pytest.mark.parametrize(("record", "path"), PLACES)
def test_field_of_a_later_release_refuses_the_writer(record, path):
    with pytest.raises(Refused, match=f"has settings of dws {LATER}, .* upgrade this client") as raised:
        by_today(with_future(encoded(record)[1], path), record)
    assert raised.value.reason == ErrorReason.OLD_CLIENT


@pytest.mark.parametrize(("record", "path"), PLACES)
@pytest.mark.parametrize("writer", ["", "0.8.0", dws.__version__, "?"])
def test_unknown_field_of_any_other_writer_is_dropped(record, path, writer):
    assert by_today(with_future(encoded(record)[1], path, writer=writer), record) == by_today({}, record)


@pytest.mark.parametrize("record", [BUCKET, KEY, DOMAIN, CERTIFICATE, SCHEDULE, RUN])
def test_record_of_a_later_release_can_be_changed_while_it_uses_nothing_new(record):
    assert by_today({**by_today({}, record), WRITER: LATER}, record) == by_today({}, record)


def test_empty_field_counts_only_where_defaults_are_not_stored():
    by_today(with_future(encoded(SCHEDULE)[1], "json", False), SCHEDULE)
    with pytest.raises(Refused):
        by_today(with_future(extra_of(BUCKET), "config", False), BUCKET)


@pytest.mark.parametrize(
    ("record", "path", "successor"),
    [
        (KEY, "config", replace(KEY, revoked_at=2.0)),
        (replace(KEY, revoked_at=2.0), "config", KEY),
        (DOMAIN, "config", replace(DOMAIN, removed_at=2.0)),
        (backups.RunOptions(), "json", backups.RunOptions()),
    ],
)
def test_removed_record_takes_its_fields_with_it(record, path, successor):
    assert by_today(with_future(encoded(record)[1], path), successor) == by_today({}, successor)


def test_mark_and_fingerprint_outlast_a_change():
    entries = {"declared": '{"file":"a"}', "imported": "00"}
    assert by_today(extra_of(KEY) | entries, replace(KEY, expires_at=5.0)).items() >= entries.items()


@pytest.mark.parametrize(
    ("document", "writer"),
    [("{", LATER), ("[]", LATER), ('{"name":"b","lifecycle":5}', ""), ('{"cors":[1]}', dws.__version__)],
)
def test_damaged_record_can_be_replaced(document, writer):
    assert bucket_in("b", by_today({"config": document, "selective": "?", WRITER: writer}, BUCKET)) == BUCKET


def rebuilt(extra):
    return rebuilt_record(unstored_page(page_of(BUCKET), pack_extra(extra)), 9.0).extra


@pytest.mark.parametrize("path", ["", "config", "config.lifecycle.1"])
def test_rebuild_keeps_the_fields_of_a_later_release(path):
    before, after = replace(BUCKET, history_since=1.0), replace(BUCKET.after_rebuild(), history_since=9.0)
    extra, expected = rebuilt(with_future(extra_of(before), path)), with_future(extra_of(after), path)
    assert json.loads(extra["config"]) == json.loads(expected["config"])
    assert {**extra, "config": ""} == {**expected, "config": ""}


def test_rebuild_disables_the_rules_that_0_8_0_stored_apart():
    selective = {"selective": msgspec.json.encode({1: TAGGED}).decode()}
    extra = rebuilt(extra_of(replace(BUCKET, lifecycle=(NAMED,))) | selective)
    assert bucket_in("b", extra) == BUCKET.after_rebuild()


@pytest.mark.parametrize("path", ["it", "it.hosts.0", "it.hosts.0.seat", "it.invitations.0"])
def test_roster_with_a_field_of_a_later_release_is_not_replaced(path):
    host = Host(id="a", name="a", address="a", seat=Seat("a"))
    roster = Roster(id="r", hosts=(host,), settings={"a": "b"}, invitations=(OpenInvitation("d", 1),))

    def replaced(value, writer):
        stored = json.loads(with_future({"it": msgspec.json.encode(roster)}, path, value)["it"])
        return rewritten_json("the roster", json.dumps(stored | {WRITER: writer}).encode(), roster)

    assert replaced("set", "0.8.0") == replaced("", LATER) == rewritten_json("the roster", b"", roster)
    with pytest.raises(Refused, match="the roster has settings"):
        replaced("set", LATER)


@pytest.mark.slow
def test_client_of_a_real_host_neither_changes_nor_restores_a_bucket_of_a_later_release(tmp_path):
    page, extra = page_of(BUCKET), with_future(extra_of(Bucket("b")), "config")
    with launch(tmp_path / "first") as cluster:
        cluster.admin.put({page: b"", "/b/file": b"text"}, extras={page: extra})
        with pytest.raises(Refused, match=LATER):
            cluster.admin.set_bucket("b", quota_bytes=5)
        assert cluster.admin.stat([page])[0].record.extra == extra
        cluster.command("backup", tmp_path / "backup")
    with launch(tmp_path / "second") as cluster:
        assert LATER in cluster.command("restore", tmp_path / "backup", check=False).stderr
        assert cluster.admin.stat([page, "/b/file"]) == [None, None]
