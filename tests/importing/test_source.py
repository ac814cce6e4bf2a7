"""Reading an import's source: a real MinIO, with a proxy for faults and for other stores' answers."""

import gzip
import json
import os
import subprocess
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from dws.backup.stores.interface import StoreError, StoreUnavailable
from dws.errors import NotFound
from dws.importing import source_listing
from dws.importing.source import Source, SourceBucket
from dws.importing.source_documents import Labels, SourceVersion, Unreadable, grouped_by_key, parse_page
from tests.backup.s3_proxy import QUICK, Proxy, error
from tests.support.launcher.launch import shared
from tests.support.minio_server import S3Server, minio_server
from tests.support.ports import free_port
from tests.support.waiting import until

slow = pytest.mark.slow
UNTIL = datetime(2090, 1, 1, tzinfo=UTC)
DENIED, UNSUPPORTED = error(403, "AccessDenied"), error(501, "NotImplemented")
VERSIONING = {"VersioningConfiguration": {"Status": "Enabled"}}


@pytest.fixture(scope="module")
def minio(request):
    return shared(request, minio_server)


@pytest.fixture
def proxy(minio: S3Server) -> Iterator[Proxy]:
    with Proxy(minio) as server, server.running():
        yield server


@pytest.fixture
def proxied(proxy: Proxy) -> Iterator[Source]:
    access = replace(proxy.minio.access, endpoint=f"http://127.0.0.1:{proxy.server_port}")
    with closing(Source(access, QUICK._replace(throttled_for_s=60))) as opened:
        yield opened


@pytest.fixture
def bucket(proxy: Proxy, proxied: Source) -> SourceBucket:
    return proxied.bucket(proxy.location.bucket)


def versions_of(bucket: SourceBucket) -> list[SourceVersion]:
    keys = bucket.keys()
    return [version for key in keys for version in key.versions]


def read(bucket: SourceBucket, version: SourceVersion) -> bytes:
    with bucket.open(version) as content:
        return content.read(5) + content.read()


def put(minio: S3Server, bucket: SourceBucket, body: bytes, **parameters: object) -> SourceVersion:
    minio.call(bucket.name, "put_object", Key="object", Body=body, **parameters)
    return versions_of(bucket)[-1]


def listed(entries: str, metadata: str = "", decrypt: bool = False) -> list[SourceVersion]:
    """Parse a listing. Each entry is V or D for its kind, a key, and a digit for its time."""
    body = "".join(
        f"<{kind}><Key>{entry[1]}</Key><VersionId>{entry}</VersionId><IsLatest>false</IsLatest><Size>1</Size>"
        f"<LastModified>2026-01-01T00:00:0{entry[2]}Z</LastModified>{metadata}</{kind}>"
        for entry in entries.split()
        for kind in ["Version" if entry[0] == "V" else "DeleteMarker"]
    )
    page = f"<ListVersionsResult><IsTruncated>false</IsTruncated>{body}</ListVersionsResult>"
    return parse_page(page.encode(), has_versions=True, decrypt=decrypt).versions


@pytest.mark.parametrize(
    ("entries", "expected"),
    [("Va1x Da1 Va1y", "Va1y Da1 Va1x"), ("Da1 Va1", "Va1 Da1"), ("Va3 Va1 Vb1 Da2", "Va1 Da2 Va3 Vb1")],
)
def test_versions_keep_their_order_when_times_tie_or_markers_come_last(entries: str, expected: str) -> None:
    keys = grouped_by_key(listed(entries), "bucket")
    assert [version.version_id for key in keys for version in key.versions] == expected.split()


def test_pages_out_of_order_are_an_error() -> None:
    with pytest.raises(StoreError, match="lists 'a' after 'b'"):
        list(grouped_by_key(listed("Vb1") + listed("Va1"), "bucket"))


@pytest.mark.parametrize(
    ("suffix", "decrypt", "ending"),
    [("", False, "allows that"), ("", True, ""), ("-Customer-Algorithm", True, "(SSE-C)")],
)
def test_encrypted_object_needs_consent(suffix: str, decrypt: bool, ending: str) -> None:
    name = f"X-Amz-Server-Side-Encryption{suffix}"
    (version,) = listed("Va1", f"<Internal/><UserMetadata><{name}>AES256</{name}></UserMetadata>", decrypt)
    assert version.obstacle.endswith(ending) and bool(version.obstacle) == bool(ending)


def test_dead_source_ends_the_run() -> None:
    access = S3Server.at(f"http://127.0.0.1:{free_port()}", "id", "secret").access
    with closing(Source(access, QUICK)) as dead, pytest.raises(StoreUnavailable, match="unreachable"):
        dead.bucket("bucket").open(SourceVersion("key", "null", 0))


