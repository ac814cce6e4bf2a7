"""Bucket quotas, and the other rules with which the balancer guards the cluster's configuration."""

from itertools import count
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from dws.catalog.consistency import check_catalog
from dws.catalog.tenants import charged_folder
from dws.client.lease import Lease
from dws.client.lookup import Lookup
from dws.errors import Full
from dws.protocol.config import Config
from dws.protocol.messages import (
    ABSENT,
    Abort,
    Error,
    FolderUsage,
    List,
    Listing,
    Locate,
    Reserve,
    Reserved,
    Status,
    Usage,
)
from dws.protocol.names import CONFIG_PREFIX
from dws.tenancy.records import Bucket
from tests.balancer.desk import HASTY, Desk, batch_id, page, record
from tests.support.seeds import seeds
from tests.tenancy.test_config import stored

PART = "/_dws/s3/parts/shop/upload/00001"


class Shop:
    """A balancer with one web server, and a bucket `shop` that may hold 100 bytes."""

    def __init__(self, config: Config = HASTY) -> None:
        self.desk = Desk(config=config)
        self.server = self.desk.join("web-1")
        self.desk.hello(self.server)
        self.numbers = count(1)
        self.configure(Bucket("shop", quota_bytes=100))

    def configure(self, bucket: Bucket) -> Any:
        made = stored(bucket)
        put = replace(page(made.name, b""), packed_extra=made.packed_extra)
        entry = replace(page(f"/_dws/audit/-{next(self.numbers)}", b""), condition=ABSENT)
        reserved = self.desk.reserve(next(self.numbers), put, entry, copies=1)
        if isinstance(reserved, Reserved):
            self.desk.store_on(self.server, replace(made, version=reserved.version))
            self.desk.store_on(self.server, record(entry.name, reserved.version, b""))
            self.desk.fsync()
        return reserved

    def reserve(self, name: str, size: int, **fields: Any) -> tuple[int, Any]:
        number = next(self.numbers)
        put = page(name, bytes([number % 256]) * size, known=size >= 0)
        return number, self.desk.get(Reserve(batch_id(number), self.desk.epoch, [put], 1, 30.0, **fields))

    def upload(self, name: str, size: int, reserved: Reserved, number: int) -> None:
        self.desk.store_on(self.server, record(name, reserved.version, bytes([number % 256]) * size))

    def put(self, name: str, size: int, **fields: Any) -> bool:
        number, reserved = self.reserve(name, size, **fields)
        if isinstance(reserved, Error):
            assert reserved.code == Full.code and reserved.reason == "quota" and "'shop'" in reserved.text
            return False
        self.upload(name, size, reserved, number)
        self.desk.fsync()
        return self.desk.version(name) == reserved.version

    def usage(self) -> FolderUsage:
        return self.desk.get(Usage(["shop"])).folders[0]


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.mark.parametrize(
    ("name", "folder"),
    [
        ("/shop/a/b", "shop"),
        ("/shop/_dws-releases/blobs/00", "shop"),
        (PART, "shop"),
        ("/shop", "/"),
        ("/_dws-releases/blobs/00", "/"),
        ("/shop/_dws-releases/state", None),
        ("/shop/_dws-releases/fence", None),
        ("/_dws/audit/1", None),
    ],
)
def test_page_name_determines_the_folder_charged_for_quota(name: str, folder: str | None) -> None:
    assert charged_folder(name) == folder


def test_a_bucket_fills_up_exactly_and_others_are_not_affected(shop: Shop) -> None:
    assert shop.put("/shop/a", 60) and not shop.put("/shop/b", 41) and shop.put("/shop/b", 40)
    assert shop.put("/shop/a", 60) and not shop.put("/shop/a", 61)
    assert shop.put("/shopping/a", 500)
    assert shop.usage() == FolderUsage(100, 2, 0, release_bytes=0)


def test_a_bucket_above_its_quota_can_still_shrink(shop: Shop) -> None:
    assert shop.put("/shop/a", 90)
    shop.configure(Bucket("shop", quota_bytes=10))
    assert shop.put("/shop/a", 80) and not shop.put("/shop/b", 1)


def test_an_unfinished_upload_claims_its_size_until_it_ends(shop: Shop) -> None:
    number, _ = shop.reserve("/shop/a", 70)
    assert not shop.put("/shop/b", 31)
    shop.desk.ask(Abort(batch_id(number)))
    assert shop.put("/shop/b", 100)


def test_multipart_parts_count_towards_quota_except_for_their_completion(shop: Shop) -> None:
    assert shop.put(PART, 90)
    assert not shop.put("/shop/a", 90) and shop.put("/shop/a", 90, completes_upload=True)
    assert not shop.put("/shop/b", 90, completes_upload=True)


def completion(shop: Shop) -> dict[str, Any]:
    """Store a part of 60 bytes, and return the fields of a request that completes its upload."""
    assert shop.put(PART, 60)
    return {"completes_upload": True, "origins": [(PART, shop.desk.version(PART))]}


@pytest.mark.parametrize("stage", ["claimed", "aborted", "visible", "parts removed", "object removed"])
def test_multipart_upload_counts_once_for_other_writers(shop: Shop, stage: str) -> None:
    number, reserved = shop.reserve("/shop/a", 60, **completion(shop))
    if stage == "aborted":
        shop.desk.ask(Abort(batch_id(number)))
    elif stage != "claimed":
        shop.upload("/shop/a", 60, reserved, number)
        shop.desk.fsync()
    if stage.endswith("removed"):
        shop.desk.remove(next(shop.numbers), PART if stage == "parts removed" else "/shop/a")
        shop.desk.fsync()
    assert shop.put(PART.replace("upload", "other"), 10)
    assert not shop.put("/shop/b", 31) and shop.put("/shop/b", 30)


