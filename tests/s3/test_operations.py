"""The operations as boto3 sees them, on one real cluster. Each test has a bucket of its own."""

import hashlib
import random
import secrets
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Any

import psutil
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

import dws
from dws.limits import MIB
from dws.s3.names import PARTS, UPLOADS
from tests.http.real_cluster import RealCluster, eventually

pytestmark = pytest.mark.slow

DATA = random.Random(0).randbytes(3 * MIB + 5)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    with RealCluster(tmp_path_factory.mktemp("s3") / "data", "--s3-port", "0", site=None) as cluster:
        yield cluster


@pytest.fixture
def s3(cluster: RealCluster) -> Iterator[Any]:
    with connect(cluster) as client:
        yield client


def connect(cluster: RealCluster) -> closing[Any]:
    import boto3  # not installed where the fast tests are collected

    client = boto3.client(
        "s3", endpoint_url=cluster.node("s3")["endpoint"], region_name="dws", aws_access_key_id="any",
        aws_secret_access_key="any", config=Config(proxies={}),
    )  # fmt: skip
    return closing(client)


@pytest.fixture
def pages(cluster: RealCluster) -> Iterator[dws.Client]:
    with dws.connect(cluster.endpoint) as client:
        yield client


@pytest.fixture
def bucket(s3: Any) -> str:
    s3.create_bucket(Bucket=(name := secrets.token_hex(8)))
    return name


@pytest.fixture
def at(bucket: str) -> dict[str, str]:
    return {"Bucket": bucket, "Key": "a b+ä&%41/<c>.css"}


@contextmanager
def refused(code: str) -> Iterator[None]:
    with pytest.raises(ClientError) as caught:
        yield
    assert caught.value.response["Error"]["Code"] == code


def visit(cluster: RealCluster, path: str, method: str = "GET") -> tuple[int, str, bytes]:
    url = cluster.gateway + path
    for _ in range(3):
        _, _, host, rest = url.split("/", 3)
        with closing(HTTPConnection(host, timeout=60)) as connection:
            connection.request(method, f"/{rest}")
            answer = connection.getresponse()
            if not (url := answer.getheader("location", "")):
                return answer.status, answer.getheader("content-type", ""), answer.read()
    raise AssertionError(f"{path} leads on and on")


def test_releases_are_no_objects(s3: Any, pages: dws.Client, bucket: str) -> None:
    hidden = [f"_dws-releases/blobs/{number}" for number in range(5)]
    pages.put({f"/{bucket}/{key}": b"" for key in ["A", *hidden, "z"]})
    for delimiter in ("", "/"):
        listings = s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Delimiter=delimiter, MaxKeys=2)
        whole = listings.build_full_result()
        assert [each["Key"] for each in whole["Contents"]] == ["A", "z"] and not whole.get("CommonPrefixes")
    for call in (s3.get_object, s3.put_object, s3.delete_object):
        with refused("InvalidArgument"):
            call(Bucket=bucket, Key=hidden[0])


def test_the_life_of_a_bucket(s3: Any, bucket: str, at: dict[str, str]) -> None:
    s3.create_bucket(Bucket=bucket)
    assert {bucket, "_dws"} & {each["Name"] for each in s3.list_buckets()["Buckets"]} == {bucket}
    s3.put_object(**at)
    with refused("BucketNotEmpty"):
        s3.delete_bucket(Bucket=bucket)
    s3.delete_object(**at)
    with refused("NoSuchKey"):
        s3.get_object(**at)
    s3.delete_bucket(Bucket=bucket)
    for call in (s3.put_object, s3.get_object, s3.delete_object):
        with refused("NoSuchBucket"):
            call(**at)
    with refused("NoSuchBucket"):
        s3.list_objects_v2(Bucket=bucket)
    with refused("InvalidBucketName"):
        s3.create_bucket(Bucket="No_Name")


