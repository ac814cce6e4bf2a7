"""Every header in botocore's model of an upload is kept, enforced or refused, however it is sent."""

import os
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import pytest
from urllib3 import encode_multipart_formdata

from tests.support.launcher.cluster import new_name
from tests.support.launcher.launch import Cluster
from tests.support.waiting import WITHIN_S
from tests.web.s3.boto import Api, connect
from tests.web.s3.sender import Response, Sender, named_sender, parts_xml

pytestmark = pytest.mark.slow

Headers = dict[str, str]

KEPT = {
    "cache-control": "max-age=5",
    "content-disposition": "attachment",
    "content-encoding": "br",
    "content-language": "de",
    "content-type": "text/csv",
    "expires": "Thu, 01 Jan 2099 00:00:00 GMT",
    "x-amz-meta-a": "b",
    "x-amz-object-lock-legal-hold": "ON",
    "x-amz-object-lock-mode": "GOVERNANCE",
    "x-amz-object-lock-retain-until-date": "2099-01-01T00:00:00.000Z",
    "x-amz-storage-class": "STANDARD_IA",
    "x-amz-website-redirect-location": "/new.html",
}
#: These have a valid value in the test of the kept headers. dws charges nobody, so any payer is fine.
ACCEPTED = {"x-amz-tagging": "a=b", "x-amz-request-payer": "requester"}
#: Values that must make an upload fail. For every other header, the value "wrong" must do so.
FAILING = {
    "if-none-match": "*",
    "x-amz-copy-source-if-none-match": "*",
    "content-md5": b64encode(bytes(16)).decode(),
}


@pytest.fixture(scope="module")
def send(cluster: Cluster) -> Sender:
    return named_sender(cluster, admin=True)


@pytest.fixture
def s3(send: Sender) -> Iterator[Api]:
    with closing(connect(send)) as client:
        api = Api(client, new_name())
        api.create_bucket(ObjectLockEnabledForBucket=True)
        api.put("source", b"new", ChecksumAlgorithm="CRC32")
        yield api


def put(send: Sender, s3: Api, headers: Headers) -> Response:
    return send(f"PUT /{s3.bucket}/a", b"new", headers)


def presigned(send: Sender, s3: Api, headers: Headers) -> Response:
    return send.unsigned(send.presign(f"PUT /{s3.bucket}/a?{urlencode(headers, quote_via=quote)}"), b"new")


def form(send: Sender, s3: Api, headers: Headers) -> Response:
    conditions = [{name: value} for name, value in headers.items()]
    fields = s3.generate_presigned_post(Key="a", Fields=dict(headers), Conditions=conditions)["fields"]
    body, kind = encode_multipart_formdata(fields | {"file": ("a", b"new")})
    return send.unsigned(f"POST /{s3.bucket}", body, {"content-type": kind})


def copy(send: Sender, s3: Api, headers: Headers) -> Response:
    replace = {"x-amz-metadata-directive": "REPLACE", "x-amz-tagging-directive": "REPLACE"}
    return send(f"PUT /{s3.bucket}/a", b"", {"x-amz-copy-source": f"{s3.bucket}/source"} | replace | headers)


def multipart(send: Sender, s3: Api, headers: Headers) -> Response:
    if (started := send(f"POST /{s3.bucket}/a?uploads", b"", headers)).code:
        return started
    upload = f"/{s3.bucket}/a?uploadId={started.texts('UploadId')[0]}"
    return send(f"POST {upload}", parts_xml(send(f"PUT {upload}&partNumber=1", b"new").etag))


Upload = Callable[[Sender, Api, Headers], Response]
OPERATIONS = {
    put: "PutObject", presigned: "PutObject", form: "PutObject", copy: "CopyObject",
    multipart: "CreateMultipartUpload",
}  # fmt: skip


def modelled_headers(s3: Api, upload: Upload) -> set[str]:
    members = s3.client.meta.service_model.operation_model(OPERATIONS[upload]).input_shape.members.values()
    return {
        it.serialization["name"].lower() for it in members if it.serialization.get("location") == "header"
    }


def head(s3: Api) -> Any:
    return s3.head_object(Key="a", ChecksumMode="ENABLED")["ResponseMetadata"]["HTTPHeaders"]


