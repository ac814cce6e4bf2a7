"""Imports from a real SeaweedFS and a real Garage."""

import json
import random
from contextlib import closing

import pytest

from dws.importing import source_listing
from dws.importing.source import Source
from tests.importing.answers import admin_of
from tests.importing.real_stores import garage_server, seaweedfs_server
from tests.support.launcher.cluster import new_name
from tests.support.minio_server import S3Server

pytestmark = [pytest.mark.slow, pytest.mark.release]
#: SeaweedFS stores this in two chunks, and lists an ETag that it does not send.
LARGE = bytes(9 << 20)


def fill_randomly(s3, bucket, rng, is_versioned):
    """Write names whose order by folder differs from their order by bytes. Return the version ids by key."""

    def name():
        return "a" + "".join(rng.choices("a-. +0z", k=rng.randrange(3)))

    keys = sorted({"/".join(name() for _ in range(rng.randint(1, 3))) for _ in range(60)})
    # Without versioning, SeaweedFS cannot store an object that has a folder's name.
    files = [key for key in keys if not any(it.startswith(f"{key}/") for it in keys)]
    ids = {key: ["null"] for key in (files[::3] if is_versioned else files)}
    for key in ids:
        s3.put_object(Bucket=bucket, Key=key, Body=b"0")
    if is_versioned:
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        for key in rng.choices(files, k=120):
            write = s3.delete_object if key in ids and rng.random() < 0.4 else s3.put_object
            ids.setdefault(key, []).append(write(Bucket=bucket, Key=key)["VersionId"])
    return ids


@pytest.fixture(scope="module")
def seaweedfs(tmp_path_factory):
    with seaweedfs_server(tmp_path_factory.mktemp("seaweedfs")) as server:
        yield server


@pytest.fixture(scope="module")
def garage(tmp_path_factory):
    with garage_server(tmp_path_factory.mktemp("garage")) as server:
        yield server


@pytest.fixture
def server(request, seaweedfs, garage):
    return {"seaweedfs": seaweedfs, "garage": garage}[request.param]


@pytest.mark.parametrize(
    ("server", "is_versioned"),
    [("seaweedfs", False), ("seaweedfs", True), ("garage", False)],
    indirect=["server"],
)
def test_listing_has_every_version_wherever_its_pages_end(monkeypatch, seed, server, is_versioned):
    bucket = new_name()
    with closing(admin_of(server)) as s3, closing(Source(server.access)) as source:
        s3.create_bucket(Bucket=bucket)
        expected = sorted(fill_randomly(s3, bucket, random.Random(seed), is_versioned).items())
        for page_keys in (2, 5, 7, 20, 1000):
            monkeypatch.setattr(source_listing, "_PAGE_KEYS", page_keys)
            keys = source.bucket(bucket).keys()
            assert [(key, [it.version_id for it in versions]) for key, versions in keys] == expected, (
                page_keys
            )


def run_import(cluster, server, bucket):
    """Run the command, which must succeed, and return the numbers of copied and removed versions."""
    environment = cluster.laptop_environment | server.environment
    result = cluster.command("import", f"s3://{bucket}", "--yes", "--json", env=environment)
    [report] = json.loads(result.stdout)["buckets"]
    return report["changes"]["copied"], report["changes"]["removed"]


def read(s3, **parameters):
    response = s3.get_object(**parameters)
    return response["ETag"], response["Metadata"], response.get("TagCount", 0), hash(response["Body"].read())


@pytest.mark.parametrize("server", ["seaweedfs", "garage"], indirect=True)
def test_import_brings_every_object_and_removes_only_deleted_ones(shared_cluster, server, monkeypatch):
    monkeypatch.setattr(source_listing, "_PAGE_KEYS", 100)
    bucket = new_name()
    unusual = {
        "photos-old/1": b"1",
        "photos.json": b"2",
        "large": LARGE,
        "empty": b"",
        "dir/": b"",
        "é +%41": b"3",
    }
    keys = [*unusual, "file", *(f"photos/{it:04}" for it in range(110))]
    gateway = S3Server.of(shared_cluster, admin=True)
    with closing(admin_of(server)) as old, closing(admin_of(gateway)) as new:
        old.create_bucket(Bucket=bucket)
        for added in (keys[:20], keys[20:]):
            for key in added:
                old.put_object(Bucket=bucket, Key=key, Body=unusual.get(key, b"x"), Metadata={"a": "b"})
            assert run_import(shared_cluster, server, bucket) == (len(added), 0)
        old.delete_object(Bucket=bucket, Key="file")
        for key in ("file/inside", "photos-old/2"):
            old.put_object(Bucket=bucket, Key=key, Body=b"new")
        assert run_import(shared_cluster, server, bucket) == (2, 1)
        for key in unusual:
            assert read(new, Bucket=bucket, Key=key) == read(old, Bucket=bucket, Key=key)


def test_versions_of_seaweedfs_keep_their_ids_and_their_order(seaweedfs, shared_cluster):
    bucket, versions = new_name(), []
    gateway = S3Server.of(shared_cluster, admin=True)
    with closing(admin_of(seaweedfs)) as old, closing(admin_of(gateway)) as new:
        old.create_bucket(Bucket=bucket)
        for body in (LARGE, b"one", b"two"):
            for key in ("kept", "deleted"):
                made = old.put_object(Bucket=bucket, Key=key, Body=body, Tagging="a=b")
                versions.append({"Bucket": bucket, "Key": key, "VersionId": made.get("VersionId", "null")})
            old.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        marker = old.delete_object(Bucket=bucket, Key="deleted")["VersionId"]
        old.put_object(Bucket=bucket, Key="dir/")
        assert run_import(shared_cluster, seaweedfs, bucket) == (8, 0)
        assert [read(new, **it) for it in versions] == [read(old, **it) for it in versions]
        assert [it["Key"] for it in new.list_objects_v2(Bucket=bucket)["Contents"]] == ["dir/", "kept"]
        old.delete_object(**versions[2])
        old.delete_object(Bucket=bucket, Key="deleted", VersionId=marker)
        assert run_import(shared_cluster, seaweedfs, bucket) == (0, 2)
        assert shared_cluster.admin.get(f"/{bucket}/deleted") == b"two"
