"""Public buckets, tags, checksums and stored headers as boto3 sees them, on one real cluster with keys."""

import gzip
import hashlib
import json
import os
import random
import zlib
from base64 import b64encode
from collections.abc import Iterator
from contextlib import closing
from glob import glob
from typing import Any

import pytest
import requests
from botocore.exceptions import ClientError

from dws import Site
from dws.protocol.limits import MIB
from dws.protocol.names import reservation_name
from dws.tenancy.records.buckets import BLOCK_ACLS, BLOCK_POLICY, BLOCK_SETTINGS
from tests.support.launcher.cluster import new_name
from tests.support.launcher.launch import Cluster, launch
from tests.support.waiting import WITHIN_S
from tests.web.s3.boto import Api, code, connect, failure
from tests.web.s3.sender import named_sender, separate_gateway, stateless_sender

pytestmark = pytest.mark.slow

DATA = random.Random(0).randbytes(2 * MIB + 5)
PASSWORD = b"/*\n  Basic-Auth: ann:secret\n"
ENABLED = {"Status": "Enabled"}


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Any]:
    with closing(connect(named_sender(cluster, write=["/"]))) as client:
        yield client


@pytest.fixture(scope="module")
def regional_url(cluster: Cluster) -> Iterator[str]:
    with separate_gateway(cluster, "--s3-domain", "s3.example.org", "--s3-region", "eu-1") as url:
        yield url


@pytest.fixture
def regional_client(cluster: Cluster, regional_url: str) -> Iterator[Any]:
    sender = named_sender(cluster, write=["/"])._replace(address=regional_url.removeprefix("http://"))
    with closing(connect(sender)) as client:
        yield client


@pytest.fixture
def s3(client: Any) -> Api:
    api = Api(client, new_name())
    api.create_bucket()
    return api


def fetch(url: str, method: str = "GET", **options: Any) -> requests.Response:
    with requests.Session() as session:
        session.trust_env = False
        return session.request(method, url, timeout=WITHIN_S, **options)


def visit(cluster: Cluster, path: str, **options: Any) -> requests.Response:
    return fetch(f"{cluster.gateway}/{path}", **options)


def statuses(cluster: Cluster, path: str) -> tuple[int, int]:
    """Return what an anonymous reader gets from the S3 gateway and from the HTTP gateway."""
    # Several requests, so that each worker has the result in its cache.
    [over_s3] = {fetch(f"{cluster.s3}/{path}").status_code for _ in range(6)}
    return over_s3, visit(cluster, path).status_code


