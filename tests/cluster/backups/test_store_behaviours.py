"""What the commands say about a real MinIO bucket, and what they do when it refuses some requests."""

import json
import os

import pytest

from dws.backup.stores.s3_access import S3Location
from tests.backup.providers import ARCHIVED, DENIED, DOWNLOAD_CAP, TRANSACTION_CAP
from tests.backup.s3_proxy import Proxy
from tests.cluster.actions import RELAXED, Shell
from tests.cluster.backups.test_schedule import FAR_TIME, await_run
from tests.support.launcher.launch import NodeCluster, launch, shared
from tests.support.minio_server import S3Server, minio_server

pytestmark = pytest.mark.slow

#: The requests that the store refuses, its response, and the step that must be reported.
SIDE_CHECKS = (
    ("GET .*/packs/", ARCHIVED, "checking the stored content"),
    ("GET .*/(packs|lists)/", DOWNLOAD_CAP, "reading back the new backup"),
    ("GET .*/baseline", DOWNLOAD_CAP, "the comparison with the last good backup"),
    ("PUT .*/baseline$", DENIED, "the last good backup"),
    ("GET .*/inventory", DOWNLOAD_CAP, "looking for deleted backups"),
    ("PUT .*/inventory", DENIED, "recording the list of backups"),
    ("GET .*/retention", DOWNLOAD_CAP, "reading the record of the locks"),
    ("object-lock", DENIED, "extending the Object Lock"),
    (r"\?retention", DENIED, "extending the Object Lock"),
    (r"\?delete", DENIED, "deleting temporary objects"),
)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with launch(tmp_path_factory.mktemp("nodes"), layout=NodeCluster, keys=True, **RELAXED) as cluster:
        yield cluster, cluster.command("backup-key").stdout


@pytest.fixture(scope="module")
def minio(request):
    return shared(request, minio_server)


@pytest.fixture
def proxy(minio):
    with Proxy(minio) as proxy, proxy.running():
        proxy.location = S3Location(f"{proxy.location.bucket}-vault", "dws")
        minio.call(proxy.location.bucket, "create_bucket", ObjectLockEnabledForBucket=True)
        yield proxy


@pytest.fixture
def dws(nodes, minio, proxy, monkeypatch):
    monkeypatch.setattr("dws.doctor.diagnosis._BETWEEN_S", 0.0)
    server = S3Server.at(f"http://127.0.0.1:{proxy.server_port}", "root", minio.access.secret_access_key)
    return Shell(nodes[0], DWS_BACKUP_KEY=nodes[1], **server.environment)


def test_failed_side_check_stores_the_backup_and_prunes_nothing(nodes, minio, proxy, dws):
    client, command = nodes[0].admin, f"backup {proxy.location} --keep 1 --json"
    minio.set_retention(proxy.location.bucket, 1)
    client.put({"/page": b"first"})
    dws(command)
    for requests, response, step in SIDE_CHECKS:
        client.put({"/page": (content := os.urandom(100))})
        proxy.rules = {requests: response}
        result = json.loads(dws(command, 5).stdout)
        assert f"{step} failed" in str(result["problems"]) and not result["prune_refused"]
    proxy.rules = {}
    client.remove(["/page"])
    dws(f"restore {proxy.location} /page")
    assert client.get("/page") == content
    with proxy.store() as store:  # this process could not delete its last lock, and is still alive
        store.delete([it.name for it in store.list("locks/")])
    assert json.loads(dws(command).stdout)["deleted"] == len(SIDE_CHECKS) + 1


def test_schedule_reports_the_bucket_and_each_remedy_clears_its_problem(nodes, minio, proxy, dws):
    def set_rule(**actions):
        rules = [{"ID": "rule", "Status": "Enabled", "Filter": {"Prefix": ""}, **actions}]
        minio.call(bucket, "put_bucket_lifecycle_configuration", LifecycleConfiguration={"Rules": rules})

    client, bucket = nodes[0].admin, proxy.location.bucket
    client.put({"/reused": b"stored before the bucket had a retention"})
    set_rule(Expiration={"Days": 90})
    set_schedule = f"backup-schedule set {proxy.location} --at {FAR_TIME}"
    assert "objects by age" in dws(set_schedule, 8).stderr
    assert "objects by age" in dws(f"backup {proxy.location}").stderr
    client.put({"/new": b"read back by the next run"})
    proxy.rules = {"GET .*/packs/": DOWNLOAD_CAP}
    said = dws(set_schedule).stdout
    assert all(it in said for it in ("no default retention", "frees no space", "objects by age"))
    run = await_run(client, lambda it: it.ended_at)
    assert run.backup and not run.is_final
    problems = json.loads(dws("doctor --json", 1).stdout)["problems"]
    assert {it["code"] for it in problems} == {"backup-failed", "backup-lifecycle"}

    minio.set_retention(bucket, 30)
    set_rule(NoncurrentVersionExpiration={"NoncurrentDays": 7})
    proxy.rules = {"lifecycle": TRANSACTION_CAP}
    dws("backup-schedule run")
    assert "backup-bucket-unchecked" in dws("doctor --json", 1).stdout

    proxy.rules = {}
    dws("backup-schedule run")
    requests = len(proxy.header_names)
    said = " ".join(dws("backup-schedule show").stdout.split())
    assert "are locked until" in said and "after 7 days" in said
    assert "backup-" not in dws("doctor --json").stdout
    report = json.loads(dws("backup-schedule show --json").stdout)["bucket"]
    assert len(proxy.header_names) == requests
    for pack in minio.call(bucket, "list_objects_v2", Prefix="dws/packs/")["Contents"]:
        lock = minio.call(bucket, "get_object_retention", Key=pack["Key"])["Retention"]
        assert 0 <= lock["RetainUntilDate"].timestamp() - report["locked_until"] <= 1
    dws("backup-schedule off")
