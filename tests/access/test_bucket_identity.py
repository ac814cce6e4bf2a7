"""What a bucket does and does not get from a removed bucket of the same name, on a real cluster."""

import time

import pytest

import dws
from dws.protocol.names import format_version
from dws.tenancy.records import Grant
from tests.access.test_access_table import TAGS, named_user, token_user
from tests.support.launcher.cluster import new_name
from tests.web.console.api_client import Api, fetch

pytestmark = pytest.mark.slow

OLD = b"the file of the old customer"


@pytest.fixture
def admin(shared_cluster):
    return shared_cluster.admin


class EmptiedBucket:
    """A bucket whose only file is in its history, and the key of its customer."""

    def __init__(self, cluster):
        self.cluster, admin = cluster, cluster.admin
        self.name = cluster.bucket()
        self.folder, self.page = f"/{self.name}/", f"/{self.name}/f"
        self.owner = self.new_key()
        self.version = admin.put({self.page: OLD}).version
        self.stored_at = time.time()
        admin.remove([self.page])

    def new_key(self, **grants):
        grants = grants or {"write": [self.folder]}
        return named_user(self.cluster, new_name(), **grants)

    def new_token(self):
        return token_user(self.cluster, Grant((self.folder,), (), time.time() + 3600, time.time()))

    def accepts(self, user):
        """Return whether HTTP and S3 accept a write."""
        return {user.send(f"{it} PUT /BUCKET/new", "x", self.name) < 300 for it in ("http", "s3")}

    def shows_history(self, user):
        """Return whether each of the console's routes reveals the old file."""
        api, version = Api(self.cluster.console, user.token), format_version(self.version)
        return {
            bool(api.ok("GET", "versions", name=self.page)["versions"]),
            bool(api.ok("GET", "deleted", path=self.folder)["files"]),
            api.send("POST", "links", name=self.page, version=version, valid_s=60).status == 200,
        }


@pytest.fixture
def shop(shared_cluster):
    return EmptiedBucket(shared_cluster)


@pytest.mark.parametrize("is_created", [True, False])
def test_new_customer_shares_nothing_with_the_old_one(admin, shop, is_created):
    old_token = shop.new_token()
    admin.remove_bucket(shop.name)
    customer = shop.new_key()
    if is_created:
        admin.create_bucket(shop.name)
    assert shop.accepts(customer) == shop.accepts(shop.new_token()) == {True}
    assert shop.accepts(shop.owner) == shop.accepts(old_token) == {False}
    assert Api(shop.cluster.console, shop.owner.token).ok("GET", "buckets") == {"buckets": []}
    assert shop.shows_history(customer) == {False}
    assert shop.shows_history(shop.new_key(admin=True)) == {True}
    api = Api(shop.cluster.console, customer.token)
    assert api.send("POST", "versions", name=shop.page, version=format_version(shop.version)).status == 404
    preview = api.send("GET", "undo", path=shop.folder, to=shop.stored_at)
    assert preview.status == 409 and shop.page.encode() not in preview.body


def test_customer_who_recreates_its_own_bucket_keeps_its_keys_and_history(shop):
    second_key = shop.new_key()
    assert shop.owner.send("s3 DELETE /BUCKET", "", shop.name) == 204
    assert shop.owner.send("s3 PUT /BUCKET", "", shop.name) == 200
    assert shop.accepts(second_key) == shop.shows_history(second_key) == {True}


@pytest.mark.parametrize(
    "requests", [{"s3 PUT /BUCKET": ""}, {"http PUT /BUCKET/a": "x", "s3 PUT /BUCKET?tagging": TAGS}]
)
def test_newer_key_that_takes_the_name_gets_a_new_bucket(shop, requests):
    assert shop.owner.send("s3 DELETE /BUCKET", "", shop.name) == 204
    customer = shop.new_key()
    assert all(customer.send(*request, shop.name) < 300 for request in requests.items())
    assert shop.accepts(shop.owner) == shop.shows_history(customer) == {False}


def test_old_files_come_back_only_after_the_bucket_is_reopened(admin, shop):
    admin.remove_bucket(shop.name)
    admin.create_bucket(shop.name)
    with pytest.raises(dws.Refused, match="dws bucket reopen"):
        admin.undo(shop.folder, shop.stored_at)
    with pytest.raises(dws.Refused, match="dws bucket reopen"):
        admin.restore_version(shop.page, shop.version)
    assert admin.get(shop.page, version=shop.version) == OLD
    admin.reopen_bucket(shop.name)
    admin.undo(shop.folder, shop.stored_at)
    assert admin.get(shop.page) == OLD and shop.accepts(shop.owner) == {True}
    with pytest.raises(dws.Refused, match="no removed bucket"):
        admin.reopen_bucket(shop.name)


def test_recreated_bucket_keeps_its_keys_if_an_undo_restored_its_pages(admin, shop):
    admin.remove_bucket(shop.name)
    admin.undo(shop.folder, shop.stored_at)
    admin.create_bucket(shop.name)
    assert shop.accepts(shop.owner) == {True}


def test_old_history_does_not_count_towards_the_new_quota(admin, shop):
    admin.remove_bucket(shop.name)
    admin.create_bucket(shop.name, quota_bytes=len(OLD))
    info = admin.bucket(shop.name)
    assert (info.size_bytes, info.kept_bytes, info.inherited_bytes) == (0, 0, len(OLD))
    assert admin.put({shop.page: bytes(len(OLD))}).pages == 1


def test_new_bucket_does_not_get_the_right_to_use_compliance_mode(admin, shop):
    admin.set_bucket(shop.name, allows_compliance=True)
    admin.remove_bucket(shop.name)
    assert not admin.create_bucket(shop.name).allows_compliance


def test_admin_link_is_refused_after_its_bucket_is_recreated(admin, shop):
    admin.put({shop.page: OLD})
    api = Api(shop.cluster.console, shop.new_key(admin=True).token)
    url = shop.cluster.console + api.ok("POST", "links", name=shop.page, valid_s=600)["url"]
    assert fetch(url).body == OLD
    admin.remove([shop.page])
    admin.remove_bucket(shop.name)
    admin.create_bucket(shop.name)
    admin.put({shop.page: b"the file of the new customer"})
    assert fetch(url).status == 403