def policy(bucket: str, prefix: str = "") -> str:
    resource = f"arn:aws:s3:::{bucket}/{prefix}*"
    statement = {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": resource}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


def views(s3: Api) -> tuple[bool, bool]:
    """Return whether the ACL lets everyone read, and whether the policy status is public."""
    grantees = [grant["Grantee"]["Type"] for grant in s3.get_bucket_acl()["Grants"]]
    return "Group" in grantees, s3.get_bucket_policy_status()["PolicyStatus"]["IsPublic"]


def test_policy_and_set_bucket_control_the_same_public_setting(cluster: Cluster, s3: Api) -> None:
    s3.put("a", b"a")
    opens = 2 * [
        lambda: s3.put_bucket_policy(Policy=policy(s3.bucket)),
        lambda: cluster.admin.set_bucket(s3.bucket, public=True),
    ]
    closes = [
        s3.delete_bucket_policy,
        lambda: s3.put_bucket_acl(ACL="private"),
        lambda: cluster.admin.set_bucket(s3.bucket, public=False),
        lambda: s3.put_bucket_acl(AccessControlPolicy={"Grants": []}),
    ]
    for make_public, make_private in zip(opens, closes, strict=True):
        make_public()
        acl = s3.get_bucket_acl()
        s3.put_bucket_acl(AccessControlPolicy={"Grants": acl["Grants"], "Owner": acl["Owner"]})
        assert (statuses(cluster, f"{s3.bucket}/a"), views(s3)) == ((200, 200), (True, True))
        statements = json.loads(s3.get_bucket_policy()["Policy"])["Statement"]
        assert statements[:1] == json.loads(policy(s3.bucket))["Statement"]
        assert cluster.admin.bucket(s3.bucket).public
        make_private()
        assert (statuses(cluster, f"{s3.bucket}/a"), views(s3)) == ((403, 401), (False, False))
        assert code(s3.get_bucket_policy) == "NoSuchBucketPolicy"
    assert "public" in [it.detail for it in cluster.admin.audit_log() if it.target == s3.bucket]


def test_public_bucket_acl_opens_the_listing_and_no_object(cluster: Cluster, client: Any) -> None:
    everyone = 'uri="http://acs.amazonaws.com/groups/global/AllUsers"'
    created, changed = Api(client, new_name()), Api(client, new_name())
    created.create_bucket(ACL="public-read")
    changed.create_bucket()
    changed.put_bucket_acl(GrantRead=everyone)
    for s3 in (created, changed):
        s3.put("explicit", ACL="private")
        s3.put("default")
        assert {statuses(cluster, f"{s3.bucket}/{key}") for key in ("explicit", "default")} == {(403, 401)}
        assert (fetch(f"{cluster.s3}/{s3.bucket}").status_code, views(s3)) == (200, (True, True))
    changed.put_bucket_policy(Policy=policy(changed.bucket))
    changed.put_bucket_acl(ACL="public-read")
    assert statuses(cluster, f"{changed.bucket}/default") == (200, 200)
    assert code(changed.put_object_acl, Key="default", ACL="private") == "NotImplemented"


def test_access_block_refuses_public_acls_and_policies(cluster: Cluster, s3: Api) -> None:
    assert code(s3.get_public_access_block) == "NoSuchPublicAccessBlockConfiguration"
    block = dict.fromkeys(BLOCK_SETTINGS, False) | {BLOCK_ACLS: True, BLOCK_POLICY: True}
    s3.put_public_access_block(PublicAccessBlockConfiguration=block)
    assert s3.get_public_access_block()["PublicAccessBlockConfiguration"] == block
    s3.put("a", ACL="private")
    refusals = {
        code(s3.put_bucket_policy, Policy=policy(s3.bucket)),
        code(s3.put_bucket_acl, ACL="public-read"),
        code(s3.put_object_acl, Key="a", ACL="public-read"),
        code(s3.put, "b", ACL="authenticated-read"),
        code(s3.copy_object, Key="b", CopySource=f"{s3.bucket}/a", ACL="public-read"),
        code(s3.create_multipart_upload, Key="b", ACL="public-read"),
    }
    assert refusals == {"AccessDenied"}
    with closing(connect(stateless_sender(cluster, ("/",)))) as stateless:
        assert code(stateless.delete_public_access_block, Bucket=s3.bucket) == "AccessDenied"
    refused = cluster.command("bucket", "set", s3.bucket, "--public", "--allow-public", check=False)
    assert refused.exit_code and "--clear-access-block" in refused.stderr
    cluster.command("bucket", "set", s3.bucket, "--public", "--clear-access-block")
    assert statuses(cluster, f"{s3.bucket}/a") == (200, 200)


def test_access_block_suspends_a_policy_until_it_is_deleted(cluster: Cluster, s3: Api) -> None:
    s3.put("a")
    s3.put_bucket_policy(Policy=policy(s3.bucket))
    s3.put_public_access_block(PublicAccessBlockConfiguration=dict.fromkeys(BLOCK_SETTINGS, True))
    assert (statuses(cluster, f"{s3.bucket}/a"), views(s3)) == ((403, 401), (False, False))
    assert json.loads(s3.get_bucket_policy()["Policy"]) == json.loads(policy(s3.bucket))
    s3.delete_public_access_block()
    assert statuses(cluster, f"{s3.bucket}/a") == (200, 200)


def test_a_policy_opens_only_its_prefix_and_only_current_versions(cluster: Cluster, s3: Api) -> None:
    s3.put_bucket_versioning(VersioningConfiguration=ENABLED)
    s3.put_bucket_policy(Policy=policy(s3.bucket, "media/"))
    old = s3.put("media/a", b"old")
    s3.put("media/a", DATA, ACL="public-read", Tagging="k=v")
    s3.put("media/b", ACL="private")
    s3.put("secret")
    found = [
        statuses(cluster, f"{s3.bucket}/{key}") for key in ("media/a", "media/b", "media/none", "secret")
    ]
    assert found == [(200, 200), (200, 200), (404, 404), (403, 401)]
    url = f"{cluster.s3}/{s3.bucket}/media"
    response = fetch(f"{url}/a")
    assert response.content == DATA and "x-amz-tagging-count" not in response.headers
    assert fetch(f"{url}/a?versionId={old}").status_code == 403
    assert fetch(f"{url}/a?response-content-type=text/html").status_code == 400
    assert fetch(f"{url}/%2E%2E%2Fsecret").status_code == 400
    assert views(s3) == (False, True)
    assert [len(s3.get_object_acl(Key=key)["Grants"]) for key in ("media/b", "secret")] == [2, 1]
    assert code(s3.put_object_acl, Key="secret", ACL="public-read") == "NotImplemented"
    assert code(s3.create_multipart_upload, Key="media/c", ACL="public") == "InvalidArgument"
    assert code(s3.put, "media/c", GrantRead="id=other") == "NotImplemented"
    assert code(s3.put_bucket_policy, Policy="{" * 30_000) == "MaxMessageLengthExceeded"
    assert json.loads(s3.get_bucket_policy()["Policy"]) == json.loads(policy(s3.bucket, "media/"))


@pytest.mark.parametrize("size_bytes", [300_000, 2_000_000])
def test_policy_that_is_too_large_to_read_ends_public_access(cluster: Cluster, client: Any, size_bytes: int):
    s3 = Api(client, new_name())
    cluster.admin.put({f"/{s3.bucket}/media/a": b""})
    document = policy(s3.bucket, "media/")
    s3.put_bucket_policy(Policy=document)
    with pytest.raises(ClientError, match=r"MaxMessageLengthExceeded.*limit: 20,480.*now no public access"):
        s3.put_bucket_policy(Policy=document.ljust(size_bytes))
    assert statuses(cluster, f"{s3.bucket}/media/a") == (403, 401)


def test_deleting_the_policy_closes_a_folder_without_settings(cluster: Cluster, client: Any) -> None:
    s3 = Api(client, new_name())
    cluster.admin.put({f"/{s3.bucket}/a": b""})
    s3.delete_bucket_policy()
    assert statuses(cluster, f"{s3.bucket}/a") == (403, 401)


def test_readable_bucket_is_never_reported_as_private(cluster: Cluster, client: Any) -> None:
    s3 = Api(client, new_name())
    cluster.admin.put({f"/{s3.bucket}/a": b""})
    reported = s3.get_bucket_policy()["Policy"]
    assert views(s3) == (True, True) and "dws:PublicByDefault" in reported
    s3.put_bucket_policy(Policy=reported)
    assert (statuses(cluster, f"{s3.bucket}/a"), views(s3)) == ((403, 401), (False, False))
    assert code(s3.get_bucket_policy) == "NoSuchBucketPolicy"
    cluster.admin.add_domain(f"{s3.bucket}.example.org", to=f"/{s3.bucket}/www")
    assert views(s3) == (False, True)


def test_a_policy_for_a_prefix_closes_the_rest_of_a_folder(cluster: Cluster, client: Any) -> None:
    s3 = Api(client, new_name())
    cluster.admin.put({f"/{s3.bucket}/a": b""})
    assert statuses(cluster, f"{s3.bucket}/a") == (403, 200)
    s3.put_bucket_policy(Policy=policy(s3.bucket, "media/"))
    assert statuses(cluster, f"{s3.bucket}/a") == (403, 401)


def test_making_a_bucket_public_depends_on_the_key_and_existing_settings(
    cluster: Cluster, client: Any, s3: Api
) -> None:
    assert code(s3.create_bucket, ACL="public-read") == "BucketAlreadyOwnedByYou"
    client.create_bucket(Bucket="closed")
    assert code(client.put_bucket_acl, Bucket="closed", ACL="public-read") == "AccessDenied"
    (made := Api(client, new_name())).create_bucket(ACL="public-read")
    made.create_bucket(ACL="private")
    assert views(made) == (True, True)
    with closing(connect(stateless_sender(cluster, ("/",)))) as stateless:
        assert code(stateless.put_bucket_acl, Bucket=s3.bucket, ACL="public-read") == "AccessDenied"
        assert code(stateless.delete_bucket_policy, Bucket=made.bucket) == "AccessDenied"
        (folder := Api(stateless, new_name())).create_bucket()
        folder.put("a", ACL="public-read-write")
        assert (statuses(cluster, f"{folder.bucket}/a"), views(folder)) == ((403, 200), (True, True))
        folder.put_bucket_policy(Policy=policy(folder.bucket))
        assert statuses(cluster, f"{folder.bucket}/a") == (200, 200)
        folder.delete_object(Key="a")
        folder.delete_bucket()


def test_rule_files_take_effect_only_in_a_site(cluster: Cluster, s3: Api, tmp_path) -> None:
    bucket, admin = s3.bucket, cluster.admin
    s3.put_bucket_policy(Policy=policy(bucket))
    s3.put("2026/a")
    s3.put("2026/_headers", PASSWORD)
    assert statuses(cluster, f"{bucket}/2026/a") == (200, 200)
    assert statuses(cluster, f"{bucket}/2026/_headers") == (403, 404)
    admin.add_domain(host := f"{bucket}.example.org", to=bucket)
    assert statuses(cluster, f"{bucket}/2026/a") == (403, 401)
    admin.remove_domain(host)
    assert statuses(cluster, f"{bucket}/2026/a") == (403, 401)
    admin.set_bucket(bucket, is_site=False, allow_public=True)
    admin.add_domain(host, to=bucket)
    s3.put("_redirects", b"/* https://other.test/ 302!\n")
    assert visit(cluster, "2026/a", headers={"host": host}, allow_redirects=False).status_code == 200
    (tmp_path / "index.html").write_text("home")
    (tmp_path / "_headers").write_bytes(PASSWORD)
    Site(admin, f"/{bucket}").deploy(tmp_path)
    assert statuses(cluster, f"{bucket}/2026/a") == (403, 401)


def test_anonymous_s3_reads_of_app_data_and_password_folders_are_denied(
    cluster: Cluster, s3: Api, tmp_path
) -> None:
    bucket, admin = s3.bucket, cluster.admin
    admin.set_bucket(bucket, public=True, is_site=True)
    for key in ("app/data", "staff/a"):
        s3.put(key)
        assert statuses(cluster, f"{bucket}/{key}") == (200, 200)
    admin.put({reservation_name(f"/{bucket}/app/"): b""})
    s3.put("staff/_headers", PASSWORD)
    (tmp_path / "index.html").write_text("a release without a password")
    Site(admin, f"/{bucket}").deploy(tmp_path, allow_public=True)
    assert [statuses(cluster, f"{bucket}/{key}")[0] for key in ("app/data", "staff/a")] == [403, 403]


@pytest.mark.parametrize("versioning", [None, "enabled"])
def test_s3_write_of_a_rule_file_leaves_no_object_without_its_guard(cluster, s3: Api, versioning) -> None:
    bucket, key = s3.bucket, "staff/_headers"
    cluster.admin.set_bucket(bucket, public=True, is_site=True, versioning=versioning)
    for name, content in {"staff/a": b"a", "other": b"/*\n  X-A: 1", key: PASSWORD}.items():
        s3.put(name, content)

    def multipart() -> None:
        upload = {"Key": key, "UploadId": s3.create_multipart_upload(Key=key)["UploadId"]}
        part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"#")["ETag"]}
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})

    for write in (
        lambda: s3.put(key, b""),
        lambda: s3.copy_object(Key=key, CopySource={"Bucket": bucket, "Key": "other"}),
        lambda: s3.delete_object(Key=key),
        multipart,
    ):
        with pytest.raises(ClientError, match=f"/{bucket}/staff/a"):
            write()
    [error] = s3.delete_objects(Delete={"Objects": [{"Key": key}, {"Key": "other"}]})["Errors"]
    assert (error["Key"], statuses(cluster, f"{bucket}/staff/a")) == (key, (403, 401))

    s3.put(key, b"/*\n  Basic-Auth: bob:other")
    assert s3.read(key).endswith(b"bob:other")
    assert "Errors" not in s3.delete_objects(Delete={"Objects": [{"Key": key}, {"Key": "staff/a"}]})


