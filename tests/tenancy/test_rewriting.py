"""A writer never erases what it does not know. `future` stands for a field of a later version."""

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import asdict, replace

from dws.auth.keyring import keyring_of
from dws.errors import Refused
from dws.host.roster import Host, OpenInvitation, Roster, Seat
from dws.host.roster_store import RosterStore
from dws.primitives.unknown_fields import rewritten_json
from dws.protocol.messages import ABSENT
from dws.protocol.names import ROSTER_PAGE
from dws.sdk.audited import RecordWrite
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
    backups,
    bucket_in,
    extra_of,
    page_of,
)
from dws.tenancy.rewriting import rebuilt, restored, rewritten
from tests.support.launcher.launch import launch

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


def with_future(extra, path, value="future"):
    """Add a field to the object, or the array-like structure, at a dotted path. "" adds a metadata entry."""
    documents = part = {entry: json.loads(text) for entry, text in extra.items()}
    for step in filter(None, path.split(".")):
        part = part[int(step) if isinstance(part, list) else step]
    if isinstance(part, list):
        part.append(value)
    else:
        part["future"] = value
    return {entry: json.dumps(document) for entry, document in documents.items()}


def parsed(extra):
    return {entry: json.loads(text) for entry, text in extra.items() if entry != "resets"}


def by_today(stored, record):
    page, extra = encoded(record)
    return rewritten(page, stored, extra, record)


BUCKET_PARTS = ["object_lock", "lock_limits", "lifecycle.0", "cors.0", "lineage", "lineage.0"]
BUCKET_PATHS = ["", "config", "selective.1", *(f"config.{it}" for it in BUCKET_PARTS)]
JSON = st.recursive(
    st.none() | st.booleans() | st.integers(0, 9),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(["id", "a"]), inner),
    max_leaves=3,
)


@pytest.mark.parametrize(
    ("record", "change", "paths"),
    [
        (BUCKET, {"quota_bytes": 5, "lock_limits": LockLimits()}, BUCKET_PATHS),
        (BUCKET, {"public": False}, BUCKET_PATHS),
        (KEY, {"expires_at": 5.0}, ["", "config"]),
        (DOMAIN, {"hsts_s": 5}, ["", "config"]),
        (AppGroups("/a/"), {"groups": ("g",)}, ["", "config"]),
        (CERTIFICATE, {"other_directory": ""}, ["", "config"]),
        (SCHEDULE, {"at": backups.DailyTime(3, 4)}, ["", "json", "json.at"]),
        (RUN, {"ended_at": 5.0}, ["", "json", "json.options"]),
    ],
)
@given(value=JSON)
def test_future_field_is_kept(record, change, paths, value):
    changed = replace(record, **change)
    for path in paths:
        stored, expected = (with_future(encoded(it)[1], path, value) for it in (record, changed))
        assert parsed(by_today(stored, changed)) == parsed(expected)


@pytest.mark.parametrize(
    ("record", "path", "successor"),
    [
        (KEY, "config", replace(KEY, revoked_at=2.0)),
        (KEY, "config", replace(KEY, created_at=2.0)),
        (replace(KEY, revoked_at=2.0), "config", KEY),
        (DOMAIN, "config", replace(DOMAIN, removed_at=2.0)),
        (CERTIFICATE, "config", HostCertificate("a.example", 2.0)),
        (RUN, "json", replace(RUN, started_at=2.0)),
        (backups.RunOptions(), "json", backups.RunOptions()),
        (replace(BUCKET, listable_prefixes=("",), creator="admin"), "config.cors.0", Bucket("b")),
        (BUCKET, "selective.1", replace(BUCKET, lifecycle=(NAMED,))),
        (BUCKET, "config.lifecycle.0", replace(BUCKET, lifecycle=(replace(NAMED, id="new"), TAGGED))),
    ],
)
def test_removed_or_replaced_object_takes_its_fields_with_it(record, path, successor):
    assert parsed(by_today(with_future(encoded(record)[1], path), successor)) == parsed(encoded(successor)[1])


