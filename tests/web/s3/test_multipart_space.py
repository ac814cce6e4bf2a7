"""Multipart uploads that take most of a real host's disk or quota."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from dws.protocol.limits import MIB
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.s3.boto import Api, code, connect
from tests.web.s3.sender import named_sender

pytestmark = pytest.mark.slow

PART = os.urandom(6 * MIB + 1)
SIZE = 8 * len(PART)


@pytest.mark.parametrize(
    "options",
    [
        {"disk_bytes": 160 * MIB},
        {"quota_bytes": 80 * MIB, "disks": 2, "copies": 2},
        pytest.param({"disk_bytes": 160 * MIB, "hosts": 2}, marks=pytest.mark.release),
        pytest.param({"quota_bytes": 80 * MIB, "hosts": 2}, marks=pytest.mark.release),
    ],
    ids=["disk", "quota", "disks of two hosts", "quotas of two hosts"],
)
def test_upload_of_most_of_the_free_space_is_completed_and_counts_once(tmp_path: Path, options: dict) -> None:
    with (
        launch(tmp_path, garbage_s=3600, **options) as cluster,
        closing(connect(named_sender(cluster, write=["/"]))) as client,
    ):
        s3 = Api(client, cluster.bucket(quota_bytes=SIZE + len(PART)))
        upload = {"Key": "dump", "UploadId": s3.create_multipart_upload(Key="dump")["UploadId"]}
        parts = [
            {"PartNumber": number, "ETag": s3.upload_part(PartNumber=number, Body=PART, **upload)["ETag"]}
            for number in range(1, 9)
        ]
        s3.complete_multipart_upload(MultipartUpload={"Parts": parts}, **upload)

        # The parts are garbage now, but are still on the disks.
        s3.put("next", PART)
        assert code(s3.put, "more", b"1") == "QuotaExceeded" and s3.read("dump") == PART * 8

        def stored_mib() -> set[int]:
            return {it.bytes_stored // MIB for it in cluster.servers().values()}

        until(lambda: stored_mib() == {(SIZE + len(PART)) // MIB}, "each server counts the upload once")
        assert not any(it.refused_bytes or it.disk_full for it in cluster.servers().values())
        other = Api(client, cluster.bucket())
        assert code(other.put, "too large", PART * 8) == "InsufficientStorage"