def test_the_http_gateway_sends_the_stored_headers(cluster: Cluster, s3: Api) -> None:
    s3.put_bucket_policy(Policy=policy(s3.bucket))
    css = b"body { color: red }\n" * 100
    s3.put("a.css", gzip.compress(css), ContentEncoding="gzip", CacheControl="max-age=60")
    response = visit(cluster, f"{s3.bucket}/a.css", headers={"accept-encoding": "br, gzip"})
    assert (response.content, response.headers["cache-control"]) == (css, "max-age=60")
    s3.put("404.html", b"<script>", ContentDisposition="attachment", CacheControl="max-age=60")
    headers = visit(cluster, f"{s3.bucket}/none").headers
    assert (headers["content-disposition"], headers["cache-control"]) == ("attachment", "no-cache")
    for is_site, disposition, kind, served in (
        (False, "inline", "binary/octet-stream", "binary/octet-stream"),
        (False, "inline", "application/octet-stream", "application/octet-stream"),
        (True, "attachment", "binary/octet-stream", "binary/octet-stream"),
        (True, "attachment", "application/octet-stream", "application/octet-stream"),
        (True, "inline", "application/octet-stream", "text/html; charset=utf-8"),
    ):
        cluster.admin.set_bucket(s3.bucket, is_site=is_site)
        s3.put("u.html", b"<script>", ContentType=kind, ContentDisposition=disposition)
        s3.copy_object(Key="copy.html", CopySource=f"{s3.bucket}/u.html")
        headers = visit(cluster, f"{s3.bucket}/copy.html").headers
        assert (headers["content-type"], headers["content-disposition"]) == (served, disposition)


