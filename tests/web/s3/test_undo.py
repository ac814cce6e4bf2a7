"""What S3 and HTTP clients see after an undo, and the passwords that a bulk deletion keeps."""

import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.launcher.launch import Cluster
from tests.web.s3.boto import Api, code, connect
from tests.web.s3.sender import named_sender
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow


@pytest.fixture
def s3(cluster: Cluster) -> Iterator[Api]:
    bucket = cluster.bucket(public=True, is_site=True)
    cluster.admin.set_bucket(bucket, versioning="enabled")
    with closing(connect(named_sender(cluster, write=["/"]))) as client:
        yield Api(client, bucket)


def test_undo_lists_versions_again_that_were_deleted_by_id(cluster: Cluster, s3: Api) -> None:
    s3.delete_object(Key="a", VersionId=s3.put("a", b"deleted before"))
    versions = [(key, s3.put(key, bytes([number]))) for number, key in enumerate("aaabb")]
    marker = ("b", s3.delete_object(Key="b")["VersionId"])
    before, then = s3.list_object_versions()["Versions"], time.time()
    s3.delete_objects(Delete={"Objects": [{"Key": key, "VersionId": it} for key, it in [*versions, marker]]})
    cluster.admin.undo(f"/{s3.bucket}/", then)
    after = s3.list_object_versions()
    assert after["Versions"] == before and [it["Key"] for it in after["DeleteMarkers"]] == ["b"]
    assert (s3.read("a"), s3.read("b", VersionId=versions[3][1])) == (b"\2", b"\3")
    assert cluster.admin.undo(f"/{s3.bucket}/", then).changes == []


def test_if_modified_since_returns_the_restored_page_after_undo(cluster: Cluster, s3: Api) -> None:
    name = f"/{s3.bucket}/a"
    url = cluster.gateway + name
    cluster.admin.put({name: b"good"}, modified={name: 5.0})
    then = time.time()
    assert ask(url).body == s3.read("a") == b"good"
    s3.put("a", b"defaced")
    date = ask(url).headers["last-modified"]
    cluster.admin.undo(name, then)
    assert ask(url, if_modified_since=date).body == s3.read("a", IfModifiedSince=date) == b"good"
    assert code(s3.read, "a", IfModifiedSince=s3.head_object(Key="a")["LastModified"]) == "304"


def test_bulk_deletion_keeps_the_password_of_an_object_that_stays(s3: Api) -> None:
    for key in ("d/_headers", "d/a", "e/_headers"):
        s3.put(key, b"/*\n  Basic-Auth: ann:secret")
    objects = [{"Key": "d/_headers"}, {"Key": "d/a", "ETag": '"other"'}, {"Key": "e/_headers"}]
    assert [it["Key"] for it in s3.delete_objects(Delete={"Objects": objects})["Deleted"]] == ["e/_headers"]