def test_future_field_follows_a_rule_that_moves_and_becomes_selective():
    changed = replace(BUCKET, lifecycle=(TAGGED, replace(NAMED, keep_noncurrent=1)))
    extra = by_today(with_future(extra_of(BUCKET), "config.lifecycle.0"), changed)
    assert parsed(extra) == parsed(with_future(extra_of(changed), "selective.1"))


def test_only_a_rebuild_changes_an_unnamed_rule_that_has_a_future_field():
    stored, changed = with_future(extra_of(BUCKET), "selective.1"), BUCKET.after_rebuild()
    assert parsed(rebuilt(stored, changed)) == parsed(with_future(extra_of(changed), "selective.1"))
    with pytest.raises(Refused, match="future"):
        by_today(stored, changed)


class FutureBucket(Bucket, frozen=True):
    is_shared: bool = False
    webhook: str = ""
    password: str = ""

    def with_visibility(self, public):
        return replace(super().with_visibility(public), is_shared=False)

    def without_s3_settings(self):
        return replace(super().without_s3_settings(), webhook="")


def future_bucket(public):
    return by_today({}, FutureBucket("b", public, is_shared=True, webhook="url", password="hash"))


def future_fields(extra):
    return parsed(extra)["config"].keys() - Bucket.__struct_fields__


def test_closing_or_removing_a_bucket_ends_only_the_future_fields_that_it_should():
    stored = by_today(future_bucket(True), Bucket("b", True, 5))
    assert future_fields(stored) == {"is_shared", "webhook", "password"}
    assert future_fields(by_today(stored, Bucket("b", False, 5))) == {"webhook", "password"}
    assert future_fields(by_today(stored, Bucket("b", removed_at=1.0))) == {"password"}
    assert future_fields(by_today(future_bucket(False), Bucket("b", False))) == {"webhook", "password"}
    with pytest.raises(Refused, match="public access"):
        by_today(future_bucket(False), Bucket("b", False, 5))


def test_restore_keeps_the_future_fields_that_do_not_publish():
    assert future_fields(restored(future_bucket(False), Bucket("b", False, 5))) == {"webhook", "password"}


@pytest.mark.parametrize("document", ["{", "[]", '{"name":"b","lifecycle":5}', '{"name":"b","cors":[1]}'])
def test_damaged_record_can_be_replaced(document):
    assert bucket_in("b", by_today({"config": document, "selective": "?", "resets": "5"}, BUCKET)) == BUCKET


@pytest.mark.parametrize("path", ["it", "it.hosts.-1", "it.hosts.-1.seat", "it.invitations.0"])
def test_roster_keeps_future_fields_while_hosts_and_settings_go(path):
    first, last = (Host(id=it, name=it, address=it, seat=Seat(it)) for it in "ab")
    before = Roster(id="r", hosts=(first, last), settings={"a": "b"}, invitations=(OpenInvitation("d", 1),))
    voter = replace(last, seat=Seat("b", is_voter=True))
    after = Roster(id="r", hosts=(voter,), invitations=(OpenInvitation("d", 1, "b"),))
    stored, expected = (with_future({"it": msgspec.json.encode(it)}, path)["it"] for it in (before, after))
    assert json.loads(rewritten_json(stored.encode(), after)) == json.loads(expected)


@pytest.mark.slow
def test_clients_of_a_real_host_keep_future_fields(tmp_path):
    class FutureRoster(Roster, frozen=True, kw_only=True):
        future: str = "kept"

    with launch(tmp_path) as cluster:
        client, write = cluster.admin, RecordWrite.of(FutureBucket("b", password="hash"), ABSENT)
        client.put({write.page: b""}, extras={write.page: write.extra})
        client.set_bucket("b", quota_bytes=5)
        assert future_fields(client.stat([write.page])[0].record.extra) == {"password"}

        keys = keyring_of(cluster.keys).keys
        RosterStore(client, keys, awaited_generation=1).change(lambda it: FutureRoster(**asdict(it)))
        RosterStore(client, keys).change(lambda it: replace(it, wanted_copies=2))
        assert b'"future":"kept"' in client.get(ROSTER_PAGE)