def test_precompressed_variant_is_served_only_in_a_site(cluster: Cluster, s3: Api) -> None:
    s3.put("a.txt", b"mine")
    s3.put("a.txt.gz", gzip.compress(b"mine"))
    for is_site, encoding in ((False, None), (True, "gzip")):
        cluster.admin.set_bucket(s3.bucket, public=True, is_site=is_site)
        response = visit(cluster, f"{s3.bucket}/a.txt", headers={"accept-encoding": "gzip"})
        assert (response.content, response.headers.get("content-encoding")) == (b"mine", encoding)


def test_private_page_overrides_its_stored_cache_control_header(cluster: Cluster, s3: Api) -> None:
    s3.put("a", CacheControl="public, max-age=60")
    token = cluster.admin.create_access_key(new_name(), read=[s3.bucket]).token
    response = visit(cluster, f"{s3.bucket}/a", headers={"authorization": f"Bearer {token}"})
    assert (response.status_code, response.headers["cache-control"]) == (200, "private, no-cache")


def tags_of(s3: Api, key: str, **options: Any) -> dict[str, str]:
    return {it["Key"]: it["Value"] for it in s3.get_object_tagging(Key=key, **options)["TagSet"]}


def tag_set(**tags: str) -> dict[str, Any]:
    return {"TagSet": [{"Key": key, "Value": value} for key, value in tags.items()]}


