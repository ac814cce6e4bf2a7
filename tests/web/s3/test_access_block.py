"""What a public access block does to a bucket's policy and ACL, and which changes it refuses."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dws.access.public_access import PublicAccess
from dws.config.bucket_review import check_access_block
from dws.config.change import Change
from dws.errors import Refused
from dws.protocol.messages import FrontEndStatus
from dws.tenancy.records import Bucket, Domain
from dws.tenancy.records.buckets import BLOCK_ACLS, BLOCK_POLICY, BLOCK_SETTINGS, IGNORE_ACLS, RESTRICT
from dws.web.s3.wire.errors import S3Error
from dws.web.s3.wire.settings.access_block import DOCUMENT, parse_block, with_acl, with_block
from tests.tenancy.test_config import config_of

PRIVATE, PUBLIC = Bucket("shop", public=False), Bucket("shop", public=True)
PARTLY = replace(PRIVATE, public_prefixes=("a/",), listable_prefixes=("b/",), public_patterns=("*.png",))
OPENED_BY_OLD_ACL = replace(PUBLIC, listable_prefixes=("",))
DOMAIN = Domain("shop.test", "/shop/www/")


def opened(bucket):
    """Return what anyone may read, and what anyone may list."""
    access = PublicAccess.of_policy(bucket)
    return {"*"} if bucket.public else set(access.resources), set(access.listable)


def blocked(bucket, *settings):
    return with_block(bucket, settings, bucket.public)


@pytest.mark.parametrize(("bucket", "settings", "readable", "listable"), [
    (with_acl(PRIVATE), (BLOCK_ACLS, BLOCK_POLICY), set(), {""}),
    (with_acl(PRIVATE), (IGNORE_ACLS,), set(), set()),
    (with_acl(PUBLIC), (IGNORE_ACLS,), {"*"}, set()),
    (with_acl(PARTLY), (IGNORE_ACLS,), {"a/*", "*.png"}, {"b/"}),
    (with_acl(PARTLY), (RESTRICT,), set(), set()),
    (PUBLIC, (BLOCK_POLICY,), {"*"}, set()),
    (PUBLIC, BLOCK_SETTINGS, set(), set()),
])  # fmt: skip
def test_block_overrides_grants_until_it_ends(bucket, settings, readable, listable):
    during = blocked(bucket, *settings)
    assert opened(during) == (readable, listable)
    assert opened(with_block(during, None, during.public)) == opened(bucket)
    assert opened(with_block(during.with_visibility(False), None, False)) == (set(), set())
    assert opened(with_block(during.without_access_block(), (), during.public)) == (readable, listable)


def test_ignoring_acls_closes_the_objects_that_an_acl_of_0_8_0_opened():
    assert with_acl(OPENED_BY_OLD_ACL) == OPENED_BY_OLD_ACL
    assert opened(blocked(OPENED_BY_OLD_ACL, IGNORE_ACLS)) == (set(), set())


def test_acl_that_is_set_while_acls_are_ignored_opens_nothing():
    assert opened(with_acl(blocked(PRIVATE, IGNORE_ACLS))) == (set(), set())


@pytest.mark.parametrize("content", ["<BlockPublicAcls>yes</BlockPublicAcls>", "<Other>true</Other>"])
def test_block_with_an_unknown_setting_or_value_is_refused(content):
    with pytest.raises(S3Error):
        parse_block(f"<{DOCUMENT}>{content}</{DOCUMENT}>".encode())


@pytest.mark.parametrize(("stored", "wanted", "version", "reason"), [
    ([blocked(PRIVATE, BLOCK_POLICY)], blocked(PUBLIC, BLOCK_POLICY), "0.9.0", "more public access"),
    ([blocked(PRIVATE, RESTRICT)], replace(PARTLY, access_block=(RESTRICT,)), "0.9.0", "more public access"),
    ([blocked(PRIVATE, BLOCK_POLICY)], with_acl(blocked(PRIVATE, BLOCK_POLICY)), "0.9.0", ""),
    ([blocked(PRIVATE, BLOCK_ACLS)], blocked(PUBLIC, BLOCK_ACLS), "0.9.0", ""),
    ([blocked(PUBLIC, BLOCK_POLICY)], replace(blocked(PUBLIC, BLOCK_POLICY), quota_bytes=9), "0.9.0", ""),
    ([blocked(PRIVATE, BLOCK_POLICY)], DOMAIN, "0.9.0", "forbids the domain shop.test"),
    ([blocked(PRIVATE, BLOCK_ACLS, IGNORE_ACLS)], DOMAIN, "0.9.0", ""),
    ([PRIVATE, DOMAIN], blocked(PRIVATE, RESTRICT), "0.9.0", "dws domain rm shop.test"),
    ([PRIVATE, DOMAIN], blocked(PRIVATE, BLOCK_POLICY), "0.9.0", ""),
    ([PRIVATE], blocked(PRIVATE, BLOCK_ACLS), "0.8.0", "upgrade it"),
    ([blocked(PRIVATE, BLOCK_ACLS)], PRIVATE, "0.8.0", ""),
])  # fmt: skip
def test_review_refuses_only_changes_that_contradict_a_block(stored, wanted, version, reason):
    gateway = FrontEndStatus("one", "gateway", "", "", {}, version, "alive", 0.0)
    status, config = SimpleNamespace(front_ends=[gateway], servers=[]), config_of(*stored)
    if reason:
        with pytest.raises(Refused, match=reason):
            check_access_block(status, config, Change.to(config, wanted))
    else:
        check_access_block(status, config, Change.to(config, wanted))