@pytest.mark.parametrize("size", [0, 4096, MIB, len(DATA)])
def test_an_object_comes_back_as_it_was_put(s3: Any, at: dict[str, str], size: int) -> None:
    body, said = DATA[:size], {"Metadata": {"mtime": "1.5"}, "ContentType": "a/b", "ContentEncoding": "gzip"}
    put = s3.put_object(**at, Body=body, **said)
    got = s3.get_object(**at)
    assert got["Body"].read() == body
    assert put["ETag"] == got["ETag"] == f'"{hashlib.md5(body).hexdigest()}"'
    assert put["ChecksumCRC32"] == got["ChecksumCRC32"]
    assert (said | {"ContentLength": size}).items() <= s3.head_object(**at).items()
    for asked, part in {"0-": body, "-7": body[-7:], f"0-{MIB}": body[: MIB + 1]}.items():
        assert s3.get_object(**at, Range=f"bytes={asked}")["Body"].read() == part
    with refused("InvalidRange"):
        s3.get_object(**at, Range=f"bytes={size + 1}-")


def test_pages_are_objects_and_objects_pages(cluster: RealCluster, s3: Any, pages: dws.Client) -> None:
    pages.put({"/js/a.js": b"page"}, extras={"/js/a.js": {"etag": "<", "set-cookie": "a", "expires": "\n"}})
    got = s3.get_object(Bucket="js", Key="a.js")
    assert (got["Body"].read(), got["ContentType"]) == (b"page", "text/javascript")
    assert "set-cookie" not in got["ResponseMetadata"]["HTTPHeaders"]
    s3.delete_object(Bucket="js", Key="a.js", IfMatch=got["ETag"])
    s3.put_object(Bucket="js", Key="index.html", Body=b"object", ContentType="binary/octet-stream")
    assert visit(cluster, "/js/") == (200, "text/html; charset=utf-8", b"object")


def test_the_same_bytes_again_have_a_new_time(s3: Any, pages: dws.Client, at: dict[str, str]) -> None:
    times = set()
    for _ in range(3):
        s3.put_object(**at, Body=b"same")
        times |= {record.modified for record in pages.list(f"/{at['Bucket']}/")}
    assert len(times) == 3


def test_conditions(s3: Any, at: dict[str, str]) -> None:
    with refused("NoSuchKey"):
        s3.put_object(**at, IfMatch="*")
    with ThreadPoolExecutor(6) as pool:
        tries = [pool.submit(s3.put_object, **at, Body=b"lock", IfNoneMatch="*") for _ in range(6)]
    [etag] = [each.result()["ETag"] for each in tries if "PreconditionFailed" not in str(each.exception())]
    with refused("304"):
        s3.get_object(**at, IfNoneMatch=etag)
    s3.put_object(**at, Body=b"next", IfMatch=etag.strip('"'))
    for call in (s3.put_object, s3.get_object, s3.delete_object):
        with refused("PreconditionFailed"):
            call(**at, IfMatch=etag)
    assert s3.get_object(**at)["Body"].read() == b"next"


def test_head_and_bytes_are_of_one_version(s3: Any, at: dict[str, str]) -> None:
    def replace_and_read(number: int) -> bool:
        s3.put_object(**at, Body=b"%d" % number, Metadata={"number": str(number)})
        got = s3.get_object(**at)
        return bool(got["Body"].read().decode() == got["Metadata"]["number"])

    with ThreadPoolExecutor(6) as pool:
        assert all(pool.map(replace_and_read, range(60)))


def test_an_object_that_is_read_often_is_never_old(s3: Any, pages: dws.Client, bucket: str) -> None:
    for text in ("first", "second"):
        pages.put({f"/{bucket}/a": b"same"}, extras={f"/{bucket}/a": {"x-amz-meta-a": text}})
        assert {s3.head_object(Bucket=bucket, Key="a")["Metadata"]["a"] for _ in range(10)} == {text}
    pages.remove([f"/{bucket}/a"])
    with refused("NoSuchKey"):
        s3.get_object(Bucket=bucket, Key="a")


