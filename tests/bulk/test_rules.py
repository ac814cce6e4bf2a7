"""Which bulk changes exclude and settle each other, and which pages count as exposed."""

from math import inf

import msgspec
import pytest

from dws.access.exposure import Guards
from dws.access.readers import Barrier, Reach, Readers, exposure_of
from dws.bulk.record import BulkChange
from dws.bulk.undo.audit import AuditTrail, affected_prefix, rewound
from dws.protocol.limits import EXTRA_MAX_BYTES
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig, PasswordSetting
from dws.tenancy.records import Bucket, Domain

ANN, BOB = ({"/s/_headers": b"/*\n Basic-Auth: %s:one" % user} for user in (b"ann", b"bob"))
BLOCKED = {"/s/_redirects": b"/a /404.html 404!"}
DEPLOYED = {"/s/_dws-releases/state": None}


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


def readers(guards=(), *, public=True, domain=False, password=False, apps=()):
    config = ClusterConfig()
    config.buckets["s"] = Bucket("s", public=public)
    config.domains = {"s.test": Domain("s.test", "/s/")} if domain else {}
    config.passwords = {("/s/", False): PasswordSetting("/s/")} if password else {}
    return Readers(config, Guards(dict(guards)), apps)


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (readers(), readers(ANN), None),
        (readers(ANN), readers(ANN), None),
        (readers(ANN), readers(), (Barrier.PASSWORD_FILE, Reach.PUBLIC)),
        (readers(ANN), readers(BOB), (Barrier.PASSWORD_FILE, Reach.LIMITED)),
        (readers(ANN), readers(password=True), (Barrier.PASSWORD_FILE, Reach.LIMITED)),
        (readers(ANN), readers(DEPLOYED), (Barrier.PASSWORD_FILE, Reach.LATENT)),
        (readers(DEPLOYED), readers(), (Barrier.RELEASE, Reach.PUBLIC)),
        (readers(BLOCKED), readers(), (Barrier.RULE, Reach.PUBLIC)),
        (readers(BLOCKED), readers(public=False), None),
        (readers(password=True), readers(), (Barrier.PASSWORD, Reach.PUBLIC)),
        (readers(apps=["/s/"]), readers(), (Barrier.PRIVACY, Reach.PUBLIC)),
        (readers(public=False), readers(public=False, domain=True), (Barrier.PRIVACY, Reach.PUBLIC)),
        (readers(public=False), readers(DEPLOYED), (Barrier.PRIVACY, Reach.LIMITED)),
    ],
)
def test_exposure_names_the_lost_barrier_and_its_reach(before, after, expected):
    found = exposure_of(before, after, "/s/a", "/s/a")
    assert (found and (found.barrier, found.reach)) == expected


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
    then = rewound(readers().config, list(filter(affected_prefix, [first])), [second])
    assert Readers(then, Guards({})).serves("/s/a") == was_public


@pytest.mark.parametrize(("detail", "was_protected"), [("first user ann", False), ("user ann", True)])
def test_password_may_be_older_than_the_audit_log_unless_its_entry_calls_it_the_first(detail, was_protected):
    changes = [("password set", detail), ("password rm", "all users")]
    later = [AuditEntry(50.0, "", action, "/s/", text) for action, text in changes]
    assert bool(rewound(readers().config, [], later).passwords) == was_protected


def test_undo_names_the_change_of_a_domains_second_proxy():
    trail = AuditTrail("shop", {}, [Domain("shop.test", "/shop/")])
    trail.add(AuditEntry(1.0, "ann", "proxy set", "shop.test#2", ""))
    assert "proxy set shop.test#2" in trail.changed_settings[0]
