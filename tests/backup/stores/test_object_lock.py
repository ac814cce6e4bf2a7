"""Backups in a bucket with Object Lock survive all deletions and overwrites that the cluster's key allows."""

import json
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from dws.backup.stores.interface import StoreError
from dws.tenancy.records import LockSettings
from tests.support.launcher.launch import launch
from tests.support.minio_server import S3Server, mc_admin
from tests.support.waiting import until

pytestmark = pytest.mark.slow

#: The permissions that the guide asks for.
ACTIONS = """ListBucket GetObject PutObject DeleteObject GetBucketObjectLockConfiguration GetObjectRetention
    PutObjectRetention ListBucketVersions GetObjectVersion"""


class Vault(NamedTuple):
    """A bucket with one day of compliance retention, its owner's key, and the key that the cluster has."""

    bucket: str
    owner: S3Server
    cluster: S3Server


def limited_minio_user(minio: S3Server, bucket: str, home: Path) -> S3Server:
    statement = {
        "Effect": "Allow",
        "Action": [f"s3:{it}" for it in ACTIONS.split()],
        "Resource": [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"],
    }
    (home / "policy.json").write_text(json.dumps({"Version": "2012-10-17", "Statement": [statement]}))
    mc_admin(minio, home, "user add old cluster password", "policy create old backups policy.json")
    mc_admin(minio, home, "policy attach old backups --user cluster")
    return S3Server.at(minio.access.endpoint, "cluster", "password")


@pytest.fixture(scope="module", params=["minio", pytest.param("dws", marks=pytest.mark.release)])
def vault(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Vault]:
    if request.param == "minio":
        minio = request.getfixturevalue("minio")
        bucket = minio.bucket(lock_days=1)
        yield Vault(bucket, minio, limited_minio_user(minio, bucket, tmp_path_factory.mktemp("mc")))
    else:
        store = request.getfixturevalue("shared_cluster")
        bucket = store.bucket()
        store.admin.set_bucket(bucket, object_lock=LockSettings("compliance", 86_400))
        yield Vault(bucket, S3Server.of(store, admin=True), S3Server.of(store, write=[f"/{bucket}/"]))
        assert "Traceback" not in store.output


def lock_ends(vault: Vault) -> dict[str, datetime]:
    with vault.owner.client(vault.bucket) as client:
        keys = [it["Key"] for it in client.call("list", "list_objects_v2")["Contents"]]
        locks = {key: client.call("read", "get_object_retention", Key=key)["Retention"] for key in keys}
    return {key: lock["RetainUntilDate"] for key, lock in locks.items()}


def delete_and_overwrite(vault: Vault) -> None:
    with vault.cluster.client(vault.bucket) as client:
        listing = client.call("list", "list_object_versions")
        shorter = {"Mode": "GOVERNANCE", "RetainUntilDate": datetime.now(UTC) + timedelta(hours=1)}
        for it in listing["Versions"]:
            version = {"Key": it["Key"], "VersionId": it["VersionId"], "BypassGovernanceRetention": True}
            with pytest.raises(StoreError):
                client.call("shorten", "put_object_retention", Retention=shorter, **version)
            with pytest.raises(StoreError):
                client.call("delete", "delete_object", **version)
        for it in listing["DeleteMarkers"]:
            with suppress(StoreError):  # markers have no lock, but a store's policy may protect them
                client.call("undelete", "delete_object", Key=it["Key"], VersionId=it["VersionId"])
        for key in {it["Key"] for it in listing["Versions"]}:
            client.call("overwrite", "put_object", Key=key, Body=b"overwritten")
            client.call("delete", "delete_object", Key=key)
        assert "Contents" not in client.call("list", "list_objects_v2")


def test_locked_backups_restore_after_everything_was_deleted(vault: Vault, tmp_path: Path) -> None:
    target = f"s3://{vault.bucket}/dws"
    old, new = {"/files/old": os.urandom(500_000)}, {"/files/new": b"new"}
    with launch(tmp_path) as cluster:
        client, recovery_key = cluster.admin, cluster.command("backup-key").stdout
        dws = partial(cluster.command, env=vault.cluster.environment | {"DWS_BACKUP_KEY": recovery_key})
        client.put(old)
        dws("backup", target)
        [reused_pack] = (key for key in lock_ends(vault) if "/packs/" in key)

        # A longer period has the same effect as the passing of time: the old locks end too soon.
        vault.owner.set_retention(vault.bucket, 10)
        client.put(new)
        dws("backup", target, "--keep", "1")
        ends = lock_ends(vault)
        assert reused_pack in ends
        assert min(ends.values()) > datetime.now(UTC) + timedelta(days=9)

        as_of = int(time.time()) + 1
        until(lambda: time.time() > as_of + 1, "a later second")
        client.remove([*old, *new])
        delete_and_overwrite(vault)

        dws("restore", target, "--as-of", datetime.fromtimestamp(as_of, UTC).isoformat())
        assert {it.name: client.get(it.name) for it in client.list("/files/")} == old | new