def test_listings_page_by_page_and_deleting_many(s3: Any, bucket: str) -> None:
    keys = ["a", "a b+%", "a/", "a/ ", "a/b", "a/c/d", "a0", "b/<&>", "ä", "\U0010ffff"]
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key)
    expected = {
        ("", ""): keys,
        ("", "/"): ["a", "a b+%", "a/", "a0", "b/", "ä", "\U0010ffff"],
        ("a/", "/"): ["a/", "a/ ", "a/b", "a/c/"],
        ("a/", "c"): ["a/", "a/ ", "a/b", "a/c"],
        ("n" * 2000, "/"): [],
    }
    for form in ("list_objects", "list_objects_v2", "list_object_versions"):
        for (prefix, delimiter), names in expected.items():
            found = s3.get_paginator(form).paginate(
                Bucket=bucket, Prefix=prefix, Delimiter=delimiter, PaginationConfig={"PageSize": 1}
            )
            told = found.search("[Contents[].Key, Versions[].Key, CommonPrefixes[].Prefix][]")
            assert list(filter(None, told)) == names, form
    assert s3.list_objects_v2(Bucket=bucket, MaxKeys=0)["KeyCount"] == 0
    with refused("InvalidArgument"):
        s3.list_objects_v2(Bucket=bucket, ContinuationToken="?")
    told = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in [*keys, "../x"]]})
    assert [each["Key"] for each in told["Deleted"]] == keys
    assert [each["Code"] for each in told["Errors"]] == ["InvalidArgument"]
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0


def test_what_dws_has_not_changes_nothing(s3: Any, bucket: str, at: dict[str, str]) -> None:
    s3.delete_bucket_lifecycle(Bucket=bucket)
    s3.put_object(**at, Body=b"kept", ACL="private")
    assert "Status" not in s3.get_bucket_versioning(Bucket=bucket)
    assert s3.get_object_tagging(**at)["TagSet"] == []
    assert s3.get_object_acl(**at)["Grants"][0]["Permission"] == "FULL_CONTROL"
    s3.delete_object_tagging(**at)
    with refused("NoSuchBucketPolicy"):
        s3.get_bucket_policy(Bucket=bucket)
    with refused("NotImplemented"):
        s3.put_object_acl(**at, ACL="private")
    with refused("NotImplemented"):
        s3.rename_object(**at, RenameSource="other")
    with refused("NoSuchVersion"):
        s3.delete_object(**at, VersionId="3")
    assert s3.get_object(**at)["Body"].read() == b"kept"


@pytest.mark.parametrize("size", [0, len(DATA)])
def test_copies(s3: Any, at: dict[str, str], size: int) -> None:
    etag, to = s3.put_object(**at, Body=DATA[:size], Metadata={"a": "1"})["ETag"], at | {"Key": "copy"}
    with refused("PreconditionFailed"):
        s3.copy_object(**to, CopySource=at, CopySourceIfNoneMatch=etag)
    with refused("InvalidRequest"):
        s3.copy_object(**at, CopySource=at)
    s3.copy_object(**to, CopySource=at, CopySourceIfMatch=etag)
    s3.copy_object(**at, CopySource=at, MetadataDirective="REPLACE", Metadata={"b": "2"})
    for where, metadata in ((to, {"a": "1"}), (at, {"b": "2"})):
        got = s3.get_object(**where)
        assert got["Body"].read() == DATA[:size]
        assert (got["ETag"], got["Metadata"], got["ContentType"]) == (etag, metadata, "text/css")


