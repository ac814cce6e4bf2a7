"""A bucket of the cluster itself as the target of its backups."""

import json

import pytest
from click.testing import CliRunner

from dws.cli.program import program
from tests.cluster.operation.test_dependencies import served  # noqa: F401
from tests.minio_server import S3Server


@pytest.mark.slow
def test_a_backup_leaves_out_its_own_objects_and_a_schedule_is_refused(served):  # noqa: F811
    with served.client(timeout_s=60) as client:
        client.create_bucket("backups")
        made = client.create_access_key("backups", objects=["/backups/"])
    env = S3Server.at(served.s3_url, made.key.id, made.secret).environment
    env |= {"DWS_CONFIG": "", "DWS_BALANCER": served.endpoint, "DWS_KEYS": str(served.keys)}
    commands = ["backup-key", *["backup s3://backups/dws --json"] * 2, "backup-schedule set s3://backups/dws"]
    _, first, second, schedule = (CliRunner().invoke(program, it.split(), env=env) for it in commands)
    assert json.loads(first.stdout)["bytes"] == json.loads(second.stdout)["bytes"] > 0
    assert "is in this cluster" in second.stderr
    assert schedule.exit_code == 2 and "is in this cluster" in schedule.stderr
