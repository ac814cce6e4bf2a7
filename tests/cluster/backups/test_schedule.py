"""`dws backup-schedule` on running clusters, with MinIO as the store."""

import json
import os
import time
from contextlib import closing

import psutil
import pytest

from dws.auth.keys import ClusterKeys, admin_key
from dws.backup.key_record import load_write_key
from dws.backup.schedule.control import read_state
from dws.backup.stores.s3 import S3Store
from dws.backup.stores.s3_access import S3Access, S3Location
from dws.backup.targets import open_writer
from dws.tenancy.records.backups import SCHEDULE_PAGE
from tests.support.launcher.commands import run_dws
from tests.support.launcher.launch import launch
from tests.support.minio_server import minio_server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

#: A time of day that no test reaches.
FAR_TIME = time.strftime("%H:%M", time.gmtime(time.time() - 3600))


@pytest.fixture(scope="module")
def minio(tmp_path_factory):
    with minio_server(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
def target(minio, monkeypatch):
    for name, value in (minio.environment | {"DWS_CONFIG": ""}).items():
        monkeypatch.setenv(name, value)
    return f"s3://{minio.bucket()}/dws"


def dws(*arguments, code=0, **variables):
    done = run_dws(*arguments, env={**os.environ, **variables}, check=False)
    assert done.exit_code == code, done.output
    return done.stderr if code else done.stdout


def store_lock(client, target, keys=None):
    """Return a context in which a scheduled backup starts, but cannot finish."""
    return open_writer(S3Location.parse(target), lambda: load_write_key(client, keys))


def await_run(client, condition=lambda run: True):
    return until(lambda: (run := read_state(client).last_run) and condition(run) and run, "the expected run")


def test_schedule_records_a_crash_and_keeps_the_guard_against_mass_deletion(cluster, target, monkeypatch):
    running = cluster(1, copies=1)
    monkeypatch.setenv("DWS_BALANCER", running.endpoint)
    assert "dws backup-key" in dws("backup-schedule", "set", target, code=2)
    monkeypatch.setenv("DWS_BACKUP_KEY", dws("backup-key").strip())
    assert "cron" in dws("backup-schedule", "set", "/srv/backup", code=2)
    assert "temporary" in dws("backup-schedule", "set", target, code=2, AWS_SESSION_TOKEN="token")
    dws("backup-schedule", "set", target, code=1, AWS_SECRET_ACCESS_KEY="wrong")
    assert "--allow-public" in dws("backup-schedule", "set", target, code=8)
    assert "no backup schedule" in dws("backup-schedule", "run", code=3)

    pages = {f"/page-{number}": b"%d" % number for number in range(20)}
    set_schedule = "backup-schedule", "set", target, "--allow-public"
    with running.client() as client:
        client.put(pages)
        with store_lock(client, target):
            dws(*set_schedule, "--at", FAR_TIME, "--keep-monthly", "24", "--without-versions")
            await_run(client)
            [worker] = psutil.Process(running.nodes["balancer"].pid).children()
            worker.kill()
            await_run(client, lambda run: run.ended_at)
            assert "killed by signal 9" in dws("status")
        assert "24 monthly backups without older S3 versions" in dws(*set_schedule)
        good = await_run(client, lambda run: run.backup)
        assert good.one_moment and not json.loads(dws("restore", target, "--list", "--json"))[-1]["history"]

        client.remove(list(pages))
        assert "--force-prune" in dws("backup-schedule", "run", code=5)
        name = json.loads(dws("backup-schedule", "run", "--force-prune", "--verify", "--json"))["backup"]
        assert name in dws("backup-schedule", "show")
        is_next_day = name[:8] != good.backup[:8]
        assert good.backup in dws("restore", target, "--list") or is_next_day
        with closing(S3Store(S3Location.parse(target), S3Access.from_environment())) as store:
            store.delete([each.name for each in store.list()])
        assert f"such as {name}, were deleted" in dws("backup-schedule", "run", code=5)
        assert "were deleted" in dws("status")
        dws("backup-schedule", "off")
        assert client.get(SCHEDULE_PAGE) == b""
        actions = [it.action.removeprefix("backup-schedule ") for it in client.audit_log()]
        assert actions[-6:] == ["set", "set", "run", "run", "run", "off"]


@pytest.mark.timeout(600)
def test_another_host_finishes_the_backup_of_a_dead_one(tmp_path, target, monkeypatch):
    with launch(tmp_path, hosts=0) as hosts:
        first = hosts.new().start("--name", "a", "--set", "dead_s=4")
        by_name = {"a": first} | {name: hosts.join(first, "--name", name) for name in "bc"}
        key_file = first.directory.keys
        monkeypatch.setenv("DWS_KEYS", str(key_file))
        recovery_key = dws("backup-key").strip()
        as_admin = {"DWS_KEYS": None, "DWS_KEY": admin_key(key_file).line()}
        assert "key file" in dws("backup-schedule", "set", target, code=6, **as_admin)
        first.wait_until_highly_available()

        with first.client(timeout_s=120) as client:
            client.put({"/page": b"content"})
            with store_lock(client, target, ClusterKeys.load(key_file)):
                dws("backup-schedule", "set", target, "--at", FAR_TIME)
                victim = await_run(client).host
                by_name[victim].kill()
            run = await_run(client, lambda run: run.backup)
            assert run.host != victim and run.attempt > 1 and not run.error
            client.remove(["/page"])
            dws("restore", target, "/page", DWS_BACKUP_KEY=recovery_key)
            assert client.get("/page") == b"content"
            [listed] = json.loads(dws("restore", target, "--list", "--json", DWS_BACKUP_KEY=recovery_key))
            assert listed["history"]
