"""Root runs commands in a directory whose owner has planted links, hard links and pipes there."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from dws.auth.keys import ClusterKeys
from dws.cli.setup import host_files, system
from dws.errors import ConfigError
from dws.host import disks
from dws.host.agent.founding import found
from dws.host.agent.rollout_runner import request_changes
from dws.host.directory import HostDirectory
from dws.runtime.files import owners
from dws.runtime.files.checked_files import SourceFile
from dws.settings.resolution import Settings
from dws.supervisor.node_group import LOCK_FILE
from tests.support.launcher.commands import run_dws
from tests.support.ports import free_ports

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")

USER = 54_321


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """No host runs, so a recovery would wait for answers in vain."""
    monkeypatch.setattr("dws.cli.hosts.recover._TIMEOUT_S", 0.1)


@pytest.fixture
def top() -> Iterator[Path]:
    """A directory of root's that, unlike `tmp_path`, every user can enter."""
    with TemporaryDirectory() as name:
        os.chmod(name, 0o755)
        yield Path(name)


@pytest.fixture
def host(top: Path) -> HostDirectory:
    """A stopped host that belongs to USER."""
    found(directory := HostDirectory(top / "data"), "one", port=free_ports(12)[0])
    for path in (directory.path, *directory.path.iterdir()):
        os.chown(path, USER, USER)
    return directory


@pytest.fixture
def service(host: HostDirectory, monkeypatch: pytest.MonkeyPatch) -> HostDirectory:
    """The same host as that of the systemd service."""
    monkeypatch.setattr(owners, "SERVICE_DIRECTORY", host.path)
    return host


@pytest.fixture
def roots(top: Path) -> HostDirectory:
    """Another cluster, which only root can use."""
    found(directory := HostDirectory(top / "roots"), "other", port=free_ports(12)[0])
    directory.path.chmod(0o700)
    return directory


def plant(link: Path, target: Path) -> None:
    link.unlink(missing_ok=True)
    link.symlink_to(target)
    os.lchown(link, USER, USER)


def state_of(directory: Path) -> dict[Path, tuple[int, int, int]]:
    found = {it: it.lstat() for it in (directory, *directory.rglob("*"))}
    return {path: (it.st_uid, it.st_mode, it.st_mtime_ns) for path, it in found.items()}


def recover(host: HostDirectory) -> str:
    """Run `dws host recover`, and return its error."""
    result = run_dws("host", "recover", "--data", host.path, "--yes", check=False)
    return result.stderr if result.exit_code else ""


def test_recovery_leaves_only_files_of_the_owner(host: HostDirectory) -> None:
    assert not recover(host)
    assert {(it.stat().st_uid, it.stat().st_gid) for it in host.path.iterdir()} == {(USER, USER)}
    assert (os.geteuid(), os.getegid()) == (0, 0)


@pytest.mark.parametrize("owner", [0, USER])
def test_lock_file_cannot_be_a_link(host: HostDirectory, top: Path, owner: int) -> None:
    for path in (host.path, *host.path.iterdir()):
        os.chown(path, owner, owner)
    plant(host.path / LOCK_FILE, top / "outside")
    assert "is a link or a special file" in recover(host)
    assert not (top / "outside").exists()


def test_recovery_does_not_write_through_a_linked_directory(
    host: HostDirectory, roots: HostDirectory
) -> None:
    (roots.path / "catalog.mdb").touch()
    plant(host.catalog_copy, roots.path)
    before = state_of(roots.path)
    assert f"for the user {USER}" in recover(host)
    assert state_of(roots.path) == before


@pytest.mark.parametrize("make", [plant, Path.hardlink_to])
def test_recovery_does_not_extend_roots_file_as_a_spare(host: HostDirectory, top: Path, make) -> None:
    (outside := top / "outside").write_text("root's")
    (spare := host.path / ".roster.json.spare").unlink()
    make(spare, outside)
    assert f"for the user {USER}" in recover(host)
    assert outside.read_text() == "root's"


def test_swap_after_the_check_gains_nothing(host: HostDirectory, roots: HostDirectory) -> None:
    with pytest.raises(PermissionError), owners.as_owner(host.roster_file):
        assert 0 not in (os.geteuid(), os.getegid(), *os.getgroups())
        host.balancer.symlink_to(roots.path)
        (host.balancer / "new").touch()
    assert os.geteuid() == 0 and not (roots.path / "new").exists()


def test_requested_settings_belong_to_the_owner(host: HostDirectory) -> None:
    request_changes(host, {"config.dead_s": "30"})
    assert host.requested_file.stat().st_uid == USER


@pytest.mark.parametrize("command", [("keys", "show", "admin"), ("keys", "rotate")])
def test_key_file_cannot_lead_to_roots_keys(host: HostDirectory, roots: HostDirectory, top, command) -> None:
    (top / "keys").symlink_to(host.keys)
    plant(host.keys, roots.keys)
    before = state_of(roots.path)
    result = run_dws(*command, "--keys", top / "keys", check=False)
    assert result.exit_code and not result.stdout
    assert "a link of user" in result.stderr or "Permission denied" in result.stderr
    assert state_of(roots.path) == before