def test_changing_tags_makes_no_version(s3: Api) -> None:
    s3.put_bucket_versioning(VersioningConfiguration=ENABLED)
    old, new = s3.put("a", Tagging="k=%C3%A4+%26%2B&empty"), s3.put("a", b"new")
    assert tags_of(s3, "a", VersionId=old) == {"k": "ä &+", "empty": ""}
    before = [s3.head_object(Key="a") for _ in range(6)][-1]
    assert s3.put_object_tagging(Key="a", Tagging=tag_set(a="1", b="<"))["VersionId"] == new
    assert {s3.get_object(Key="a")["TagCount"] for _ in range(6)} == {2}
    s3.put_object_tagging(Key="a", VersionId=old, Tagging=tag_set(age="old"))
    s3.put_bucket_tagging(Tagging=tag_set(team="web"))
    assert (tags_of(s3, "a"), tags_of(s3, "a", VersionId=old)) == ({"a": "1", "b": "<"}, {"age": "old"})
    after = s3.head_object(Key="a")
    assert (s3.versions(), after["ETag"], after["LastModified"]) == (
        [new, old],
        before["ETag"],
        before["LastModified"],
    )
    assert s3.get_bucket_tagging()["TagSet"] == tag_set(team="web")["TagSet"]
    s3.delete_bucket_tagging()
    assert code(s3.get_bucket_tagging) == "NoSuchTagSet"
    s3.delete_object_tagging(Key="a")
    assert tags_of(s3, "a") == {}


