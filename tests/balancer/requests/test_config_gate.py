"""The configuration and the audit log change only for requests that mean to change them."""

from typing import Any

import pytest
from msgspec.structs import replace

from dws.errors import Conflict, ErrorReason, OverBound, Refused
from dws.protocol.extras import pack_extra
from dws.protocol.messages import ABSENT, ANY, Remove, RemovePage, Reserved
from dws.protocol.roles import admin_only_change
from dws.tenancy.records import Bucket, LockLimits, bucket_page
from tests.balancer.desk import batch_id, page, record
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


def old_write(shop: Shop, document: str, condition: int = ANY) -> Any:
    """Store the bucket's record as a client of 0.2.0 does, and return the balancer's answer."""
    extra, number = pack_extra({"config": document}), next(shop.numbers)
    put = replace(page(RECORD, b""), packed_extra=extra, condition=condition)
    answer = shop.desk.reserve(number, put, replace(page(ENTRY, b""), condition=ABSENT), copies=1)
    if isinstance(answer, Reserved):
        shop.desk.store_on(shop.server, replace(record(RECORD, answer.version, b""), packed_extra=extra))
        shop.desk.store_on(shop.server, record(ENTRY, answer.version, b""))
        shop.desk.fsync()
    return answer


def test_quota_change_by_an_older_client_keeps_the_public_listing() -> None:
    shop, listed = Shop(), Bucket("shop", public=True, listable_prefixes=("",))
    shop.configure(listed)
    old_write(shop, '{"name":"shop","public":true,"quota_bytes":5}')
    assert shop.desk.balancer.catalog.tenants.buckets["shop"] == replace(listed, quota_bytes=5)


def test_write_is_refused_if_the_kept_fields_do_not_fit() -> None:
    shop = Shop()
    shop.configure(Bucket("shop", listable_prefixes=("x" * 3000,)))
    assert old_write(shop, f'{{"name":"shop","tags":[["a","{"x" * 3000}"]]}}').code == OverBound.code


def test_older_client_cannot_drop_lock_limits() -> None:
    shop = Shop()
    shop.configure(Bucket("shop", lock_limits=LockLimits(retention_max_s=60)))
    assert old_write(shop, '{"name":"shop"}', ABSENT).code == Conflict.code
    assert old_write(shop, '{"name":"shop","quota_bytes":5}').reason == ErrorReason.OLD_CLIENT
    assert isinstance(shop.configure(Bucket("shop", lock_limits=LockLimits())), Reserved)
