"""The balancer splits the space into its parts, and its errors name the command that frees the largest."""

import pytest
from msgspec.structs import replace

from dws.cli.diagnostics.doctor import space_lines
from dws.doctor.rules.cluster import Observations, examine
from dws.protocol.messages import Forget, SpaceUse, Status
from dws.tenancy.records import Bucket
from dws.tenancy.space import breakdown_text, remedy_of
from tests.balancer.desk import page, record
from tests.balancer.requests.test_control_records import Cluster

PART, BLOB = "/_dws/s3/parts/shop/id/00001", "/shop/www/_dws-releases/blobs/00"
#: For each part, the pages that make it the largest, and the command that frees it.
LARGEST = {
    "files": (["/shop/b"], "`dws ls -l /shop/`"),
    "history": (["/shop/b", "/shop/b", "/shop/b"], "`dws history /shop/ --purge"),
    "releases": ([BLOB], "`dws bucket prune-releases shop`"),
    "uploads": ([PART], "`dws bucket abort-uploads shop`"),
}


def filled(*names: str, servers: int = 1, quota_bytes: int = 0) -> Cluster:
    cluster = Cluster(servers)
    cluster.change(Bucket("shop", history_s=600, quota_bytes=quota_bytes))
    for name in names:
        assert not cluster.write(record(name, 0, bytes(100)), copies=1)
    return cluster


def test_status_has_the_four_parts_and_follows_removals() -> None:
    cluster = filled("/shop/a", "/shop/a", BLOB, BLOB + "1", PART, PART + "1", "/_dws/s3/parts/blog/id/00001")
    assert cluster.get(Status()).space == SpaceUse(100, 100, 200, 300, "shop", True)
    cluster.remove(99, PART, PART + "1", BLOB)
    cluster.fsync()
    space = cluster.get(Status()).space
    assert breakdown_text(space) == "files 100 B, history 200 B, releases 100 B, unfinished uploads 100 B"
    assert "history 0 B" in breakdown_text(replace(space, kept_bytes=0))


@pytest.mark.parametrize("part", LARGEST)
def test_errors_and_doctor_name_the_same_command(part: str) -> None:
    names, command = LARGEST[part]
    cluster = filled(*names, servers=2, quota_bytes=1_000)
    assert command in cluster.reserve(97, page("/shop/large", bytes(1_001))).text
    stream = cluster.reserve(98, page("/shop/stream", known=False))
    assert command in stream.quota_advice and command in stream.full_advice
    cluster.fill()
    error, seen = cluster.reserve(99, page("/shop/small")), cluster.get(Status())
    assert error.text.startswith("not enough disk space") and command in error.text
    findings = [it for it in examine(Observations(seen, seen)) if it.code in ("disk-full", "no-room")]
    assert len(findings) == 3 and all(command in it.next for it in findings)
    assert all(breakdown_text(seen.space) in text for text in (error.text, *(it.text for it in findings)))


@pytest.mark.parametrize("part", LARGEST)
def test_error_has_neither_the_name_nor_the_size_of_another_bucket(part: str) -> None:
    cluster = filled(*LARGEST[part][0], servers=2)
    cluster.fill()
    text = cluster.reserve(99, page("/blog/a")).text
    assert "`dws status` names the bucket" in text and "shop" not in text and "00" not in text


def test_status_error_and_doctor_name_the_metadata_that_fills_an_empty_cluster() -> None:
    cluster = filled(servers=2)
    cluster.fill()
    for figure in cluster.figures.values():
        cluster.beat(figure, metadata_bytes=200 << 20, disk_full=True)
    error, seen = cluster.reserve(99, page("/shop/small")), cluster.get(Status())
    full = next(it for it in examine(Observations(seen, seen)) if it.code == "disk-full")
    assert "metadata takes 400" in error.text and "metadata 209,715,200" in full.next
    assert all("dws's metadata 400" in text for text in (full.text, *space_lines(seen)))
    assert len(list(space_lines(seen))) == 1


def test_metadata_of_a_removed_server_is_no_longer_counted() -> None:
    cluster = filled(servers=3)
    cluster.beat(cluster.figures["web-3"], metadata_bytes=100)
    cluster.die(cluster.figures["web-3"])
    assert cluster.get(Status()).space.metadata_bytes == 100
    cluster.commit(Forget("web-3", force=True))
    assert cluster.get(Status()).space.metadata_bytes == 0


def test_nothing_more_is_to_be_removed_while_the_disks_delete_the_largest_part() -> None:
    cluster = filled(*(f"{PART}{number}" for number in range(5)), "/shop/a", servers=2)
    cluster.fill()
    cluster.remove(98, *(f"{PART}{number}" for number in range(5)))
    cluster.fsync()
    assert "wait until the disks" in cluster.reserve(99, page("/shop/b")).text
    cluster.run(2)
    assert "dws rm" in remedy_of(cluster.get(Status()).space)


@pytest.mark.parametrize(
    ("use", "start"),
    [
        (SpaceUse(85, 80, folder="shop"), "purge history with `dws history /shop/ --purge`, or else remove"),
        (SpaceUse(85, 8, folder="shop"), "remove files"),
        (SpaceUse(85_000_000, folder="shop", obsolete_bytes=80_000_000), "wait until"),
        (SpaceUse(5, folder="shop", obsolete_bytes=900), "remove files"),
    ],
)
def test_removing_current_files_is_the_last_resort(use: SpaceUse, start: str) -> None:
    assert remedy_of(use).startswith(start)


def test_reports_find_the_largest_of_many_folders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dws.balancer.requests.quotas._FOLDERS_PER_REPORT", 2)
    cluster = filled("/a/1", "/b/1", "/c/1", "/d/1", "/e/1", "/e/2")
    assert [cluster.get(Status()).space.folder for _ in range(5)] == ["a", "a", "e", "e", "e"]
