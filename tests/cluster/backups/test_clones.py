"""The backups of cloned, rolled-back and recovered hosts, and of a host whose key file is replaced."""

import json
import shutil

import pytest

from dws.auth.keys import ClusterKeys
from dws.backup.archive import Archive, WritableArchive
from dws.cli import exits, prompts
from tests.cluster.backups.test_schedule import FAR_TIME
from tests.support.launcher.launch import launch
from tests.support.minio_server import minio_server

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(tmp_path):
    with launch(tmp_path, hosts=0) as cluster:
        yield cluster


@pytest.fixture
def store(tmp_path_factory):
    """An S3 target, and the variables for it."""
    with minio_server(tmp_path_factory.mktemp("minio")) as minio:
        yield f"s3://{minio.bucket()}/dws", dict(minio.environment)


def put(host, name):
    with host.client(timeout_s=120) as client:
        client.put({name: name.encode()})


def refusal(host, *words, code=exits.CONFLICT, **options):
    done = host.command(*words, check=False, **options)
    assert done.exit_code == code, done.output
    return done.output


def as_reader(host):
    key = host.command("keys", "show", "read").stdout.strip()
    return {"DWS_KEYS": None, "DWS_KEY": key, "DWS_BALANCER": host.directory.balancers_url}


def clone_of(hosts, host):
    host.kill()
    clone = hosts.new()
    shutil.copytree(host.directory.path, clone.directory.path, ignore=shutil.ignore_patterns("socket"))
    host.start()
    return clone.start()


def test_only_one_copy_of_a_host_writes_to_a_directory(hosts, tmp_path, monkeypatch):
    real, saved, by_reader = hosts.new().start(), tmp_path / "saved", tmp_path / "by-reader"
    put(real, "/shared")
    real.command("backup", saved)
    clone = clone_of(hosts, real)
    put(real, "/invoice")
    real.command("backup", by_reader, env=as_reader(real))
    put(clone, "/experiment")
    refusal(clone, "backup", by_reader, env=as_reader(clone))

    clone.command("backup", saved)
    before = Archive(saved).backups()
    refusal(real, "backup", saved, "--keep", 1, "--force-prune")
    refusal(real, "backup", saved, "--keep", 1, "--force-prune", "--prune-only")
    assert f"dws backup {saved} --take-over" in real.command("status").output
    assert "may come from a clone" in real.command("restore", saved, check=False).stderr
    assert "--yes" in refusal(real, "backup", saved, "--take-over", code=exits.USAGE)
    monkeypatch.setattr(prompts, "has_terminal", lambda: True)
    refusal(real, "backup", saved, "--take-over", input="n", code=exits.FAILED)
    assert Archive(saved).backups() == before

    real.command("backup", saved, "--take-over", "--keep", 1, input="y")
    assert "backup take-over" in real.command("audit").output
    assert "may come from a clone" not in real.command("restore", saved, "--dry-run").output
    for step in ("finish", "set_baseline"):
        with monkeypatch.context() as patch:
            patch.setattr(WritableArchive, step, lambda *_: (tmp_path / "missing").read_bytes())
            assert real.command("backup", saved, check=False).exit_code
    real.command("backup", saved, "--keep", 1, "--force-prune")
    assert Archive(saved).backups()[:-1] == before
    refusal(clone, "backup", saved)
    real.command("backup", saved, "--keep", 1, "--force-prune", "--prune-only")
    assert len(Archive(saved).backups()) == 1


@pytest.mark.release
def test_schedule_is_taken_back_from_a_clone_and_passes_to_a_recovered_host(hosts, store, monkeypatch):
    real, (target, variables) = hosts.new().start(), store
    set_schedule = "backup-schedule", "set", target, "--at", FAR_TIME
    variables["DWS_BACKUP_KEY"] = real.command("backup-key").stdout.strip()
    put(real, "/shared")
    real.command(*set_schedule, env=variables)
    real.command("backup-schedule", "run")
    clone = clone_of(hosts, real)
    put(real, "/invoice")
    clone.command("backup-schedule", "run")
    refusal(real, "backup-schedule", "run", code=exits.FAILED)
    assert "dws backup-schedule run --take-over" in refusal(real, "doctor", "--json", code=exits.FAILED)
    recovered = hosts.new()
    recovered.variables |= variables
    assert recovered.start("--from-backup", target, wait=False).process.wait(120)
    assert "may come from a clone" in recovered.log

    real.command("backup-schedule", "run", "--take-over", "--yes")
    assert json.loads(real.command("status", "--json").stdout)["backup"]["state"] == "ok"
    refusal(clone, "backup-schedule", "run", code=exits.FAILED)
    clone.kill()
    recovered.start("--from-backup", target).command("stat", "/invoice")
    with monkeypatch.context() as patch:
        patch.setattr(prompts, "has_terminal", lambda: True)
        refusal(recovered, *set_schedule, env=variables, input="n", code=exits.FAILED)
    assert "rehearsal" in recovered.command(*set_schedule, env=variables).stderr
    recovered.command("backup-schedule", "run")
    assert "another cluster" in refusal(real, *set_schedule, env=variables)
    real.command(*set_schedule, "--take-over", "--yes", env=variables)
    real.command("backup-schedule", "run")


@pytest.mark.release
def test_commands_in_the_errors_resume_backups_after_the_key_file_is_replaced(hosts, store, tmp_path):
    host, (target, variables) = hosts.new().start(), store
    variables["DWS_BACKUP_KEY"] = host.command("backup-key").stdout.strip()
    put(host, "/page")
    host.command("backup-schedule", "set", target, "--at", FAR_TIME, env=variables)
    host.command("backup-schedule", "run")
    remedy = "dws backup-key --existing --replace"
    assert remedy in host.command("keys", "init", tmp_path / "new-keys").output
    host.stop()
    shutil.copy(tmp_path / "new-keys", host.directory.keys)
    host.start()

    assert remedy in refusal(host, "backup-schedule", "run", code=exits.FAILED)
    assert remedy in refusal(host, "doctor", "--json", code=exits.FAILED)
    assert remedy in refusal(host, "backup", target, env=variables | as_reader(host), code=exits.USAGE)
    assert f"dws backup-schedule set {target}" in host.command(*remedy.split()[1:], env=variables).output
    host.command("backup-schedule", "set", target, env=variables)
    host.command("backup-schedule", "run")
    host.command("backup", target, env=variables | as_reader(host))
    host.kill()
    recovered = hosts.new()
    recovered.variables |= variables
    recovered.start("--from-backup", target).command("stat", "/page")
    assert ClusterKeys.load(recovered.directory.keys).text() == ClusterKeys.load(host.directory.keys).text()
