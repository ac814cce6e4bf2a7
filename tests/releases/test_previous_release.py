"""The previous release, installed from the git history, works with this version and can be upgraded to it."""

import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import requests

import dws
from dws.cli import exits
from dws.runtime.processes import node_environment
from dws.stores.catalog.catalog_store import LmdbCatalogStore
from tests.host.load import Load
from tests.releases.history import PREVIOUS, PREVIOUS_VERSION, extract
from tests.support.launcher.commands import finish
from tests.support.waiting import WITHIN_S, until

pytestmark = pytest.mark.slow

BEFORE_PASSWORDS = "773fb8e6"


@pytest.fixture(scope="module")
def previous(tmp_path_factory):
    return install(PREVIOUS, tmp_path_factory.mktemp("previous"))


def install(commit: str, directory: Path) -> dict[str, str]:
    """Return the variables with which a process runs this release, on today's dependencies."""
    extract(commit, directory)
    words = ["install", "-q", "--no-deps", "--no-compile", "--target", directory / "installed", directory]
    subprocess.run([sys.executable, "-m", "pip", *words], check=True)
    return {"PYTHONPATH": str(directory / "installed")}


@pytest.fixture
def old_dws(previous):
    """Return a function that runs the previous release's command on a host or cluster."""
    variables = previous | {"DWS_TIMEOUT_S": str(WITHIN_S)}
    return lambda place, *arguments, check=True: finish(place.spawn(*arguments, env=variables), check)


def site(directory: Path, text: str) -> Path:
    (directory / text).mkdir()
    (directory / text / "index.html").write_text(text)
    return directory / text


def get(url: str, **headers: str) -> requests.Response:
    return requests.get(url, headers=headers, timeout=WITHIN_S)


def test_previous_client_stores_and_reads_pages(shared_cluster, previous):
    program, bucket = Path(__file__).with_name("client_program.py"), shared_cluster.bucket()
    variables = node_environment() | previous | {"DWS_KEY": shared_cluster.key().line()}
    output = subprocess.check_output(
        [sys.executable, program, shared_cluster.endpoint, bucket], env=variables
    )
    assert output.decode().strip() == PREVIOUS_VERSION != dws.__version__
    assert shared_cluster.admin.get(f"/{bucket}/small") == b"small"


def test_previous_commands_store_back_up_and_restore_files(shared_cluster, old_dws, tmp_path):
    folder = f"/{shared_cluster.bucket()}"
    old_dws(shared_cluster, "put", site(tmp_path, "stored"), "--to", folder)
    for command in (["ls", folder], ["stat", f"{folder}/index.html"], ["status"], ["host", "ls"]):
        old = json.loads(old_dws(shared_cluster, *command, "--json", check=False).stdout)
        new = json.loads(shared_cluster.command(*command, "--json", check=False).stdout)
        assert set() < json_fields(old) <= json_fields(new)
    old_dws(shared_cluster, "backup", tmp_path / "backup")
    old_dws(shared_cluster, "rm", f"{folder}/index.html")
    download = "get", f"{folder}/index.html", "-o", "-"
    assert old_dws(shared_cluster, *download, check=False).returncode == exits.NOT_FOUND
    shared_cluster.command("restore", tmp_path / "backup", f"{folder}/")
    assert old_dws(shared_cluster, *download).stdout == "stored"


def json_fields(document: dict | list[dict]) -> set[str]:
    return set(document[0] if isinstance(document, list) else document)


def test_previous_commands_deploy_a_site_and_change_its_settings(shared_cluster, old_dws, tmp_path):
    admin, bucket = shared_cluster.admin, shared_cluster.bucket(public=True)
    shared_cluster.command("deploy", site(tmp_path, "first"), "--to", f"/{bucket}")
    old_dws(shared_cluster, "deploy", site(tmp_path, "second"), "--to", f"/{bucket}", "--domain", "old.test")
    assert get(shared_cluster.gateway, host="old.test").text == "second"
    old_dws(shared_cluster, "rollback", f"/{bucket}")
    assert get(shared_cluster.gateway, host="old.test").text == "first"

    old_dws(shared_cluster, "bucket", "set", bucket, "--private", "--quota", "1MiB")
    assert admin.bucket(bucket).settings.quota_bytes == 1 << 20
    page = f"{shared_cluster.gateway}/{bucket}/"
    token = admin.create_access_key(bucket, read=[f"/{bucket}/"]).token
    assert (get(page).status_code, get(page, authorization=f"Bearer {token}").text) == (401, "first")
    old_dws(shared_cluster, "access-key", "revoke", bucket)
    assert get(page, authorization=f"Bearer {token}").status_code == 401