@slow
def test_any_key_and_history_is_listed_in_order_across_pages(minio: S3Server, monkeypatch) -> None:
    keys = [
        "a/",
        "a/b",
        "a-b/c",
        "a-b/",
        "a.b",
        "a0",
        "a b+c%41&?#",
        "a/c/",
        "a!/x",
        "é\x01\n",
        "\uff5e",
        "😀",
    ]
    name, expected = minio.bucket(), []
    with minio.client(name) as client:
        client.call("", "put_object", Key="0", Body=b"null")
        expected.append(("0", b"null"))
        client.call("", "put_bucket_versioning", **VERSIONING)
        for key in sorted(["0", *keys]):
            for body in [b""] if key.endswith("/") else [b"one", None, b"two"]:
                if body is None:
                    client.call("", "delete_object", Key=key)
                else:
                    client.call("", "put_object", Key=key, Body=body)
                expected.append((key, body))
    with closing(Source(minio.access)) as direct:
        bucket = direct.bucket(name)
        for page_keys in (1000, 5, 2, 1):
            monkeypatch.setattr(source_listing, "_PAGE_KEYS", page_keys)
            found = [
                (it.key, None if it.is_delete_marker else read(bucket, it)) for it in versions_of(bucket)
            ]
            assert found == expected, page_keys


@slow
def test_content_and_headers_arrive_unchanged(minio: S3Server, bucket: SourceBucket) -> None:
    body = gzip.compress(b"text" * 100)
    # This name makes MinIO's listing with metadata invalid XML.
    version = put(
        minio, bucket, body, ContentEncoding="gzip", Expires=UNTIL, Metadata={"a$b": "c"}, Tagging="k=v"
    )
    assert read(bucket, version) == body
    headers, labels = bucket.details(version)
    assert (headers["expires"], headers["x-amz-meta-a$b"]) == ("Sun, 01 Jan 2090 00:00:00 GMT", "c")
    assert labels.tags == (("k", "v"),)


@slow
def test_listed_tags_are_not_given_to_a_later_upload(minio: S3Server, bucket: SourceBucket) -> None:
    version = put(minio, bucket, b"same", Metadata={"n": "1"}, Tagging="n=1")
    put(minio, bucket, b"same", Metadata={"n": "2"}, Tagging="n=2")
    # The second upload is refused if its date has another second.
    with suppress(Unreadable), bucket.open(version) as content:
        assert content.details.labels.tags == (("n", content.details.headers["x-amz-meta-n"]),)


@slow
def test_download_uses_little_memory(minio: S3Server) -> None:
    with closing(Source(minio.access)) as direct:
        bucket = direct.bucket(minio.bucket())
        version = put(minio, bucket, bytes(16 << 20))
        tracemalloc.start()
        try:
            with bucket.open(version) as content:
                while content.read(100_000):
                    assert tracemalloc.get_traced_memory()[1] < 4 << 20
        finally:
            tracemalloc.stop()
        assert direct.downloaded_bytes == 16 << 20


@slow
def test_download_outlasts_throttling_and_resumes(proxy: Proxy, bucket: SourceBucket) -> None:
    version = put(proxy.minio, bucket, body := os.urandom(600_000))
    proxy.faults.extend([*[error(503, "SlowDown")] * 10, "drop", "truncate", error(500, "InternalError")])
    assert read(bucket, version) == body
    assert "range" in proxy.header_names[-1]


@slow
def test_failure_of_one_object_differs_from_failure_of_the_source(proxy: Proxy, bucket: SourceBucket) -> None:
    version = put(proxy.minio, bucket, b"one")
    reasons = {
        (200, "eno"): "does not match its ETag",
        (200, "longer"): "6 bytes",
        error(403, "InvalidObjectState"): "archived",
        error(500, "InternalError"): "internal error",
        DENIED: "s3:GetObject",
    }
    for fault, reason in reasons.items():
        proxy.rules = {"/object": fault}
        with pytest.raises(Unreadable, match=reason):
            read(bucket, version)
    proxy.rules = {}
    for operation, reason in (("put_object", "changed"), ("delete_object", "deleted")):
        proxy.minio.call(bucket.name, operation, Key="object")
        for ask in (bucket.open, bucket.details):
            with pytest.raises(Unreadable, match=reason):
                ask(version)
    for fault in (error(400, "ExpiredToken"), (404, "no backend"), "drop"):
        proxy.rules = {"": fault}
        with pytest.raises(StoreUnavailable):
            read(bucket, version)


