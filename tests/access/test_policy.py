"""The access policy's edge cases. The ordinary ones are in the documented tables and in access_table.txt."""

from itertools import product
from math import inf

import pytest

from dws.access.policy import Action, FrontEnd, Principal, decide
from dws.access.visibility import published_at
from dws.errors import Refused
from dws.tenancy.bucket_history import HistoryChange, changed
from dws.tenancy.records import BY_ADMIN, BY_KEY, Bucket, Grant, LockLimits, LockSettings
from tests.access.documented_tables import GRANTS, PAGE, config_with, key_with, with_tables

COMPLIANCE = LockSettings("compliance", 86_400)


def test_documented_tables_match_the_policy():
    text = PAGE.read_text("utf-8")
    assert text == with_tables(text), "run `python -P tests/access/documented_tables.py`"


@pytest.mark.parametrize("name", ["/", "/b/", "/b/a", "/b/ab/", "/b/A/f", "/c/b/a/f", "/_dws/deploy/b/"])
def test_no_grant_allows_anything_outside_its_prefix(name):
    config = config_with(private=["/"])
    allowed = {
        (front_end, action)
        for front_end, action, grant in product(FrontEnd, Action, GRANTS)
        if not decide(key_with(front_end, **{grant: ("/b/a/",)}), action, name, config)
    }
    # The URL of the folder itself may lack its slash.
    assert allowed == ({(FrontEnd.HTTP, Action.LIST)} if name == "/b/a" else set())


def test_objects_grant_for_the_root_only_reads_and_writes_files():
    key, config = key_with(objects=("/",)), config_with()
    allowed = {it for it in Action if not decide(key, it, "/b/", config)}
    assert allowed == {Action.READ, Action.LIST, Action.WRITE, Action.DELETE}
    for name in ("/_dws/deploy/b/", "/_headers", "/b/a/_redirects"):
        assert decide(key, Action.WRITE, name, config)
    assert not decide(key, Action.WRITE, "/b/_headers", config_with(is_site=False))


@pytest.mark.parametrize(
    ("name", "is_allowed"), [("/b/a.pdf", True), ("/index.html", True), ("/b", False), ("/b.org", False)]
)
def test_stateless_token_can_name_one_file_but_not_one_beside_a_bucket(name, is_allowed):
    token, config = Principal(FrontEnd.HTTP, Grant((f"{name}/",), (), inf)), config_with()
    config.buckets["b.org"] = Bucket("b.org")
    assert (decide(token, Action.WRITE, name, config) is None) == is_allowed


@pytest.mark.parametrize(
    ("prefix", "folder", "is_published"),
    [
        ("/b/", "/b/", True),
        ("/b/", "/b/a/", True),
        ("/b/www/", "/b/", True),
        ("/b/www/", "/b/w/", False),
        ("/b/", "/b/closed/", False),
        ("/b/closed/", "/b/", False),
        ("/b/", "/", False),
        ("/", "/b/", False),
        ("/", "/plain/", True),
    ],
)
def test_folder_is_published_only_if_a_domain_serves_a_part_of_it(prefix, folder, is_published):
    config = config_with(domain=prefix, public=False, private=["/b/closed/"])
    assert published_at(config, folder) == ["b.test"] * is_published


@pytest.mark.parametrize(
    ("settings", "allows_compliance"),
    [
        ({"creator": BY_ADMIN, "object_lock": COMPLIANCE}, True),
        ({"creator": BY_KEY, "lock_limits": LockLimits(False)}, False),
        # Records of version 0.2.0 have no creator.
        ({"public": False}, False),
        ({"public": False, "object_lock": LockSettings()}, True),
        ({"quota_bytes": 1, "object_lock": LockSettings()}, False),
    ],
)
def test_compliance_mode_follows_the_limits_and_then_the_creator(settings, allows_compliance):
    assert Bucket("b", **settings).allows_compliance == allows_compliance


def test_turning_on_object_lock_in_an_older_bucket_does_not_allow_compliance_mode():
    bucket = changed(Bucket("b", public=False), HistoryChange(object_lock=LockSettings()), {}, 0.0)
    assert not bucket.allows_compliance


@pytest.mark.parametrize("limit", [{"retention_max_s": 3600}, {"allows_compliance": False}])
def test_default_retention_and_limits_cannot_contradict_each_other(limit):
    changes = [HistoryChange(object_lock=COMPLIANCE), HistoryChange(**limit)]
    for first, second in (changes, changes[::-1]):
        bucket = changed(Bucket("b"), first, {}, 0.0)
        with pytest.raises(Refused, match="default retention"):
            changed(bucket, second, {}, 0.0)
