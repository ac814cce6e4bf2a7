"""Both addressing styles at NAME.localhost, on one real cluster with two S3 worker processes."""

import socket
from contextlib import closing

import pytest

from tests.support.launcher.cluster import new_name
from tests.support.launcher.launch import Cluster
from tests.web.s3.boto import Api, code, connect
from tests.web.s3.sender import Sender, named_sender, stateless_sender

pytestmark = pytest.mark.slow


@pytest.fixture
def root(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Sender:
    """A sender that may write everywhere. All host names resolve to the loopback address."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *args, **more: resolve("127.0.0.1", *args, **more))
    return named_sender(cluster, write=["/"])


def at(name: str, sender: Sender) -> Sender:
    return sender._replace(address=sender.address.replace("127.0.0.1", f"{name}.localhost"))


def keys_in(bucket: str, root: Sender) -> list[str]:
    return root(f"GET /{bucket}").texts("Key")


@pytest.mark.parametrize(("name", "signature"), [("minio", "s3v4"), ("dws", "s3"), ("files.app", "s3v4")])
def test_a_path_style_client_needs_no_setting(
    cluster: Cluster, root: Sender, name: str, signature: str
) -> None:
    bucket = new_name()
    send = at(name, named_sender(cluster, write=[bucket]))
    with closing(connect(send, signature)) as client:
        s3 = Api(client, bucket)
        assert code(s3.head_bucket) == "404"
        s3.create_bucket(CreateBucketConfiguration={"LocationConstraint": "eu-1"})
        s3.put("a/b", b"text")
        assert keys_in(bucket, root) == [it["Key"] for it in s3.list_objects()["Contents"]] == ["a/b"]
        assert [it["Name"] for it in client.list_buckets(MaxBuckets=5)["Buckets"]] == [bucket]
        assert send.unsigned(send.presign(f"GET /{bucket}/a/b")).body == b"text"
        assert send.unsigned(f"GET /{bucket}/a/b").code == "AccessDenied"
        s3.delete_object(Key="a/b")
        s3.delete_bucket()
    assert send.unsigned("GET /_dws/readyz").body == b"ok\n"


@pytest.mark.parametrize("is_named", [True, False])
def test_new_bucket_is_immediately_reachable_at_its_virtual_host(
    cluster: Cluster, root: Sender, is_named: bool
) -> None:
    bucket, other = new_name(), cluster.bucket()
    send = at(bucket, root if is_named else stateless_sender(cluster, write=("/",)))
    keys = ["_dws/livez", *(f"{other}/{number}" for number in range(6))]
    assert {send("GET /a/b").code for _ in keys} == {"NoSuchBucket"}
    assert send("PUT /").code == ""
    for key in keys:
        send(f"PUT /{key}", b"text")
    assert (keys_in(bucket, root), keys_in(other, root)) == (keys, [])
    assert send("GET /_dws/livez").body == b"text"


@pytest.mark.parametrize(
    ("line", "headers"),
    [
        ("HEAD /", {}),
        ("DELETE /", {}),
        ("GET /?list-type=2", {}),
        ("GET /?location", {}),
        ("POST /empty.txt?uploads", {}),
        ("PUT /empty.txt?x-id=PutObject", {}),
        ("PUT /empty.txt", {"x-amz-sdk-checksum-algorithm": "CRC32"}),
        ("PUT /empty.txt", {"x-amz-copy-source": "a/b"}),
        ("PUT /empty.txt/", {"x-amz-meta-a": "b"}),
    ],
)
def test_a_virtual_hosted_request_for_a_missing_bucket_gets_404(
    root: Sender, line: str, headers: dict[str, str]
) -> None:
    assert at("missing", root)(line, b"", headers).status == root("HEAD /empty.txt").status == 404


def test_a_virtual_hosted_write_does_not_reach_the_bucket_in_its_key(cluster: Cluster, root: Sender) -> None:
    other, existing, removed, granted = cluster.bucket(), cluster.bucket(), cluster.bucket(), new_name()
    cluster.admin.remove_bucket(removed)
    limited = named_sender(cluster, write=[other, granted])
    for send, error in [
        (at(existing, limited), "AccessDenied"),
        (at(granted, limited), "NoSuchBucket"),
        (at(removed, root), "NoSuchBucket"),
        (at("missing.s3", root), "NoSuchBucket"),
        (at(f"{existing}.minio", root), "InvalidRequest"),
    ]:
        assert send(f"PUT /{other}/a", b"text").code == error
    assert keys_in(other, root) == []


def test_a_path_style_write_does_not_reach_a_bucket_named_like_the_endpoint(
    cluster: Cluster, root: Sender
) -> None:
    send, bucket = at("minio", root), cluster.bucket()
    assert send("PUT /minio").code == "InvalidRequest"
    cluster.admin.create_bucket("minio")
    try:
        refused = send(f"PUT /{bucket}/a", b"text")
        assert refused.code == "InvalidRequest" and b"--s3-hostname" in refused.body
        assert (send("PUT /a/b").code, keys_in("minio", root)) == ("", ["a/b"])
        send("DELETE /a/b")
    finally:
        cluster.admin.remove_bucket("minio")
    assert (send(f"PUT /{bucket}/a").code, keys_in(bucket, root)) == ("", ["a"])
