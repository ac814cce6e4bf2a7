"""What `dws host run --from-backup` refuses, and how it continues after a failure or an interruption."""

import json
import shutil
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import pytest

from dws.auth.keys import ClusterKeys
from dws.backup.encrypted.keys import RecoveryKey
from dws.backup.recovery import RecoveryPlan, RecoveryRequest, plan_recovery
from dws.cli import exits
from dws.errors import Refused
from dws.host.agent.founding import found
from dws.host.directory import HostDirectory
from dws.runtime.variables import BACKUP_KEY_VARIABLE
from tests.cluster.backups.test_backup_of_locks import WRITTEN, fill, versions_in
from tests.host.agent.test_host_start import refusal
from tests.support.launcher.cluster import new_keys
from tests.support.launcher.hosts import HTTP_PORT, Host
from tests.support.launcher.launch import HostCluster, NodeCluster, launch
from tests.support.waiting import until
from tests.web.certificates.gateways import visit

PAGES = {f"/www/{number}.txt": b"page %d" % number for number in range(20)}


class Saved(NamedTuple):
    """An encrypted directory with a good backup, and a later one after a mass deletion."""

    path: Path
    good: str
    recovery_key: str
    keys: ClusterKeys

    @property
    def flags(self) -> tuple[str, ...]:
        return "--from-backup", str(self.path), "--at", self.good

    def plan(self, directory: HostDirectory, at: str) -> RecoveryPlan:
        key = RecoveryKey.parse(self.recovery_key)
        return plan_recovery(directory, RecoveryRequest(self.path, at), key, directory.keys)


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Saved:
    directory = tmp_path_factory.mktemp("lost")
    keys, path = new_keys(directory / "keys"), directory / "backup"
    cluster = launch(
        directory, layout=NodeCluster, webservers=1, copies=1, keys=keys, private="/drafts/,/notes/"
    )
    with cluster as lost, lost.client() as client:
        client.put(PAGES | {"/notes/a": b"private"})
        fill(client, "vault")
        client.create_access_key("customer", read=["/vault/"])
        recovery_key = lost.command("backup-key").stdout.strip()
        good = json.loads(lost.command("backup", path, "--json").stdout)["backup"]
        client.remove(list(PAGES))
        lost.command("backup", path, check=False)
    return Saved(path, good, recovery_key, ClusterKeys.load(keys))


@pytest.fixture
def saved(original: Saved, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Saved:
    monkeypatch.setenv(BACKUP_KEY_VARIABLE, original.recovery_key)
    return original._replace(path=shutil.copytree(original.path, tmp_path / "backup"))


def page_at(host: Host, name: str) -> bytes:
    return visit((host.address, HTTP_PORT), host.address, name).body


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        (["--at", "2026-01-01"], "need --from-backup"),
        (["--allow-incomplete"], "need --from-backup"),
        (["--from-backup", "backup", "--join", "invitation"], "excludes --join"),
        (["--from-backup", "s3://backups/dws"], BACKUP_KEY_VARIABLE),
        (["--from-backup", "no-such-directory"], "no-such-directory"),
    ],
)
def test_invalid_flags_are_refused(hosts: HostCluster, flags: list[str], error: str) -> None:
    assert error in refusal(hosts.new(), *flags)


