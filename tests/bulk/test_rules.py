"""Which bulk changes exclude and settle each other, and what the audit log tells an undo."""

from math import inf

import msgspec
import pytest

from dws.bulk.record import BulkChange
from dws.bulk.undo.audit import AuditTrail, affected_prefix, rewound
from dws.protocol.limits import EXTRA_MAX_BYTES
from dws.routing.readers import Readers
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import Bucket, Domain, Rule


@pytest.mark.parametrize(
    ("prefix", "owner", "excludes"),
    [("/a", "1", True), ("/a/b/c", "1", True), ("/", "1", True), ("/ab/", "1", False), ("/a/", "", False)],
)
def test_only_a_running_change_of_overlapping_pages_excludes_another(prefix, owner, excludes):
    assert (
        BulkChange("rm", (prefix,), owner=owner).excludes(BulkChange("mv", ("/z/", "/a/"), owner="2"))
        == excludes
    )


@pytest.mark.parametrize(
    ("kind", "prefix", "undone_to", "settles"),
    [
        ("rm", "/a/b", inf, True),
        ("rm", "/a/", inf, False),
        ("undo", "/a/", 99.0, True),
        ("undo", "/a/", 101.0, False),
        ("undo", "/a/b/c/", 99.0, False),
        ("put", "/a/", inf, True),
        ("bucket rm", "/a/", 0.0, True),
    ],
)
def test_interrupted_change_is_settled_by_its_repetition_or_its_reversal(kind, prefix, undone_to, settles):
    assert (
        BulkChange(kind, (prefix,)).settles(BulkChange("rm", ("/a/b/",), started_at=100.0), undone_to)
        == settles
    )


def test_record_of_many_names_never_suggests_removing_their_whole_folder():
    names = tuple(f"/a/b/{number}" for number in range(2000))
    record = BulkChange("rm", names, names).shortened()
    assert (record.prefixes, record.command) == (("/a/b",), "")
    assert not record.settles(BulkChange("rm", ("/a/b/",)), inf)
    assert len(msgspec.json.encode(record)) < EXTRA_MAX_BYTES


def public_bucket():
    config = ClusterConfig()
    config.buckets["s"] = Bucket("s", public=True)
    return config


@pytest.mark.parametrize(
    ("earlier", "was_public"),
    [
        ("", False),
        ("private", False),
        ("public, site", True),
        ("public: b*", False),
        ("public: b*, a*", True),
    ],
)
def test_bucket_that_was_made_public_had_the_visibility_of_its_previous_entry(earlier, was_public):
    first, second = (AuditEntry(50.0, "", "bucket set", "s", it) for it in (earlier, "public"))
    then = rewound(public_bucket(), list(filter(affected_prefix, [first])), [second])
    assert Readers(then).is_open("/s/a") == was_public


@pytest.mark.parametrize(("detail", "was_protected"), [("first user ann", False), ("user ann", True)])
def test_password_may_be_older_than_the_audit_log_unless_its_entry_calls_it_the_first(detail, was_protected):
    changes = [("password set", detail), ("password rm", "all users")]
    later = [AuditEntry(50.0, "", action, "/s/", text) for action, text in changes]
    assert bool(rewound(public_bucket(), [], later).passwords) == was_protected


def test_file_was_not_open_under_a_guard_of_a_domain_that_is_removed_now():
    removed = Domain("s.test", "/s/", removed_at=50.0, rules=(Rule(path="/staff", block=True),))
    config, trail = ClusterConfig().with_records(removed), AuditTrail("s", {})
    trail.add_access_change(AuditEntry(50.0, "", "domain rm", "s.test", "/s/"))
    assert [trail.was_open(config, it, 40.0) for it in ("/s/staff/pay", "/s/news")] == [False, True]


def test_undo_names_the_change_of_a_domains_second_proxy():
    trail = AuditTrail("shop", {}, [Domain("shop.test", "/shop/")])
    trail.add(AuditEntry(1.0, "ann", "proxy set", "shop.test#2", ""))
    assert "proxy set shop.test#2" in trail.changed_settings[0]
