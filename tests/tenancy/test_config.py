"""Who may read what, and where host names lead."""

import pytest
from msgspec.structs import replace

from dws.access.visibility import Visibility, visibility
from dws.protocol.extras import pack_extra
from dws.protocol.messages import Record
from dws.tenancy.config import ClusterConfig, quota_of
from dws.tenancy.records import AccessKey, Bucket, Domain, Setting, extra_of, page_of
from tests.balancer.desk import record


def stored(setting: Setting, version: int = 1) -> Record:
    extra = extra_of(setting) | {"resets": "{}"}
    return replace(record(page_of(setting), version, b""), packed_extra=pack_extra(extra))


def config_of(*settings: Setting, private: tuple[str, ...] = ()) -> ClusterConfig:
    return ClusterConfig(map(stored, settings), private)


SETTINGS = (
    Bucket("a", public=False), Bucket("b", public=False), Bucket("open", public=True), Bucket("adopted"),
    Bucket("versioned", versioning="enabled"), Bucket("limited", quota_bytes=1),
    Domain("a.test", "/a/"), Domain("www.b.test", "/b/www/"), Domain("*.b.test", "/b/any/"),
    Domain("root.test", "/"), Domain("old.test", redirect_to="https://a.test"),
    Domain("gone.test", "/a/", removed_at=1.0),
)  # fmt: skip


@pytest.mark.parametrize(
    ("name", "host", "with_public_root", "with_private_root"),
    [
        ("/a/x", "", True, True),
        ("/a", "", True, True),
        ("/a/x", "a.test", False, False),
        ("/a/secret/x", "a.test", True, True),
        ("/b/x", "a.test", True, True),
        ("/b/www/x", "www.b.test", False, False),
        ("/b/www2/x", "www.b.test", True, True),
        ("/b/any/x", "other.b.test", False, False),
        ("/b/any/x", "www.b.test", True, True),
        ("/b/any/x", "two.labels.b.test", True, True),
        ("/a/x", "root.test", True, True),
        ("/a/x", "old.test", True, True),
        ("/a/x", "gone.test", True, True),
        ("/a.html", "", False, True),
        ("/ab/x", "", False, True),
        ("/adopted/x", "", False, True),
        ("/_dws/status", "", False, True),
        ("/css/x", "root.test", False, False),
        ("/versioned/x", "root.test", False, False),
        ("/limited/x", "root.test", False, True),
        ("/open/x", "", False, False),
        ("/open/x", "root.test", False, False),
    ],
)
def test_bucket_and_domain_settings_decide_if_a_read_needs_a_token(
    name: str, host: str, with_public_root: bool, with_private_root: bool
) -> None:
    for root, expected in ((Bucket("/"), with_public_root), (Bucket("/", public=False), with_private_root)):
        config = config_of(*SETTINGS, root, private=("/a/secret/",))
        assert visibility(config, name, host).is_open != expected


def test_bucket_without_a_quota_inherits_the_root_quota() -> None:
    buckets = config_of(Bucket("/", quota_bytes=5), Bucket("a", quota_bytes=9), Bucket("b")).buckets
    assert [quota_of(buckets, name) for name in ("a", "b", "other", "/")] == [9, 5, 5, 5]


@pytest.mark.parametrize("extra", [{}, {"config": "{"}, extra_of(Bucket("other", public=True))])
def test_an_unreadable_bucket_is_private(extra: dict[str, str]) -> None:
    damaged = replace(stored(Bucket("a")), packed_extra=pack_extra(extra))
    assert visibility(ClusterConfig([damaged]), "/a/x") is Visibility.PRIVATE


@pytest.mark.parametrize("order", [1, -1])
def test_a_valid_key_takes_over_the_id_of_a_revoked_one(order: int) -> None:
    keys = [AccessKey("old", "ID1", revoked_at=1.0), AccessKey("new", "ID1")]
    assert config_of(*keys[::order]).keys["ID1"].name == "new"
