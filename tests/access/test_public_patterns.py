"""What the patterns of a bucket policy open, how they are stored, and which changes they make public."""

import json

import pytest

from dws.access.public_access import PublicAccess
from dws.access.visibility import patterns_in, visibility
from dws.primitives.printable import CONTROL
from dws.routing.exposures import exposure_of
from dws.routing.readers import Readers
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import DOCUMENT, Bucket, bucket_in, extra_of
from tests.tenancy.test_config import stored


def config_with(*patterns):
    return ClusterConfig([stored(PublicAccess.of(patterns).applied_to(Bucket("b"), ""))], ["/b/closed/"])


@pytest.mark.parametrize(
    ("pattern", "opened", "closed"),
    [
        ("a.png", "a.png", "a.png.gz A.png a.png/ x/a.png"),
        ("*/p/*", "a/p/x a/b/p/c/x a/p/", "p/x a/p a/ closed/p/x"),
        ("a*a", "aa a/a", "a"),
        ("[a]", "[a]", "a"),
        ("*/", "", "a/ a/b"),
        pytest.param("*a" * 200 + "*b*", "a" * 900 + "b", "a" * 900, id="without backtracking"),
    ],
)
def test_pattern_opens_exactly_the_keys_that_match(pattern, opened, closed):
    keys, config = f"{opened} {closed}".split(), config_with(pattern)
    assert [it for it in keys if visibility(config, f"/b/{it}").is_open] == opened.split()


def test_folder_has_only_the_patterns_that_reach_into_it():
    config = config_with("a", "a/b", "*.png", "c/*.png", "a/c/*")
    assert (patterns_in(config, "/b/a/"), patterns_in(config, "/b/closed/")) == (["a/b", "*.png"], [])


def test_older_versions_see_a_pattern_as_a_prefix_that_no_page_has():
    bucket = Bucket("b", public=False, public_patterns=("logo.png",))
    document = json.loads(extra_of(bucket)[DOCUMENT])
    [prefix] = document["public_prefixes"]
    assert CONTROL.match(prefix) and "public_patterns" not in document
    assert bucket_in("b", extra_of(bucket)) == bucket


def test_audit_entry_is_never_read_back_as_wider_access():
    for length in range(270, 330):
        access = PublicAccess.of(["*.png", "a*, b", "c*; listable: d", "x" * length, "*/p/*"])
        detail = AuditEntry(0.0, "", "", "", str(access)).extra["detail"]
        assert {"*.png"} <= set(PublicAccess.of_audit_detail(detail).resources) <= set(access.resources)


@pytest.mark.parametrize(
    ("before", "after", "is_exposed"),
    [
        ("x", "*.html", True),
        ("*.html", "*.html", False),
        ("*e", "*", True),
        ("*", "s/a", False),
        ("x", "t/a", False),
    ],
)
def test_deployed_site_is_exposed_if_a_new_pattern_can_match_its_files(before, after, is_exposed):
    state = "/b/s/_dws-releases/state"
    found = exposure_of(*(Readers(config_with(it)) for it in (before, after)), state, state)
    assert bool(found) == is_exposed