def test_tags_and_settings_outlast_a_restart_and_a_backup(tmp_path) -> None:
    def check(cluster: Cluster, *old: str) -> None:
        with closing(connect(named_sender(cluster, read=["/"]))) as client:
            s3 = Api(client, "media")
            assert tags_of(s3, "up/a") == {"k": "new"}
            assert [tags_of(s3, "up/a", VersionId=it) for it in old] == [{"k": "old"}] * len(old)
            assert s3.head_object(Key="up/a", PartNumber=2)["ContentLength"] == 2
            assert fetch(f"{cluster.s3}/media/up/a").content == b"abc"
            assert cluster.admin.bucket("media").settings.is_site is None

    with (
        launch(tmp_path / "first") as cluster,
        closing(connect(named_sender(cluster, write=["/"]))) as client,
    ):
        (s3 := Api(client, "media")).create_bucket()
        s3.put_bucket_versioning(VersioningConfiguration=ENABLED)
        s3.put_bucket_policy(Policy=policy("media", "up/"))
        old = s3.put("up/a")
        upload(s3, "up/a", [b"a", b"bc"])
        s3.put_object_tagging(Key="up/a", Tagging=tag_set(k="new"))
        s3.put_object_tagging(Key="up/a", VersionId=old, Tagging=tag_set(k="old"))
        cluster.hosts[0].stop()
        cluster.hosts[0].start()
        check(cluster, old)
        cluster.command("backup", tmp_path / "backup")
        assert "Traceback" not in cluster.output
    with launch(tmp_path / "second") as cluster:
        cluster.command("restore", tmp_path / "backup", "/media/")
        check(cluster)


def test_multipart_object_shares_part_files_and_reads_across_boundaries(cluster: Cluster, s3: Api) -> None:
    parts = [DATA[: MIB + 1], b"small", DATA]
    whole = b"".join(parts)
    s3.put_bucket_policy(Policy=policy(s3.bucket))
    upload(s3, "joined", parts)
    s3.copy_object(Key="copy", CopySource=f"{s3.bucket}/joined")
    # On each of two servers, the part, the object and its copy share the file.
    fragments = glob(f"{cluster.directory}/**/pages/*/*/*-{len(whole):010x}", recursive=True)
    assert [os.stat(file).st_nlink for file in fragments] == [3] * 4
    for key in ("joined", "copy"):
        assert s3.read(key) == visit(cluster, f"{s3.bucket}/{key}").content == whole
        ranged = visit(cluster, f"{s3.bucket}/{key}", headers={"Range": f"bytes={MIB}-{MIB + 9}"})
        assert ranged.content == whole[MIB : MIB + 10]


def test_tags_apply_to_copies_and_multipart_uploads_and_are_validated(s3: Api) -> None:
    s3.put("a", Tagging="k=v")
    source = {"CopySource": f"{s3.bucket}/a"}
    s3.copy_object(Key="kept", MetadataDirective="REPLACE", **source)
    s3.copy_object(Key="replaced", TaggingDirective="REPLACE", Tagging="n=1", **source)
    upload(s3, "joined", [b"a"], Tagging="m=2")
    assert [tags_of(s3, key) for key in ("kept", "replaced", "joined")] == [
        {"k": "v"},
        {"n": "1"},
        {"m": "2"},
    ]
    for tagging in ("a=1&a=2", "&".join("abcdefghijk"), f"{'k' * 129}=v", "k=%00", "k=%FF"):
        assert code(s3.put, "b", Tagging=tagging) == "InvalidTag"
    largest = tag_set(**{letter * 128: "v" * 256 for letter in "abcdefghij"})
    assert code(s3.put_object_tagging, Key="a", Tagging=largest) == "MetadataTooLarge"
    assert "together (limit" in failure(s3.put_bucket_tagging, Tagging=largest)["Message"]
    assert code(s3.put_object_tagging, Key="b", Tagging=tag_set()) == "NoSuchKey"


