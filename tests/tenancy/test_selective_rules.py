"""What lifecycle rules with filters cover, and how they are validated and stored."""

from typing import Any

import msgspec
import pytest

from dws.balancer.history.rebuilding import disables_rules, rebuilt_record
from dws.errors import BadRequest
from dws.protocol.extras import with_tags
from dws.tenancy.bucket_history import HistoryChange, changed
from dws.tenancy.history import Candidate, expiry_of
from dws.tenancy.records import Bucket, LifecycleRule, bucket_in, extra_of
from tests.tenancy.test_config import stored

PAGE = Candidate("/b/logs/a", 10, with_tags(b"", "k=v%26&empty="))
TAGGED = LifecycleRule(expire_s=1, tags=(("k", "v&"),))
RULES = (
    TAGGED,
    LifecycleRule(expire_s=9),
    LifecycleRule(expire_s=2, larger_than_bytes=0),
    LifecycleRule(expire_s=2, smaller_than_bytes=5),
    LifecycleRule(noncurrent_s=1, keep_noncurrent=2),
)


def bucket_with(*rules: LifecycleRule) -> Bucket:
    return changed(Bucket("b"), HistoryChange(lifecycle=rules), {}, 0.0)


@pytest.mark.parametrize(
    ("fields", "expires"),
    [
        ({"tags": (("empty", ""), ("k", "v&")), "prefix": "logs/"}, True),
        ({"tags": (("k", "v&"),), "prefix": "b"}, False),
        ({"tags": (("k", "v&"), ("other", ""))}, False),
        ({"tags": (("K", "v&"),)}, False),
        ({"tags": (("k", ""),)}, False),
        ({"larger_than_bytes": 9, "smaller_than_bytes": 11}, True),
        ({"larger_than_bytes": 10}, False),
        ({"smaller_than_bytes": 10}, False),
        ({"is_enabled": False}, False),
    ],
)
def test_page_must_meet_every_condition(fields: dict[str, Any], expires: bool) -> None:
    assert bool(expiry_of([LifecycleRule(expire_s=1, **fields)], PAGE, 100)) == expires


def test_earliest_rule_decides() -> None:
    assert expiry_of(reversed(RULES), PAGE, 100) == (101, TAGGED)


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"tags": {"k": "v"}}, "tuple of pairs"),
        ({"tags": ("ke", "va")}, "tuple of pairs"),
        ({"tags": (("k", "1"), ("k", "2"))}, "different keys"),
        ({"larger_than_bytes": 1.5}, "whole number"),
        ({"smaller_than_bytes": 0}, "must exceed 0"),
        ({"larger_than_bytes": 5, "smaller_than_bytes": 5}, "must exceed 5"),
        ({"larger_than_bytes": 0, "abort_s": 1}, "only a prefix"),
        ({"tags": TAGGED.tags, "expire_markers": True}, "only a prefix"),
        ({"keep_noncurrent": -1}, "can keep 0 to"),
    ],
)
def test_invalid_rule_is_refused(fields: dict[str, Any], cause: str) -> None:
    with pytest.raises((BadRequest, TypeError), match=cause):
        bucket_with(LifecycleRule(expire_s=1, **fields))


def test_selective_rules_that_0_8_0_stored_apart_keep_their_places() -> None:
    placeholder = LifecycleRule("more rules need dws 0.5.0", is_enabled=False, abort_s=7 * 86_400)
    selective = msgspec.json.encode({at: it for at, it in enumerate(RULES) if it.is_selective}).decode()
    extra = extra_of(Bucket("b", lifecycle=(RULES[1], placeholder))) | {"selective": selective}
    assert bucket_in("b", extra).lifecycle == bucket_in("b", extra_of(bucket_with(*RULES))).lifecycle == RULES
    assert bucket_in("b", extra | {"selective": "damaged"}).lifecycle == ()


def test_rebuild_disables_the_rules_that_depend_on_lost_changes() -> None:
    before = stored(bucket_with(*RULES))
    after = rebuilt_record(before, 100.0)
    assert [it.is_enabled for it in bucket_in("b", after.extra).lifecycle] == [False, True, True, True, False]
    assert disables_rules(before) and not disables_rules(after)


def test_size_limit_leaves_room_to_disable_the_rules() -> None:
    with pytest.raises(BadRequest, match="too many lifecycle rules"):
        for count in range(100):
            rebuilt_record(stored(bucket_with(*[TAGGED] * count)), 100.0)