@pytest.mark.parametrize("is_first_visible", [False, True])
def test_second_completion_of_an_upload_counts_fully(shop: Shop, is_first_visible: bool) -> None:
    fields = completion(shop)
    number, reserved = shop.reserve("/shop/a", 50, **fields)
    if is_first_visible:
        shop.upload("/shop/a", 50, reserved, number)
        shop.desk.fsync()
    assert not shop.put("/shop/b", 41, **fields) and shop.put("/shop/b", 40, **fields)


@pytest.mark.parametrize("polls_first", [True, False])
def test_stream_gets_the_remaining_quota_and_fails_if_it_exceeds_it(shop: Shop, polls_first: bool) -> None:
    assert shop.put("/shop/a", 30)
    number, reserved = shop.reserve("/shop/b", -1)
    assert reserved.room_bytes == 70
    token = shop.desk.await_(number, seen=99) if polls_first else 0
    shop.upload("/shop/b", 71, reserved, number)
    token = token or shop.desk.await_(number, seen=99)
    assert shop.desk.answers[token].code == Full.code
    assert shop.desk.outcome(number).state == "never" and shop.put("/shop/b", 70)


@pytest.mark.parametrize("seed", seeds(4, release=20))
def test_racing_writers_never_exceed_the_quota(shop: Shop, seed: int) -> None:
    rng, uploading, fullest = Random(seed), [], 0
    for _ in range(150):
        step, name = rng.random(), f"/shop/{rng.randrange(8)}"
        if step < 0.4 and len(uploading) < 16:
            size = rng.randrange(1, 45)
            number, reserved = shop.reserve(name, rng.choice([size, -1]))
            if isinstance(reserved, Reserved):
                uploading.append((name, size, reserved, number))
        elif step < 0.75 and uploading:
            *upload, number = uploading.pop(rng.randrange(len(uploading)))
            shop.upload(*upload, number)
            shop.desk.await_(number, seen=99, asked=-1)
        elif step < 0.8:
            shop.desk.remove(next(shop.numbers), name, decision=shop.desk.balancer.decisions.handed)
        else:
            shop.desk.fsync(1)
        fullest = max(fullest, shop.usage().size_bytes)
    assert 40 < fullest <= 100
    check_catalog(shop.desk.balancer.catalog)


def test_files_are_counted_apart_from_internal_records_also_after_a_restart(shop: Shop) -> None:
    internal = [PART, "/shop/dir/ ", "/_dws/apps/a", "/shop/_dws-releases/state", "/shop/_dws-releases/x"]
    assert all(shop.put(name, 2) for name in (*internal, "/a", "/a", "/b ", "/shop/_dws.txt", "/shop/gone"))
    shop.desk.remove(next(shop.numbers), "/shop/gone")
    shop.desk.fsync()
    status, catalog = shop.desk.get(Status()), shop.desk.balancer.catalog
    assert (status.pages, status.files, status.file_bytes) == (10, 3, 6)
    check_catalog(catalog)


@pytest.mark.parametrize("limit", [1, 2, 3, 1_000])
def test_logs_are_listed_only_under_their_own_prefix(shop: Shop, limit: int) -> None:
    logs = [f"/_dws/{log}/{number}" for log in ("audit", "key-use") for number in range(3)]
    for name in ("/A", "/_dws/apps/a", "/z", *logs):
        assert shop.put(name, 1)

    def listed(prefix: str) -> list[str]:
        names, listing = [], Listing([], True)
        while listing.more:
            token = shop.desk.ask(List(prefix, listing.last, limit))
            shop.desk.wait(0.2)
            listing = shop.desk.answers[token]
            names += [each.name for each in listing.records]
        return names

    assert listed("/") == ["/A", "/_dws/apps/a", "/_dws/config/buckets/shop", "/z"]
    assert listed("/_dws/audit/")[1:] + listed("/_dws/key-use/") == logs


def test_only_configuration_changes_wait_for_a_lease_on_the_configuration(shop: Shop) -> None:
    desk, lease = shop.desk, Lease(b"h" * 16, only_config=True)
    lease.covers([], desk.now)
    lease.answered(desk.get(lease.poll(desk.now)), desk.now)
    token = desk.ask(lease.poll(desk.now))
    located = desk.get(Locate([CONFIG_PREFIX]))
    known = [Lookup((CONFIG_PREFIX,), {}, located.shown)]

    assert shop.put("/shop/a", 1) and token not in desk.answers
    desk.wait(0.3)
    lease.answered(desk.answers[token], desk.now)
    token = desk.ask(lease.poll(desk.now))
    assert lease.covers(known, desk.now)

    shop.configure(Bucket("shop", public=False))
    assert desk.get(Locate([])).config == located.config
    lease.answered(desk.answers[token], desk.now)
    assert not lease.covers(known, desk.now)
    desk.ask(lease.poll(desk.now))
    assert desk.get(Locate([])).config != located.config


def test_quota_error_is_temporary_if_only_other_uploads_cause_it(shop: Shop) -> None:
    shop.reserve("/shop/a", 60)
    refusals = [shop.reserve("/shop/b", size)[1] for size in (100, 101)]
    assert [(it.reason, it.is_temporary) for it in refusals] == [("quota", True), ("quota", False)]
    assert "Retry when those uploads have ended" in refusals[0].text  # Released clients match this text.