@slow
def test_plain_listing_notes_that_it_may_lack_versions(proxy: Proxy, bucket: SourceBucket) -> None:
    proxy.rules = {"versions=": UNSUPPORTED}
    assert read(bucket, put(proxy.minio, bucket, b"one")) == b"one"
    proxy.minio.call(bucket.name, "put_bucket_versioning", **VERSIONING)
    proxy.rules = {"versions=": DENIED}
    assert versions_of(bucket) and bucket.hides_versions


@slow
def test_changed_labels_are_seen_with_and_without_listed_metadata(proxy: Proxy, proxied: Source) -> None:
    bucket = proxied.bucket(proxy.minio.bucket(lock_days=1))
    lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": UNTIL.replace(year=2080)}
    put(proxy.minio, bucket, b"", ChecksumAlgorithm="CRC32", ObjectLockLegalHoldStatus="OFF", **lock)
    with proxy.minio.client(bucket.name) as client:
        client.call(
            "", "put_object_tagging", Key="object", Tagging={"TagSet": [{"Key": "a b", "Value": "+="}]}
        )
        client.call("", "put_object_legal_hold", Key="object", LegalHold={"Status": "ON"})
        client.call(
            "",
            "put_object_retention",
            Key="object",
            Retention={"Mode": "GOVERNANCE", "RetainUntilDate": UNTIL},
        )
    expected = Labels((("a b", "+="),), "GOVERNANCE", UNTIL.timestamp(), True)
    proxy.header_names.clear()
    assert bucket.labels(*versions_of(bucket)) == expected
    assert len(proxy.header_names) == 1
    proxy.rules = {"metadata=": UNSUPPORTED}
    assert bucket.labels(*versions_of(bucket)) == expected


@slow
def test_missing_permission_for_tags_or_locks_is_noticed(minio: S3Server, tmp_path) -> None:
    name = minio.bucket(lock_days=1)
    for key, tags in (("locked", ""), ("tagged", "a=b")):
        minio.call(name, "put_object", Key=key, Tagging=tags, ChecksumAlgorithm="CRC32")
    allowed = {"Effect": "Allow", "Action": ["s3:ListBucket", "s3:GetObject"], "Resource": "arn:aws:s3:::*"}
    (policy := tmp_path / "policy").write_text(json.dumps({"Version": "2012-10-17", "Statement": [allowed]}))
    alias = minio.access.endpoint.replace("//", f"//root:{minio.access.secret_access_key}@")
    command = "mc admin user svcacct add old root --access-key reader --secret-key reader-secret --policy"
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "MC_HOST_old": alias}
    subprocess.run([*command.split(), policy], env=environment, check=True, timeout=60)
    with closing(Source(S3Server.at(minio.access.endpoint, "reader", "reader-secret").access)) as limited:
        bucket = limited.bucket(name)
        locked, tagged = versions_of(bucket)
        assert bucket.labels(locked).retention_mode == "COMPLIANCE"
        for version in (tagged, locked._replace(listed_labels=None)):
            assert bucket.labels(version).is_partial and read(bucket, version) == b""
        assert bucket.hidden_labels == {"tagging", "retention", "legal-hold"}


@slow
def test_absent_setting_differs_from_absent_bucket(proxied: Source, bucket: SourceBucket) -> None:
    for name in ("object-lock", "lifecycle", "cors", "tagging", "policy", "website", "publicAccessBlock"):
        assert bucket.setting(name) is None
    assert bucket.name in proxied.listing().created_at
    with pytest.raises(NotFound, match="s3://absent does not exist"):
        versions_of(proxied.bucket("absent"))


@slow
def test_keys_that_minio_hides_below_an_object_are_noticed(tmp_path) -> None:
    with (
        minio_server(tmp_path, MINIO_SCANNER_SPEED="fastest") as minio,
        closing(Source(minio.access)) as opened,
    ):
        plain, hiding = opened.bucket(minio.bucket()), opened.bucket(minio.bucket())
        for bucket, keys in ((plain, "a/ a/b"), (hiding, "a a/b")):
            for key in keys.split():
                minio.call(bucket.name, "put_object", Key=key, Body=b"")
        assert (len(versions_of(plain)), len(versions_of(hiding))) == (2, 1)
        assert hiding.hides("a/b") and not hiding.hides("a/c")
        said = until(lambda: hiding.hidden_keys(pytest.fail), "MinIO has counted", every_s=0.5)
        assert "counted 2 keys, but lists 1" in said and not plain.hidden_keys(pytest.fail)