@pytest.mark.parametrize("upload", OPERATIONS)
def test_an_object_keeps_its_headers(send: Sender, s3: Api, upload: Upload) -> None:
    [algorithm] = modelled_headers(s3, upload) & {"x-amz-checksum-algorithm", "x-amz-sdk-checksum-algorithm"}
    assert upload(send, s3, KEPT | ACCEPTED | {algorithm: "SHA256"}).code == ""
    found = head(s3)
    assert {name: found.get(name) for name in KEPT} == KEPT
    assert found["x-amz-tagging-count"] == "1" and "x-amz-checksum-sha256" in found


@pytest.mark.parametrize("upload", OPERATIONS)
def test_every_other_header_is_enforced_or_refused(send: Sender, s3: Api, upload: Upload) -> None:
    s3.put("a", b"old")
    names = modelled_headers(s3, upload) - {*KEPT, *ACCEPTED, "content-length"} | {"x-amz-future-feature"}
    codes = {name: upload(send, s3, {name: FAILING.get(name, "wrong")}).code for name in names}
    assert [name for name in names if codes[name] in ("", "InternalError", "SignatureDoesNotMatch")] == []
    assert (codes["x-amz-future-feature"], s3.read("a")) == ("NotImplemented", b"old")


def test_a_part_cannot_ask_for_encryption(send: Sender, s3: Api) -> None:
    line = f"PUT {send.start_upload(f'/{s3.bucket}/a')}&partNumber=1"
    assert send(line, b"a", {"x-amz-server-side-encryption-customer-key": "k"}).code == "NotImplemented"


def test_a_copy_may_send_back_the_response_headers_of_its_source(send: Sender, s3: Api) -> None:
    s3.put("a", Tagging="a=b", StorageClass="GLACIER")
    found = s3.head_object(Key="a")["ResponseMetadata"]["HTTPHeaders"]
    assert copy(send, s3, {name: found[name] for name in found if name.startswith("x-amz-")}).code == ""


def test_the_expiry_of_a_version_2_url_is_not_an_expires_header(send: Sender, s3: Api) -> None:
    with closing(connect(send, "s3")) as client:
        url = client.generate_presigned_url("put_object", {"Bucket": s3.bucket, "Key": "a"})
    assert send.unsigned(f"PUT {url.partition(send.address)[2]}", b"a").code == ""
    assert "expires" not in head(s3)


def test_a_copy_takes_its_class_and_redirect_only_from_the_request(s3: Api) -> None:
    s3.put("a", StorageClass="ONEZONE_IA", CacheControl="no-cache")
    for options in ({"WebsiteRedirectLocation": "/b"}, {"StorageClass": "STANDARD_IA"}):
        s3.copy_object(Key="a", CopySource=f"{s3.bucket}/a", **options)
        found = s3.head_object(Key="a")
        assert {it: found[it] for it in found.keys() & {"StorageClass", "WebsiteRedirectLocation"}} == options
        assert found["CacheControl"] == "no-cache"


def test_listings_report_the_storage_class(send: Sender, s3: Api) -> None:
    s3.put("a", StorageClass="ONEZONE_IA")
    upload_id = s3.create_multipart_upload(Key="a", StorageClass="ONEZONE_IA")["UploadId"]
    reports = [
        s3.list_objects_v2()["Contents"][0],
        s3.list_object_versions()["Versions"][0],
        s3.get_object_attributes(Key="a", ObjectAttributes=["StorageClass"]),
        s3.list_multipart_uploads()["Uploads"][0],
        s3.list_parts(Key="a", UploadId=upload_id),
    ]
    assert {it["StorageClass"] for it in reports} == {"ONEZONE_IA"}
    assert put(send, s3, {"x-amz-storage-class": "<cold>"}).code == "InvalidStorageClass"


@pytest.mark.parametrize(("command", "key"), [("sync", ""), ("cp", "a")])
def test_aws_cli_downloads_an_object_of_an_archive_class(
    send: Sender, s3: Api, tmp_path: Path, command: str, key: str
) -> None:
    pytest.importorskip("awscli")
    s3.put("a", b"cold", StorageClass="DEEP_ARCHIVE")
    assert head(s3)["x-amz-storage-class"] == "DEEP_ARCHIVE"
    environment = {
        "PATH": os.environ["PATH"], "HOME": str(tmp_path), "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ACCESS_KEY_ID": send.credentials.access_key,
        "AWS_SECRET_ACCESS_KEY": send.credentials.secret_key,
    }  # fmt: skip
    aws = [sys.executable, "-m", "awscli", "--endpoint-url", f"http://{send.address}", "s3", command]
    subprocess.run([*aws, f"s3://{s3.bucket}/{key}", tmp_path], env=environment, timeout=WITHIN_S, check=True)
    assert (tmp_path / "a").read_bytes() == b"cold"
