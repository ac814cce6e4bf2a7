"""Who may read what, and where host names lead."""

import random

import pytest
from msgspec.structs import replace

from dws.access.visibility import Visibility, visibility
from dws.protocol.extras import pack_extra
from dws.protocol.messages import Record
from dws.routing.proxies import all_relayed
from dws.tenancy.config import ClusterConfig, quota_of
from dws.tenancy.records import AccessKey, Bucket, Domain, Proxy, Setting, SitePassword, extra_of, page_of
from dws.tenancy.records.buckets import Identity, Lineage
from dws.tenancy.records.domains import Rule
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


@pytest.mark.parametrize(
    ("roots", "is_open"), [((), False), ((Bucket("/"),), False), ((Bucket("/", True),), True)]
)
def test_cluster_with_keys_is_private_unless_its_owner_has_opened_it(roots, is_open: bool) -> None:
    config = ClusterConfig(map(stored, (*SETTINGS, *roots)), has_keys=True)
    assert {visibility(config, it).is_open for it in ("/a.html", "/new/x", "/_dws/metrics")} == {is_open}
    assert all(visibility(config, it, "root.test").is_open for it in ("/a.html", "/new/x", "/limited/x"))


@pytest.mark.parametrize(
    ("bucket_at", "domain_at", "public", "is_served"),
    [(1, 1, None, True), (3, 1, None, False), (1, 3, None, False), (1, 1, False, False)],
)
def test_domain_for_the_root_keeps_only_the_buckets_that_it_served_before_the_upgrade(
    bucket_at, domain_at, public, is_served
) -> None:
    bucket = Bucket("docs", public, quota_bytes=1, created_at=bucket_at)
    config = config_of(
        Bucket("/", False, closed_at=2), bucket, Domain("root.test", "/", created_at=domain_at)
    )
    assert visibility(config, "/docs/x", "root.test").is_open == is_served
    assert not visibility(config, "/docs/x").is_open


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


def test_a_new_configuration_decodes_only_the_records_that_have_changed() -> None:
    kept, moved, removed = (Domain(f"{name}.example.org", "/old/") for name in "abc")
    earlier = config_of(kept, moved, removed)
    records = [stored(kept), stored(replace(moved, prefix="/new/"), version=2)]
    config, fresh = earlier.updated(records, [page_of(removed)]), ClusterConfig(records)
    assert (config.checksum, config.domains) == (fresh.checksum, fresh.domains)
    assert config.domains[kept.host] is earlier.domains[kept.host]


def test_updated_configuration_has_the_indexes_of_a_new_one(seed) -> None:
    draw = random.Random(seed)
    names = ["a", "b", "c"]
    lineages = [None, Lineage(Identity(name_reused_at=3.0)), Lineage(is_retired=True)]
    rules = [(), (Rule(proxy=("127.0.0.1:1",)),), (Rule(forward_auth="http://127.0.0.1:2/"),)]

    def drawn() -> Setting:
        name, folder, at = draw.choice(names), draw.choice(names), draw.choice([0.0, 0.0, 5.0])
        aliases = (f"www.{name}.test",) * draw.randrange(2)
        return draw.choice(
            [
                Bucket(name, public=draw.choice([True, False]), removed_at=at, lineage=draw.choice(lineages)),
                Domain(
                    f"{name}.test", f"/{folder}/", aliases=aliases, rules=draw.choice(rules), removed_at=at
                ),
                AccessKey(name, draw.choice("123"), deploy=(f"/{folder}/",), revoked_at=at),
                Proxy(f"{name}.test", f"/{folder}", removed_at=at),
                SitePassword(f"/{folder}/", name, draw.random() < 0.3, b"hash", draw.choice([1.0, 4.0]), at),
            ]
        )

    def indexes(config: ClusterConfig) -> list[object]:
        users = {scope: it.users for scope, it in config.passwords.items()}
        own = "checksum records buckets keys domains domains_by_name domains_by_folder proxies has_private"
        own += " password_scopes deployable_sites"
        return [users, config.in_use(Domain), *(getattr(config, it) for it in own.split())]

    pages, config = {}, ClusterConfig(has_keys=True)
    for version in range(1, 300):
        gone = draw.sample(sorted(pages), min(len(pages), draw.randrange(2)))
        written = {it.name: it for it in (stored(drawn(), version) for _ in range(draw.randrange(3)))}
        earlier, expected = config, indexes(ClusterConfig(pages.values(), has_keys=True))
        pages = {name: it for name, it in pages.items() if name not in gone} | written
        config = config.updated(written.values(), gone)
        assert indexes(config) == indexes(ClusterConfig(pages.values(), has_keys=True))
        assert indexes(earlier) == expected
        assert config.proxies is not earlier.proxies or all_relayed(config) == all_relayed(earlier)


def test_change_of_one_customer_keeps_the_proxies_and_passwords_of_the_others() -> None:
    earlier = config_of(Domain("a.test", "/a/"), Proxy("a.test", "/api"), SitePassword("/a/", "ann"))
    proxies, passwords = earlier.proxies, earlier.passwords
    config = earlier.updated(map(stored, [Bucket("b"), Domain("b.test", "/b/"), SitePassword("/b/", "bob")]))
    assert config.proxies is proxies
    assert config.passwords["/a/", False] is passwords["/a/", False] and ("/b/", False) in config.passwords
