"""The conversion between S3's lifecycle XML and lifecycle rules."""

import pytest

from dws.tenancy.records import LifecycleRule
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.settings.lifecycle import parse_rules, rule_xml
from dws.web.s3.wire.xml import element

DAY_S = 86_400
DAYS = "<Expiration><Days>1</Days></Expiration>"
TAG = "<Tag><Key>k</Key><Value>&amp;</Value></Tag>"
NEWER = element("NoncurrentVersionExpiration", element("NewerNoncurrentVersions", "{}"))


def parsed(rules: str) -> tuple[LifecycleRule, ...]:
    return parse_rules(f"<LifecycleConfiguration>{rules}</LifecycleConfiguration>".encode())


def rule(content: str) -> LifecycleRule:
    return parsed(f"<Rule><Status>Enabled</Status>{content}</Rule>")[0]


@pytest.mark.parametrize(
    "form", ["{}", "<Filter/>{}", "<Filter>{}</Filter>", "<Filter><And>{}</And></Filter>"]
)
def test_lifecycle_prefix_is_parsed_from_every_xml_form(form: str) -> None:
    found = rule(form.format("<Prefix> a/</Prefix>") + DAYS)
    assert found == LifecycleRule(prefix=" a/", expire_s=DAY_S, has_legacy_prefix=form.endswith("{}"))


@pytest.mark.parametrize(
    "content",
    [
        "<Prefix></Prefix>",
        "<Prefix>a</Prefix>",
        f"<Filter>{TAG}</Filter>",
        "<Filter><ObjectSizeGreaterThan>0</ObjectSizeGreaterThan></Filter>",
        f"<Filter><And>{TAG}<Tag><Key>l</Key><Value></Value></Tag></And></Filter>",
        f"<Filter><And><Prefix>a</Prefix>{TAG}<ObjectSizeLessThan>9</ObjectSizeLessThan></And></Filter>",
        "<Prefix>a</Prefix>" + NEWER.format(2),
    ],
)
def test_rule_is_returned_as_it_was_sent(content: str) -> None:
    assert rule_xml(rule(content)) == f"<Rule><Status>Enabled</Status>{content}</Rule>"


def test_times_are_rounded_up_to_days() -> None:
    exact = LifecycleRule("<a>", "b&", False, 1, DAY_S + 1, DAY_S, True, 2 * DAY_S + 1)
    rounded = LifecycleRule("<a>", "b&", False, DAY_S, 2 * DAY_S, DAY_S, True, 3 * DAY_S)
    assert parsed(rule_xml(exact)) == (rounded,)


@pytest.mark.parametrize(
    ("content", "code", "named"),
    [
        ("<Transition><Days>1</Days></Transition>", "NotImplemented", "Transition"),
        ("<Filter><Tag/></Filter>", "MalformedXML", "Key"),
        ("<Filter><And><Prefix/><ObjectSizeLessThan/></And></Filter>", "InvalidArgument", "ObjectSize"),
        ("<Filter><Prefix><Key>a</Key></Prefix></Filter>", "NotImplemented", "Key"),
        (NEWER.format(-1), "InvalidArgument", "NewerNoncurrentVersions"),
        (NEWER.format(0), "MalformedXML", "NoncurrentDays"),
        (f"<Filter><Prefix/>{TAG}</Filter>", "MalformedXML", "one And"),
        (f"<Filter><And>{TAG}{TAG}</And></Filter>", "InvalidTag", "same key"),
        (f"<Filter><And><Tags>{TAG}</Tags></And></Filter>", "NotImplemented", "Tags"),
        ("<Filter><And>logs/</And></Filter>", "MalformedXML", "And"),
        ("<Filter>logs/</Filter>", "MalformedXML", "Filter"),
        (f"<Filter>{TAG}</Filter><Prefix>a</Prefix>", "MalformedXML", "Prefix"),
        (DAYS * 2, "MalformedXML", "Expiration"),
        ("<AbortIncompleteMultipartUpload/>", "MalformedXML", "DaysAfterInitiation"),
        ("<Expiration><Days>0</Days></Expiration>", "InvalidArgument", "Days"),
        ("<Expiration><Date>soon</Date></Expiration>", "InvalidArgument", "ISO 8601"),
        ("<Expiration><Date>2030-01-01T10:00:00Z</Date></Expiration>", "InvalidArgument", "midnight"),
    ],
)
def test_invalid_lifecycle_rule_is_refused_with_the_cause(content: str, code: str, named: str) -> None:
    with pytest.raises(S3Error, match=named) as caught:
        rule(content)
    assert caught.value.code == code