def test_rotation_works_through_roots_links(host: HostDirectory, top: Path) -> None:
    (top / "linked").symlink_to("data")
    (top / "keys").symlink_to(top / "linked/keys")
    run_dws("keys", "rotate", "--keys", top / "keys")
    assert len(ClusterKeys.load(host.keys).secrets) == 2 and host.keys.stat().st_uid == USER


def test_owner_may_link_to_its_own_files(host: HostDirectory) -> None:
    keys = ClusterKeys.load(host.keys)
    plant(host.keys, host.keys.rename(host.path / "moved"))
    assert ClusterKeys.load(host.keys) == keys


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (plant, "a link of user"),
        (Path.hardlink_to, "a hard link"),
        (lambda path, _: os.mkfifo(path), "a named pipe"),
        (lambda path, _: (path.touch(), os.truncate(path, 1 << 27)), "at most 64 MiB"),
    ],
)
def test_trap_is_not_read(service: HostDirectory, roots: HostDirectory, make, reason: str) -> None:
    service.roster_file.unlink()
    make(service.roster_file, roots.roster_file)
    with pytest.raises(OSError, match=reason):
        service.roster()


def test_root_can_run_a_host_in_another_users_directory(host: HostDirectory) -> None:
    for path in host.path.iterdir():
        os.chown(path, 0, 0)
    assert not recover(host)
    assert {it.stat().st_uid for it in host.path.iterdir()} == {0}


def test_service_cannot_pass_off_its_directory_as_roots(service: HostDirectory) -> None:
    os.chown(service.roster_file, 0, 0)
    assert owners.owner_of(service.roster_file) == (USER, USER, str(USER))


@pytest.mark.parametrize("command", [("host", "run"), ("serve", "balancer"), ("cluster", "run")])
def test_root_runs_no_node_in_the_services_directory(service: HostDirectory, command) -> None:
    result = run_dws(*command, "--data", service.path / "new", "--port", free_ports(12)[0], check=False)
    assert result.exit_code and f"runuser -u {USER}" in result.stderr


def test_root_does_not_take_settings_from_the_services_directory(service: HostDirectory) -> None:
    (service.path / "dws.toml").write_text('place = "north"')
    with pytest.raises(ConfigError, match="DWS_CONFIG"):
        Settings.load({}, service.path)
    assert Settings.load({"DWS_CONFIG": str(service.path / "dws.toml")}).get("place") == "north"


def test_salvage_does_not_read_through_a_link(host: HostDirectory, roots: HostDirectory, top: Path) -> None:
    (segments := host.webserver / "segments").mkdir(parents=True)
    os.chown(segments, USER, USER)
    plant(segments / "00000001", roots.keys)
    result = run_dws("salvage", host.path, "-o", top / "out", check=False)
    assert "a link of user" in result.stderr and not (top / "out").exists()


def test_list_of_disks_cannot_lead_out_of_the_directory(host: HostDirectory) -> None:
    disks.adopt_disks(host, [disks.Disk("one", host.path / "../roots", 1, 2)])
    assert disks.listed_paths(host) == {}


class TestSetup:
    @pytest.fixture(autouse=True)
    def machine(self, service: HostDirectory, top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(
            system, "pwd", SimpleNamespace(getpwnam=lambda _: SimpleNamespace(pw_uid=USER, pw_gid=USER))
        )
        monkeypatch.setattr(host_files, "DIRECTORY", service)
        monkeypatch.setattr(host_files, "SAVED_KEYS", top / "keys.saved")
        monkeypatch.setattr(host_files, "UNITS", top)

    def test_service_gets_copied_files_but_no_linked_ones(self, service, roots) -> None:
        shutil.copy(roots.keys, service.path / "copied")
        (service.path / "hard").hardlink_to(roots.keys)
        plant(service.path / "soft", roots.roster_file)
        before = state_of(roots.path)
        host_files.give_directory()
        assert (service.path / "copied").stat().st_uid == USER and state_of(roots.path) == before

    @pytest.mark.parametrize("disk", ["disk", "disk/new"])
    def test_disk_cannot_lead_to_roots_directory(self, service, roots, disk: str) -> None:
        plant(service.path / "disk", roots.path)
        before = state_of(roots.path)
        with pytest.raises(OSError, match="a link of user"):
            system.give_directory(service.path / disk)
        assert state_of(roots.path) == before

    def test_linked_key_file_is_neither_copied_nor_given_away(self, service, roots, top) -> None:
        plant(service.keys, roots.keys)
        SourceFile(service.keys).remove_copy()
        with pytest.raises(ConfigError, match="a link of user"):
            host_files.link_to_service(top / "keys")
        assert roots.keys.stat().st_uid == 0 and not (top / "keys.saved").exists()

    def test_linked_disk_cannot_add_lines_to_the_unit(self, service) -> None:
        plant(service.path / "disk", Path('/mnt/x"\nUser=root\n#'))
        with pytest.raises(ConfigError, match="control character"):
            host_files.drop_in_text([service.path / "disk"])