def upload(s3: Api, key: str, bodies: list[bytes], **options: Any) -> Any:
    at = {"Key": key, "UploadId": s3.create_multipart_upload(Key=key, **options)["UploadId"]}
    for number, body in enumerate(bodies, 1):
        s3.upload_part(**at, PartNumber=number, Body=body)
    parts = [
        {name: it[name] for name in it if name not in ("Size", "LastModified")}
        for it in s3.list_parts(**at)["Parts"]
    ]
    return s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})


def sha256(data: bytes) -> str:
    return b64encode(hashlib.sha256(data).digest()).decode()


def crc32(data: bytes) -> str:
    return b64encode(zlib.crc32(data).to_bytes(4)).decode()


def test_a_composite_checksum_and_the_parts_are_kept(s3: Api) -> None:
    bodies = [DATA[:MIB], DATA[MIB : 2 * MIB], DATA[2 * MIB :]]
    composite = sha256(b"".join(hashlib.sha256(body).digest() for body in bodies))
    done = upload(s3, "a", bodies, ChecksumAlgorithm="SHA256")
    for found in (done, s3.head_object(Key="a", ChecksumMode="ENABLED")):
        assert (found["ChecksumSHA256"], found["ChecksumType"]) == (f"{composite}-3", "COMPOSITE")
    for number, body in enumerate(bodies, 1):
        part = s3.get_object(Key="a", PartNumber=number, ChecksumMode="ENABLED")
        assert (part["Body"].read(), part["PartsCount"], part["ChecksumSHA256"]) == (body, 3, sha256(body))
    assert s3.head_object(Key="a", PartNumber=3)["ContentLength"] == 5
    assert code(s3.get_object, Key="a", PartNumber=4) == "InvalidPartNumber"
    assert code(s3.get_object, Key="a", PartNumber=1, Range="bytes=0-1") == "InvalidRequest"
    asked = ["ETag", "Checksum", "ObjectParts", "ObjectSize"]
    found = s3.get_object_attributes(Key="a", ObjectAttributes=asked, PartNumberMarker=1, MaxParts=1)
    assert (f'"{found["ETag"]}"', found["ObjectSize"]) == (done["ETag"], len(DATA))
    assert found["Checksum"] == {"ChecksumSHA256": composite, "ChecksumType": "COMPOSITE"}
    assert found["ObjectParts"] == {
        "TotalPartsCount": 3, "PartNumberMarker": 1, "NextPartNumberMarker": 2, "MaxParts": 1,
        "IsTruncated": True, "Parts": [{"PartNumber": 2, "Size": MIB, "ChecksumSHA256": sha256(bodies[1])}],
    }  # fmt: skip


def test_a_full_object_checksum_also_covers_copied_bytes(s3: Api) -> None:
    s3.put("source", DATA)
    options = {"ChecksumAlgorithm": "CRC32", "ChecksumType": "FULL_OBJECT"}
    at = {"Key": "a", "UploadId": s3.create_multipart_upload(Key="a", **options)["UploadId"]}
    source = {"CopySource": f"{s3.bucket}/source"}
    first = s3.upload_part_copy(**at, **source, PartNumber=1, CopySourceRange=f"bytes=1-{MIB + 1}")[
        "CopyPartResult"
    ]
    assert first["ChecksumCRC32"] == crc32(DATA[1 : MIB + 2])
    second = s3.upload_part(**at, PartNumber=2, Body=b"end")
    parts = [{"PartNumber": number, "ETag": it["ETag"]} for number, it in enumerate((first, second), 1)]
    s3.complete_multipart_upload(**at, MultipartUpload={"Parts": parts})
    found = s3.get_object(Key="a", ChecksumMode="ENABLED")
    assert (found["ChecksumCRC32"], found["ChecksumType"]) == (crc32(found["Body"].read()), "FULL_OBJECT")
    copied = s3.copy_object(Key="b", **source, ChecksumAlgorithm="SHA256")["CopyObjectResult"]
    assert (
        copied["ChecksumSHA256"]
        == s3.head_object(Key="b", ChecksumMode="ENABLED")["ChecksumSHA256"]
        == sha256(DATA)
    )
    assert (
        code(s3.create_multipart_upload, Key="a", **options | {"ChecksumAlgorithm": "SHA1"})
        == "InvalidRequest"
    )
    assert code(s3.complete_multipart_upload, Key="a", UploadId="0" * 32) == "NoSuchUpload"


