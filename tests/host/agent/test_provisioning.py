"""The root key and the buckets that a host creates from its settings."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from msgspec.structs import replace

from dws.auth.keys import ClusterKeys
from dws.errors import Refused
from dws.host.agent.provisioner import Provisioner
from dws.host.directory import HostDirectory
from dws.tenancy.provisioning import ROOT_KEY_NAME, Provisions, RootKeyPlan, RootLogin, plan_root_key
from dws.tenancy.records import AccessKey, LockSettings, token_of
from tests.support.launcher.hosts import HTTP_PORT, Host
from tests.support.launcher.launch import HostCluster, NodeCluster, launch
from tests.support.waiting import until

LOGIN = RootLogin("admin", "first-password")
ROOT = AccessKey(ROOT_KEY_NAME, LOGIN.user, LOGIN.password.encode(), admin=True)


def plan(*keys: AccessKey, was_applied: bool = False) -> RootKeyPlan:
    return plan_root_key(LOGIN, keys, lambda key: key.sealed_secret.decode(), was_applied=was_applied)


@pytest.mark.parametrize("was_applied", [False, True])
def test_root_key_is_stored_if_it_is_missing_and_kept_if_it_matches(was_applied: bool) -> None:
    assert plan(was_applied=was_applied) == RootKeyPlan(must_store=True)
    assert plan(ROOT, was_applied=was_applied) == RootKeyPlan()


@pytest.mark.parametrize("change", [{"id": "other"}, {"sealed_secret": b"other"}, {"revoked_at": 1.0}])
def test_only_a_new_login_replaces_the_root_key(change: dict[str, object]) -> None:
    assert plan(replace(ROOT, **change)) == RootKeyPlan(must_store=True)
    restart = plan(replace(ROOT, **change), was_applied=True)
    assert restart.warning and not restart.must_store


@pytest.mark.parametrize("change", [{"admin": False}, {"sealed_secret": b"other"}])
def test_root_user_cannot_take_the_id_of_another_valid_key(change: dict[str, object]) -> None:
    other = replace(ROOT, name="shop", **change)
    with pytest.raises(Refused, match="revoke shop"):
        plan(other)
    assert plan(replace(other, revoked_at=1.0)) == RootKeyPlan(must_store=True)


def test_hosts_that_start_together_make_each_change_once(tmp_path: Path) -> None:
    with (
        launch(tmp_path, layout=NodeCluster, keys=True, webservers=1, copies=1) as cluster,
        cluster.client() as client,
    ):
        identity = ClusterKeys.load(tmp_path / "keys").identity

        def start(name: str, login: RootLogin = LOGIN) -> None:
            (tmp_path / name).mkdir(exist_ok=True)
            provisioner = Provisioner(HostDirectory(tmp_path / name), identity, Provisions(login, ("media",)))
            until(lambda: provisioner.step(client) is None, "the key and the bucket exist")

        client.create_access_key("imported", admin=True, imported=(LOGIN.user, LOGIN.password))
        with ThreadPoolExecutor() as pool:
            list(pool.map(start, "abc"))
        start("a")
        assert [it.target for it in client.audit_log()] == ["/", "imported", ROOT_KEY_NAME, "media"]
        assert not client.bucket("media").public

        start("a", RootLogin("renamed", LOGIN.password))
        start("b")
        assert [it.key.id for it in client.access_keys() if it.is_valid] == ["renamed"]


def test_listed_folder_becomes_private_but_a_public_bucket_stays_public(tmp_path: Path) -> None:
    with (
        launch(tmp_path, layout=NodeCluster, keys=True, webservers=1, copies=1) as cluster,
        cluster.client() as client,
    ):
        client.put({"/folder/a": b"a"})
        client.create_bucket("media", public=True)
        identity, wanted = ClusterKeys.load(tmp_path / "keys").identity, Provisions(None, ("folder", "media"))
        provisioner = Provisioner(HostDirectory(tmp_path), identity, wanted)
        until(lambda: provisioner.step(client) is None, "the buckets exist")
        assert [(it.public, it.pages) for it in map(client.bucket, wanted.buckets)] == [(False, 1), (True, 0)]


def login_status(host: Host, password: str) -> int:
    """Return the status of a console login, or 0 if the port is closed."""
    headers = {"host": "console.localhost", "authorization": f"Bearer {token_of(LOGIN.user, password)}"}
    with closing(HTTPConnection(host.address, HTTP_PORT, timeout=60)) as connection:
        try:
            connection.request("GET", "/api/session", headers=headers)
        except ConnectionRefusedError:
            return 0
        with connection.getresponse() as response:
            return response.status


def start_with(host: Host, password: str) -> Host:
    """Start a host, and check that its first answer already accepts the password."""
    host.variables = {"DWS_ROOT_USER": LOGIN.user, "DWS_ROOT_PASSWORD": password, "DWS_BUCKETS": "media"}
    host.start("--log-level", "debug", wait=False)
    assert until(lambda: {login_status(host, password)} - {0, 503}, "the console answers") == {200}
    host.wait_for_log("\nup: ")
    return host


@pytest.mark.slow
def test_root_login_follows_the_environment_through_a_restore(hosts: HostCluster, tmp_path: Path) -> None:
    old = start_with(hosts.new(), "first-password")
    with old.client() as client:
        client.set_bucket("media", public=True, object_lock=LockSettings())
        client.put({"/media/a": b"a"})
    old.command("backup", str(tmp_path / "backup"))
    assert "first-password" not in old.log + str(
        [(it.cmdline(), it.environ()) for it in old.nodes().values()]
    )
    assert old.stop() == 0

    new = start_with(hosts.new(), "second-password")
    new.command("restore", str(tmp_path / "backup"))
    with new.client() as client:
        media = client.bucket("media")
    assert (media.pages, media.public, media.settings.object_lock) == (1, True, LockSettings())
    assert (login_status(new, "first-password"), login_status(new, "second-password")) == (401, 200)

    assert new.stop() == 0
    assert login_status(start_with(new, "third-password"), "second-password") == 401
