"""A bucket of the cluster itself as the target of its backups."""

import json

import pytest

from tests.support.launcher.launch import launch
from tests.support.minio_server import S3Server


@pytest.mark.slow
def test_a_backup_leaves_out_its_own_objects_and_a_schedule_is_refused(tmp_path):
    with launch(tmp_path) as cluster:
        cluster.admin.put({"/index.html": b"home"})
        bucket = cluster.bucket()
        target, env = f"s3://{bucket}/dws", S3Server.of(cluster, objects=[f"/{bucket}/"]).environment
        cluster.command("backup-key")
        first, second = (cluster.command("backup", target, "--json", env=env) for _ in range(2))
        schedule = cluster.command("backup-schedule", "set", target, env=env, check=False)
    assert json.loads(first.stdout)["bytes"] == json.loads(second.stdout)["bytes"] > 0
    assert "is in this cluster" in second.stderr
    assert schedule.exit_code == 2 and "is in this cluster" in schedule.stderr
