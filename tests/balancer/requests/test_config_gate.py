"""The configuration and the audit log change only for requests that mean to change them."""

from typing import Any

import pytest
from msgspec.structs import replace

from dws.errors import Refused
from dws.protocol.messages import ANY, Remove, RemovePage, Reserved
from dws.protocol.roles import admin_only_change
from dws.tenancy.records import Bucket, bucket_page
from tests.balancer.desk import batch_id, page
from tests.balancer.requests.test_quotas import Shop
from tests.tenancy.test_config import stored

RECORD = bucket_page("shop")
ENTRY = "/_dws/audit/entry"


def removal(shop: Shop, names: list[str], by_version: bool = False, **fields: Any) -> Remove:
    pages = [RemovePage(name, shop.desk.version(name) if by_version else ANY) for name in names]
    return Remove(batch_id(next(shop.numbers)), shop.desk.epoch, pages, 30.0, **fields)


@pytest.mark.parametrize("by_version", [False, True])
@pytest.mark.parametrize("files", [[], ["/shop/a"]])
def test_generic_removal_succeeds_and_removes_only_files(files: list[str], by_version: bool) -> None:
    shop = Shop()
    assert all(shop.put(name, 1) for name in (ENTRY, *files))
    outcome = shop.desk.commit(removal(shop, [RECORD, ENTRY, *files], by_version))
    assert (outcome.state, outcome.names) == ("visible", [RECORD, ENTRY])
    assert shop.desk.version(RECORD) and shop.desk.version(ENTRY) and not shop.usage().pages


def test_only_a_deliberate_removal_needs_an_admin_and_removes_a_record() -> None:
    shop = Shop()
    deliberate = removal(shop, [RECORD], with_config=True)
    assert admin_only_change(deliberate) and not admin_only_change(removal(shop, [RECORD]))
    shop.desk.commit(deliberate)
    assert not shop.desk.balancer.catalog.tenants.buckets


@pytest.mark.parametrize(
    ("bucket", "fields", "is_accepted"),
    [
        (Bucket("shop", quota_bytes=100), {}, True),
        (Bucket("shop", quota_bytes=100), {"expires": 1}, False),
        (Bucket("shop", public=True), {}, False),
        (Bucket("shop"), {"packed_extra": b""}, False),
        (Bucket("new"), {"packed_extra": b""}, False),
        (Bucket("new", public=False), {}, True),
    ],
)
def test_generic_put_only_repeats_or_adds_a_record(bucket: Bucket, fields: Any, is_accepted: bool) -> None:
    shop, made = Shop(), stored(bucket)
    put = replace(page(made.name, b""), **{"packed_extra": made.packed_extra, **fields})
    assert isinstance(shop.desk.reserve(next(shop.numbers), put, copies=1), Reserved) == is_accepted


def test_audit_entry_cannot_be_replaced() -> None:
    shop = Shop()
    assert shop.put(ENTRY, 1)
    assert shop.reserve(ENTRY, 2)[1].code == Refused.code
