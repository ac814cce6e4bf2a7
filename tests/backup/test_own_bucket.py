"""The targets that only an existing job may use: a bucket of the cluster itself, and plain HTTP."""

import json

import pytest

from tests.support.launcher.launch import launch
from tests.support.minio_server import S3Server


@pytest.mark.slow
def test_only_an_existing_job_may_back_up_into_the_cluster_itself(tmp_path):
    with launch(tmp_path) as cluster:
        cluster.admin.put({"/index.html": b"home"})
        bucket = cluster.bucket()
        target, env = f"s3://{bucket}/dws", S3Server.of(cluster, objects=[f"/{bucket}/"]).environment
        cluster.command("backup-key")
        refused = cluster.command("backup", target, env=env, check=False)
        first = cluster.command("backup", target, "--json", "--allow-losses", env=env)
        second = cluster.command("backup", target, "--json", env=env)
        cluster.command("backup", f"s3://{bucket}/2027/01/05", env=env)
        schedule = cluster.command("backup-schedule", "set", target, env=env, check=False)
    assert json.loads(first.stdout)["bytes"] == json.loads(second.stdout)["bytes"] > 0
    assert refused.exit_code == 8 and "is in this cluster" in refused.stderr
    assert "is in this cluster" in second.stderr
    assert schedule.exit_code == 2 and "is in this cluster" in schedule.stderr


@pytest.mark.slow
def test_only_an_existing_job_may_reach_a_store_over_plain_http(tmp_path, monkeypatch):
    monkeypatch.setattr("dws.auth.sending.is_on_this_computer", lambda url: False)
    with launch(tmp_path) as cluster:
        used, new = cluster.bucket(), cluster.bucket()
        env = S3Server.of(cluster, objects=[f"/{used}/", f"/{new}/"]).environment
        cluster.command("backup-key")

        def is_refused(*arguments, **variables):
            result = cluster.command(*arguments, env=env | variables, check=False)
            return result.exit_code == 8 and "DWS_ALLOW_HTTP=1" in result.stderr

        with monkeypatch.context() as patch:
            patch.setattr("dws.backup.stores.s3.S3Store", pytest.fail)
            assert is_refused("backup", f"s3://{used}/monday", AWS_SESSION_TOKEN="token")
        assert is_refused("backup-schedule", "set", f"s3://{used}/monday")
        assert is_refused("import", f"s3://{used}", "--yes")
        cluster.command("backup", f"s3://{used}/monday", "--allow-losses", env=env | {"DWS_ALLOW_HTTP": "1"})
        cluster.command("backup", f"s3://{used}/tuesday", env=env)
        assert is_refused("backup", f"s3://{new}/tuesday")