def test_a_key_that_a_previous_command_makes_and_revokes_names_its_maker(shared_cluster, previous):
    name, variables = shared_cluster.bucket(), previous | shared_cluster.laptop_environment
    for words in (("create", name, "--admin"), ("revoke", name)):
        finish(shared_cluster.spawn("access-key", *words, env=variables), True)
        [key] = (it.key for it in shared_cluster.admin.access_keys() if it.key.name == name)
        assert key.made_by == "laptop"


def test_backups_of_either_version_keep_a_password_in_force(shared_cluster, old_dws, tmp_path):
    admin, folder = shared_cluster.admin, f"/{shared_cluster.bucket(public=True)}/"
    name = f"{folder}pay.txt"
    admin.set_password(folder, "ann", "secret")
    admin.put({name: b"pay"})
    old_dws(shared_cluster, "backup", tmp_path / "old")
    shared_cluster.command("backup", tmp_path / "new")
    admin.remove([name])
    shared_cluster.command("restore", tmp_path / "old", folder)
    assert admin.get(name) == b"pay" and get(shared_cluster.gateway + name).status_code == 401
    admin.remove([name])
    admin.remove_password(folder)
    assert "not restored" in old_dws(shared_cluster, "restore", tmp_path / "new", folder, check=False).stderr
    assert admin.stat([name]) == [None]


def test_previous_release_refuses_a_migrated_catalog_without_changing_it(previous, tmp_path):
    def open_with_previous():
        program = (
            "import pathlib, dws.stores.catalog.catalog_store as it; it.LmdbCatalogStore(pathlib.Path())"
        )
        command, variables = [sys.executable, "-c", program], node_environment() | previous
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, check=False)

    assert open_with_previous().returncode == 0
    LmdbCatalogStore(tmp_path).close()
    migrated = (tmp_path / "catalog.mdb").read_bytes()
    assert b"start dws 0.7.0 or later" in open_with_previous().stderr
    assert (tmp_path / "catalog.mdb").read_bytes() == migrated


def test_earlier_agents_refuse_a_host_on_which_this_version_has_run(hosts, previous, tmp_path_factory):
    before_passwords = install(BEFORE_PASSWORDS, tmp_path_factory.mktemp("before-passwords"))
    first, second = hosts.new().start(), hosts.new()
    second.variables = previous
    second.start("--join", first.invite()).stop()
    second.variables = {}
    assert not second.start().entry.runs_balancer
    for host in (second, first):
        host.stop()
        for release in (previous, before_passwords):
            host.variables = release
            host.start(wait=False).wait_for_log("data needs dws 0.7.0 or later")
            assert host.process.wait(WITHIN_S) == exits.USAGE and "started" not in host.log
        host.variables = {}
        host.start()


@pytest.mark.timeout(900)
def test_three_hosts_are_upgraded_one_by_one_under_load(hosts, previous, old_dws, tmp_path):
    first, *others = members = [hosts.new() for _ in range(3)]
    for host in members:
        host.variables = previous
        host.start(*(["--join", old_dws(first, "host", "invite").stdout.strip()] if host in others else []))
    first.wait_until_highly_available()
    old_dws(first, "deploy", site(tmp_path, "shop"), "--to", "/shop", "--domain", "shop.test")
    assert [host.entry.version for host in members] == [PREVIOUS_VERSION] * 3

    with first.client(timeout_s=WITHIN_S) as client:
        pages = {"/large": os.urandom(3 << 20)}
        (site(tmp_path, "icons") / "Icon\r").touch()
        client.put(pages)
        client.set_bucket("shop", quota_bytes=1 << 20)
        # The load passes through an old gateway twice, and then through a new one.
        for host, neighbor in zip(members, [*others, first], strict=True):
            with pytest.raises(dws.Refused, match=r"needs dws 0\.7\.0"):
                client.put({"/Icon\r": b""})
            with pytest.raises(dws.Refused, match=f"first upgrade .*{host.entry.name}"):
                dws.Site(client, "/icons").deploy(tmp_path / "icons")
            with closing(Load(neighbor)) as load:
                assert host.stop() == 0
                assert "Traceback" not in host.log
                load.wait_for_a_write()
                host.variables = {}
                host.start().wait_until_highly_available()
                load.wait_for_a_write()
            pages |= {name: name.encode() for name in load.written}
            assert [get(it.url, host="shop.test").text for it in members] == ["shop"] * 3
        assert client.get_many(list(pages)) == pages
        assert client.bucket("shop").settings.quota_bytes == 1 << 20
        until(
            lambda: all(len(it.holders) >= 2 for it in client.stat(list(pages))), "each page has two copies"
        )
    first.wait_for_roster(
        lambda it: {host.version for host in it.hosts} == {dws.__version__}, "the new version"
    )
    assert get(f"{first.url}/shop/").status_code == 401
    first.command("put", tmp_path / "icons", "--to", "/shop/icons/")
    assert "Traceback" not in hosts.output