def test_an_upload_in_parts(s3: Any, pages: dws.Client, bucket: str, at: dict[str, str]) -> None:
    s3.put_object(**at, Body=b"0123456789")
    upload = at | {"UploadId": s3.create_multipart_upload(**at, Metadata={"a": "1"})["UploadId"]}
    replaced = s3.upload_part(**upload, PartNumber=1, Body=b"replaced")["ETag"]
    for number, body in {10_000: b"left out", 10: b"", 1: DATA}.items():
        s3.upload_part(**upload, PartNumber=number, Body=body)
    s3.upload_part_copy(**upload, PartNumber=2, CopySource=at, CopySourceRange="bytes=2-4")
    listed = s3.get_paginator("list_parts").paginate(**upload, PaginationConfig={"PageSize": 3})
    parts = list(listed.search("Parts[].{PartNumber: PartNumber, ETag: ETag}"))[:-1]
    for number in (1, 3):
        with refused("InvalidPart"):
            wrong = [{"PartNumber": number, "ETag": replaced}]
            s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": wrong})
    complete = upload | {"MultipartUpload": {"Parts": parts}}
    with refused("PreconditionFailed"):
        s3.complete_multipart_upload(**complete, IfNoneMatch="*")
    assert s3.get_object(**at)["Body"].read() == b"0123456789"

    with ThreadPoolExecutor(2) as pool:
        [etag] = set(pool.map(lambda _: s3.complete_multipart_upload(**complete)["ETag"], range(3)))
    got = s3.get_object(**at)
    assert got["Body"].read() == DATA + b"234"
    assert (got["ETag"], got["Metadata"], got["ContentType"]) == (etag, {"a": "1"}, "text/css")
    assert [record.expires for record in pages.list("/") if f"/{bucket}/" in record.name] == [0]


def test_an_upload_in_parts_outlives_its_door(cluster: RealCluster, s3: Any, at: dict[str, str]) -> None:
    upload = at | {"UploadId": s3.create_multipart_upload(**at, Metadata={"a": "1"})["UploadId"]}
    first = s3.upload_part(**upload, PartNumber=1, Body=DATA)["ETag"]
    psutil.Process(killed := cluster.node("s3")["pid"]).kill()

    def is_back() -> bool:
        door = cluster.node("s3")
        return door["pid"] != killed and bool(door["endpoint"])

    eventually(is_back, "the door is started again")
    with connect(cluster) as again:
        second = again.upload_part(**upload, PartNumber=2, Body=b"end")["ETag"]
        parts = [{"PartNumber": 1, "ETag": first}, {"PartNumber": 2, "ETag": second}]
        again.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
        got = again.get_object(**at)
        assert (got["Body"].read(), got["Metadata"]) == (DATA + b"end", {"a": "1"})


def test_parts_are_hidden_and_end(
    cluster: RealCluster, s3: Any, pages: dws.Client, bucket: str, at: dict[str, str]
) -> None:
    upload = at | {"UploadId": s3.create_multipart_upload(**at)["UploadId"]}
    s3.upload_part(**upload, PartNumber=1, Body=b"part")
    [marker], [part] = pages.list(UPLOADS + bucket), pages.list(PARTS + bucket)
    assert marker.expires == part.expires == pytest.approx(time.time() + 7 * 86_400, abs=3_600)
    assert s3.list_objects_v2(Bucket=bucket)["KeyCount"] == 0
    assert [visit(cluster, part.name, method)[0] for method in ("GET", "PUT", "DELETE")] == [404, 405, 405]
    with refused("InvalidBucketName"):
        s3.copy_object(**at, CopySource=part.name)
    for other in ({"Key": "other"}, {"UploadId": "../x"}):
        with refused("NoSuchUpload"):
            s3.list_parts(**upload | other)
    s3.abort_multipart_upload(**upload)
    assert pages.stat([marker.name, part.name]) == [None, None]
    with refused("NoSuchUpload"):
        s3.upload_part(**upload, PartNumber=1)


def test_uploads_are_listed_by_key_and_go_with_their_bucket(s3: Any, pages: dws.Client, bucket: str) -> None:
    ids = [s3.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"] for key in ("c", "a/b", "a/b")]

    def listed(**asked: str) -> list[str]:
        paginator = s3.get_paginator("list_multipart_uploads")
        found = paginator.paginate(Bucket=bucket, PaginationConfig={"PageSize": 1}, **asked)
        return list(filter(None, found.search("[Uploads[].UploadId, CommonPrefixes[].Prefix][]")))

    assert listed() == [*ids[1:], ids[0]]
    assert listed(Prefix="a/b") == ids[1:]
    assert listed(Delimiter="/") == ["a/", ids[0]]
    s3.delete_bucket(Bucket=bucket)
    assert not list(pages.list(UPLOADS + bucket))
