"""Who can run `dws import`. A cell has the exit code, and what the cluster has gained."""

import pytest

from dws.protocol.roles import CLIENT_ROLES
from tests.access.tables import assert_table
from tests.importing.answers import admin_of
from tests.importing.iam_files import allow, write_export
from tests.support.launcher.cluster import new_name
from tests.support.launcher.launch import launch
from tests.support.minio_server import minio_server

CASES = ("--dry-run", "a new bucket", "an imported bucket")


def cell(cluster, minio, source, case, caller):
    name, admin = new_name(), cluster.admin
    source.create_bucket(Bucket=name)
    command = ("import", f"s3://{name}", case if case == "--dry-run" else "--yes")
    if case == "an imported bucket":
        cluster.command(*command, env=minio.environment)
    source.put_object(Bucket=name, Key="a", Body=b"a")
    export = write_export(cluster.directory / "iam.zip", allow("*", f"{name}/*"), user=name)
    result = cluster.command(*command, "--iam", export, env=minio.environment | caller, check=False)
    has_key = any(it.key.id == name for it in admin.access_keys())
    if has_key:
        admin.revoke_access_key(name)  # the next export lacks this account, which would be a warning
    return f"{result.exit_code}{'+object' * any(admin.stat([f'/{name}/a']))}{'+key' * has_key}"


@pytest.mark.slow
def test_import_follows_its_table(tmp_path):
    with minio_server(tmp_path / "minio") as minio, launch(tmp_path / "dws") as cluster:
        callers = {it: {"DWS_KEYS": None, "DWS_KEY": cluster.key(it).line()} for it in CLIENT_ROLES}
        writer = cluster.admin.create_access_key("writer", write=["/"])
        callers["write access key"] = cluster.laptop_environment | {"DWS_TOKEN": writer.token}
        callers["admin access key"] = cluster.laptop_environment
        source = admin_of(minio)
        rows = [
            [case, *(cell(cluster, minio, source, case, it) for it in callers.values())] for case in CASES
        ]
    assert_table("import_commands.txt", [["dws import --iam", *callers], *rows])