def test_wrong_key_writes_nothing(hosts: HostCluster, saved: Saved, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(BACKUP_KEY_VARIABLE, RecoveryKey.generate().text)
    error = refusal(host := hosts.new(), "--from-backup", str(saved.path))
    assert "recovery key" in error and "--at" not in error
    assert not host.directory.path.exists()


def test_backup_after_a_mass_deletion_must_be_chosen_explicitly(hosts: HostCluster, saved: Saved) -> None:
    assert f"--at {saved.good}" in refusal(hosts.new(), "--from-backup", str(saved.path))


def test_key_file_of_another_cluster_is_refused(hosts: HostCluster, saved: Saved) -> None:
    host = hosts.new()
    host.directory.path.mkdir()
    new_keys(host.directory.keys)
    assert "belongs to another cluster" in refusal(host, *saved.flags)


@pytest.mark.slow
def test_recovery_without_the_key_file_lacks_only_the_secrets_that_it_names(
    hosts: HostCluster, tmp_path: Path
) -> None:
    path, lost = tmp_path / "backup", hosts.new().start("--set", "default_history=3d")
    with lost.client() as client:
        client.put({"/dumps/db.sql": b"private"})
        client.create_access_key("customer", read=["/dumps/"])
    lost.command("backup", path)
    lost.kill()
    host = hosts.new().start("--from-backup", str(path))
    assert "customer: the access key is unusable" in host.log
    assert host.directory.roster().settings["config.default_history"] == "3d"
    with host.client() as client:
        assert client.get("/dumps/db.sql") == b"private"


def test_key_file_that_was_rotated_after_the_backup_is_kept(hosts: HostCluster, saved: Saved) -> None:
    directory, rotated = hosts.new().directory, saved.keys.rotated(datetime.now(UTC), timedelta(days=1))
    directory.path.mkdir()
    rotated.save(directory.keys)
    assert saved.plan(directory, saved.good).keys == rotated


def test_recovery_is_refused_on_a_host_that_already_has_a_cluster(hosts: HostCluster, saved: Saved) -> None:
    found(directory := hosts.new().directory)
    with pytest.raises(Refused, match="needs an empty host"):
        saved.plan(directory, saved.good)


def test_repeated_recovery_never_changes_to_another_backup(hosts: HostCluster, saved: Saved) -> None:
    directory = hosts.new().directory
    saved.plan(directory, saved.good).found("", "", 5600)
    assert saved.plan(directory, at="").record.backup == saved.good
    with pytest.raises(Refused, match=f"has the data of backup {saved.good}"):
        saved.plan(directory, "2999-01-01")


@pytest.mark.slow
def test_host_serves_only_after_its_recovery_and_recovers_once(hosts: HostCluster, saved: Saved) -> None:
    host = hosts.new()
    host.variables = {BACKUP_KEY_VARIABLE: saved.recovery_key, "DWS_BUCKETS": "vault,fresh"}
    hidden = (saved.path / "packs").rename(saved.path.with_name("hidden"))
    assert host.start(*saved.flags, wait=False).process.wait(120) == exits.CONFLICT
    assert "--allow-incomplete" in host.log and "/gateway" not in host.log

    host.start(wait=False).wait_for_log("has not finished")
    until(lambda: "--from-backup" in host.command("host", "ready", check=False).stderr, "the reason is shown")
    assert "--from-backup" in host.command("host", "invite", check=False).stderr
    assert "gateway" not in host.nodes()
    host.kill()

    hidden.rename(saved.path / "packs")
    host.start(*saved.flags)
    assert {name: page_at(host, name) for name in PAGES} == PAGES
    with host.client() as client:
        assert versions_in(client, "vault") == WRITTEN
        assert client.get("/notes/a") == b"private" != page_at(host, "/notes/a")
        assert client.bucket("fresh").settings
        client.remove(["/www/0.txt"])
    # The lost cluster made another backup after the recovered one.
    assert "--take-over" in host.command("backup", saved.path, check=False).stderr
    host.command("backup", saved.path, "--take-over", "--yes")
    host.command("restore", str(saved.path), "--verify", env=host.variables)
    assert host.stop() == 0
    assert (
        subprocess.run(["grep", "-rqF", saved.recovery_key, host.directory.path], check=False).returncode == 1
    )

    shutil.rmtree(saved.path)
    host.variables = {}
    with host.start(*saved.flags).client() as client:
        assert client.stat(["/www/0.txt"]) == [None]


@pytest.mark.slow
def test_damaged_backup_of_a_cluster_without_keys_is_served_on_request(
    hosts: HostCluster, tmp_path: Path
) -> None:
    path, host = tmp_path / "backup", hosts.new()
    with launch(tmp_path, layout=NodeCluster, webservers=1, copies=1) as lost, lost.client() as client:
        host.variables = {BACKUP_KEY_VARIABLE: lost.command("backup-key").stdout.strip()}
        client.put({"/lost.txt": b"lost"})
        lost.command("backup", path, "--encrypt")
        [pack] = filter(Path.is_file, (path / "packs").rglob("*"))
        client.put({"/kept.txt": b"kept"})
        lost.command("backup", path)
    pack.unlink()
    host.start("--from-backup", str(path), "--allow-incomplete")
    assert "is incomplete" in host.log and "give flags such as --acme" in host.log
    assert page_at(host, "/kept.txt") == b"kept"
