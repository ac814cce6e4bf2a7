"""Which bucket policies are accepted, and what they open."""

import json

import pytest

from dws.access.public_access import PublicAccess
from dws.access.visibility import Visibility, visibility
from dws.tenancy.config import ClusterConfig
from dws.tenancy.records import Bucket
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.policy_documents import public_access
from dws.web.s3.wire.settings.refused_policies import access_after_refusal
from tests.tenancy.test_config import stored

ARN = "arn:aws:s3:::b"
READ = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": f"{ARN}/*"}


@pytest.mark.parametrize(
    ("change", "result"),
    [
        ({}, ["*"]),
        ({"Sid": "x", "Principal": {"AWS": ["*"]}, "Action": ["S3:getobject"]}, ["*"]),
        ({"Resource": [ARN, f"{ARN}/media/*", f"{ARN}/$a*", f"{ARN}/media/*"]}, ["media/*", "$a*"]),
        ({"Action": ["s3:GetBucketLocation", "s3:GetObject"], "Resource": [ARN, f"{ARN}/*"]}, ["*"]),
        ({"Action": "s3:GetBucketLocation"}, "NotImplemented"),
        ({"Effect": "Deny"}, "NotImplemented"),
        ({"Principal": {"AWS": "arn:aws:iam::1:root"}}, "NotImplemented"),
        ({"Action": ["s3:GetObject", "s3:ListBucket"]}, "MalformedPolicy"),
        ({"Action": ["s3:GetObject", "s3:PutObject"]}, "NotImplemented"),
        ({"Condition": {"StringEquals": {"s3:prefix": "a/"}}}, "NotImplemented"),
        ({"Action": "s3:*"}, "NotImplemented"),
        ({"Condition": {"IpAddress": {"aws:SourceIp": "192.0.2.0/24"}}}, "NotImplemented"),
        ({"NotResource": f"{ARN}/secret/*"}, "NotImplemented"),
        ({"Resource": f"{ARN}/*.jpg"}, ["*.jpg"]),
        ({"Resource": f"{ARN}/a.jpg"}, ["a.jpg"]),
        ({"Resource": f"{ARN}/"}, "NotImplemented"),
        ({"Resource": f"{ARN}/?/*"}, "NotImplemented"),
        ({"Resource": f"{ARN}/${{aws:username}}/*"}, "NotImplemented"),
        ({"Resource": f"{ARN}-other/*"}, "MalformedPolicy"),
        ({"Resource": f"{ARN}/\ud800*"}, "MalformedPolicy"),
        ({"Resource": ARN}, "MalformedPolicy"),
        ({"Resource": [[f"{ARN}/*"]]}, "MalformedPolicy"),
        ({"Action": []}, "MalformedPolicy"),
    ],
    ids=ascii,
)
def test_policy_statement_yields_readable_keys_or_is_refused(change: dict, result: list[str] | str) -> None:
    for statement in (READ | change, [READ | change]):
        try:
            access = public_access({"Version": "2012-10-17", "Statement": statement}, "b")
            assert (list(access.resources), access.listable) == (result, ())
        except S3Error as error:
            assert error.code == result


@pytest.mark.parametrize(
    ("condition", "result"),
    [
        ({}, ("",)),
        ({"StringEquals": {"s3:prefix": ["a/", "b"]}}, ("a/", "b")),
        ({"StringLike": {"s3:prefix": "a/*"}}, ("a/",)),
        ({"StringEquals": {"s3:prefix": "*"}}, "NotImplemented"),
        ({"StringEquals": {"s3:prefix": []}}, "NotImplemented"),
        ({"StringLike": {"s3:prefix": "*/a/*"}}, "NotImplemented"),
        ({"StringNotEquals": {"s3:prefix": "a/"}}, "NotImplemented"),
        ({"StringEquals": {"s3:prefix": "", "s3:delimiter": "/"}}, "NotImplemented"),
        ({"StringLike": {"s3:prefix": "*"}, "Bool": {"aws:SecureTransport": "true"}}, "NotImplemented"),
        ({"StringEquals": {"s3:prefix": 1}}, "MalformedPolicy"),
        (None, "NotImplemented"),
    ],
    ids=ascii,
)
def test_condition_limits_a_listing_or_is_refused(condition: object, result: tuple[str, ...] | str) -> None:
    statement = READ | {"Action": "s3:ListBucket", "Resource": ARN, "Condition": condition}
    try:
        assert public_access({"Statement": statement}, "b") == ((), result, ())
    except S3Error as error:
        assert error.code == result


@pytest.mark.parametrize(
    "policy", [{}, {"Statement": []}, {"Statement": [1]}, {"Statement": READ, "Other": ""}]
)
def test_policy_with_an_invalid_structure_is_refused_as_malformed(policy: dict) -> None:
    with pytest.raises(S3Error) as caught:
        public_access(policy, "b")
    assert caught.value.code == "MalformedPolicy"


@pytest.mark.parametrize(
    ("settings", "key", "over_s3", "over_http"),
    [
        ({}, "a", False, True),
        ({"public": True}, "a", True, True),
        ({"public": True}, "closed/a", False, False),
        ({"public": False}, "a", False, False),
        ({"public": False, "public_prefixes": ("media/",)}, "media/a", True, True),
        ({"public": False, "public_prefixes": ("media/",)}, "media", False, False),
        ({"public": False, "public_prefixes": ("c",)}, "closed/a", False, False),
    ],
)
def test_bucket_settings_determine_anonymous_access_over_s3_and_http(
    settings: dict, key: str, over_s3: bool, over_http: bool
) -> None:
    config = ClusterConfig([stored(Bucket("b", **settings))], private=["/b/closed/"])
    assert (visibility(config, f"/b/{key}") is Visibility.PUBLIC) == over_s3
    assert visibility(config, f"/b/{key}").is_open == over_http


@pytest.mark.parametrize("action", ["s3:ListBucketMultipartUploads", "s3:PutObject", "s3:*"])
def test_refusal_of_anonymous_writes_names_the_commands_to_use(action: str) -> None:
    with pytest.raises(S3Error, match=r"set download ALIAS/b`.*`dws access-key create NAME --objects /b/`"):
        public_access({"Statement": READ | {"Action": ["s3:GetBucketLocation", action]}}, "b")


DENY = READ | {"Effect": "Deny"}


@pytest.mark.parametrize(
    ("before", "statements", "after"),
    [
        ("*", [READ, DENY | {"Resource": f"{ARN}/secret/*"}], ""),
        ("a/* b/*", [READ, DENY | {"Resource": f"{ARN}/a/secret"}], "b/*"),
        ("*", [READ | {"Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}}], ""),
        ("*", [READ | {"Principal": {"AWS": "arn:aws:iam::1:user/ann"}}], ""),
        ("*", [READ | {"Resource": f"{ARN}/?.png"}], ""),
        ("*", [READ | {"Action": "s3:PutObject"}], ""),
        ("a/*", [READ | {"Action": "s3:*"}], "a/*"),
        ("*", [READ | {"Action": ["s3:GetObject", "s3:PutObject"]}], "*"),
        ("*", [READ, DENY | {"Action": "s3:DeleteObject"}], "*"),
        ("*", [READ, DENY | {"Condition": {"Bool": {"aws:SecureTransport": "false"}}}], "*"),
        ("*", [READ | {"Action": "s3:GetObjet"}], "*"),
        ("*", [READ | {"Effect": "allow"}], "*"),
        ("*", [READ | {"Principal": {"aws": "*"}}], "*"),
        ("*", [READ | {"Resource": f"{ARN}x/*"}], "*"),
        ("*", [READ | {"Resource": ARN}], "*"),
        ("*", [], "*"),
    ],
)
def test_refused_policy_ends_only_the_access_that_it_would_have_limited(before, statements, after):
    document = json.dumps({"Statement": statements}).encode()
    assert access_after_refusal(PublicAccess.of(before.split()), document, "b") == PublicAccess.of(
        after.split()
    )


MANY = [f"{ARN}/{number}" for number in range(500)]


@pytest.mark.parametrize(
    ("statements", "is_kept"),
    [
        pytest.param([READ | {"Resource": [*MANY, f"{ARN}/new"]}], True, id="objects"),
        pytest.param([READ | {"Resource": [f"{it}*" for it in MANY]}], False, id="patterns"),
        pytest.param([READ, DENY | {"Resource": [f"{it}x" for it in MANY]}], False, id="denied objects"),
        pytest.param([READ, *[DENY | {"Resource": f"{ARN}/x"}] * 200], False, id="denials"),
    ],
)
def test_refused_policy_that_needs_too_many_comparisons_ends_all_access(statements, is_kept):
    before, document = PublicAccess.of(map(str, range(500))), json.dumps({"Statement": statements}).encode()
    assert access_after_refusal(before, document, "b") == (before if is_kept else PublicAccess())
