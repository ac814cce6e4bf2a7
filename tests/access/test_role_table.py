"""Which locks each client role can set under a bucket's limits. The exit codes are in role_table.txt."""

import time
from itertools import product

import pytest

import dws
from dws.cli import exits
from dws.protocol.messages import LOCK_MODES
from dws.protocol.roles import CLIENT_ROLES
from tests.access.tables import assert_table
from tests.support.launcher.launch import NodeCluster, launch

pytestmark = pytest.mark.slow

DAY_S = 86_400
BUCKETS = {
    "no-limits": {},
    "no-compliance": {"allows_compliance": False},
    "one-day": {"retention_max_s": DAY_S},
}
ROWS = list(product(BUCKETS, ("put", "set_retention"), LOCK_MODES, (1, 2)))


def exit_code_of(client, bucket, call, mode, days):
    name, until = f"/{bucket}/{time.time_ns()}", time.time() + days * DAY_S
    try:
        client.put({name: b"x"}, locks={name: dws.ObjectLock(mode, until)} if call == "put" else None)
        if call == "set_retention":
            client.set_retention(name, mode, until)
    except dws.DwsError as error:
        return exits.code_of(error)
    return exits.OK


def test_lock_limits_follow_the_role_table(tmp_path):
    columns = [["bucket         request", *("{:15}{} {} {}d".format(*row) for row in ROWS)]]
    with launch(tmp_path, layout=NodeCluster, webservers=1, copies=1, keys=True) as cluster:
        for bucket, limits in BUCKETS.items():
            cluster.admin.create_bucket(bucket)
            cluster.admin.set_bucket(bucket, object_lock=dws.LockSettings(), **limits)
        for role in CLIENT_ROLES:
            with cluster.client(key=cluster.key(role)) as client:
                columns.append([role, *(str(exit_code_of(client, *row)) for row in ROWS)])
    assert_table("role_table.txt", list(zip(*columns, strict=True)))
