"""A bucket of the cluster itself as the target of its backups."""

import json

import pytest

from tests.support.launcher.launch import launch
from tests.support.minio_server import S3Server


@pytest.mark.slow
def test_only_an_existing_job_may_back_up_into_the_cluster_itself(tmp_path, monkeypatch):
    with launch(tmp_path) as cluster:
        cluster.admin.put({"/index.html": b"home"})
        bucket = cluster.bucket()
        target, env = f"s3://{bucket}/dws", S3Server.of(cluster, objects=[f"/{bucket}/"]).environment
        cluster.command("backup-key")
        refused = cluster.command("backup", target, env=env, check=False)
        with monkeypatch.context() as patch:
            patch.setattr("dws.backup.saver.require_accepted", lambda *_: None)  # as in dws 0.7.0
            first = cluster.command("backup", target, "--json", env=env)
        second = cluster.command("backup", target, "--json", env=env)
        schedule = cluster.command("backup-schedule", "set", target, env=env, check=False)
    assert json.loads(first.stdout)["bytes"] == json.loads(second.stdout)["bytes"] > 0
    assert refused.exit_code == 8 and "is in this cluster" in refused.stderr
    assert "is in this cluster" in second.stderr
    assert schedule.exit_code == 2 and "is in this cluster" in schedule.stderr