def test_buckets_are_listed_in_pages_with_their_region(regional_client: Any) -> None:
    client, names = regional_client, [f"b-paged-{number}" for number in range(5)]
    for name in names:
        client.create_bucket(Bucket=name, CreateBucketConfiguration={"LocationConstraint": "eu-1"})
    pages = client.get_paginator("list_buckets").paginate(Prefix="b-paged", PaginationConfig={"PageSize": 2})
    assert [[it["Name"] for it in page["Buckets"]] for page in pages] == [names[:2], names[2:4], names[4:]]
    assert client.list_buckets(BucketRegion="other")["Buckets"] == []
    assert client.get_bucket_location(Bucket=names[0])["LocationConstraint"] == "eu-1"
    assert client.head_bucket(Bucket=names[0])["BucketRegion"] == "eu-1"


def test_cors_rules_round_trip_and_are_deleted_with_their_bucket(s3: Api) -> None:
    rules = [{"ID": "a", "AllowedMethods": ["PUT"], "AllowedOrigins": ["https://a.test"], "MaxAgeSeconds": 0}]
    s3.put_bucket_cors(CORSConfiguration={"CORSRules": rules})
    assert code(s3.put_bucket_cors, CORSConfiguration={"CORSRules": rules * 100}) == "InvalidArgument"
    assert s3.get_bucket_cors()["CORSRules"] == rules
    s3.put_bucket_policy(Policy=policy(s3.bucket, "media/"))
    s3.delete_bucket()
    s3.create_bucket()
    assert (code(s3.get_bucket_cors), views(s3)) == ("NoSuchCORSConfiguration", (False, False))


def test_form_upload_at_a_virtual_host_honours_success_action_fields(regional_url: str, s3: Api) -> None:
    host = f"{s3.bucket}.s3.example.org"

    def post(content: bytes = b"a", **fields: str) -> requests.Response:
        conditions = [
            *({name: value} for name, value in fields.items()),
            ["content-length-range", 0, 2 * MIB],
        ]
        form = s3.client.generate_presigned_post(s3.bucket, "up/${filename}", fields, conditions)["fields"]
        options = {"data": form, "files": {"file": ("a b.html", content)}, "allow_redirects": False}
        return fetch(regional_url, "POST", headers={"host": host}, **options)

    too_large = post(DATA)
    assert b"EntityTooLarge" in too_large.content and s3.list_objects_v2()["KeyCount"] == 0
    assert [post(success_action_status=it).status_code for it in ("200", "204", "404")] == [200, 204, 204]
    created = post(success_action_status="201")
    assert created.status_code == 201 and f"<Location>http://{host}/up/a%20b.html<" in created.text
    redirected = post(DATA[: 2 * MIB], success_action_redirect="https://app.test/ä?a=1#top")
    etag = hashlib.md5(DATA[: 2 * MIB]).hexdigest()
    location = f"https://app.test/%C3%A4?a=1&bucket={s3.bucket}&key=up%2Fa%20b.html&etag=%22{etag}%22#top"
    assert (redirected.status_code, redirected.headers["location"]) == (303, location)
    assert s3.head_object(Key="up/a b.html")["ContentType"] == "binary/octet-stream"
    assert post(success_action_redirect="javascript:alert(1)").status_code == 400
