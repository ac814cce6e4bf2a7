"""A host's disks keep their names and ports, and never turn into empty web servers."""

import errno
import json
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest

from dws.errors import ConfigError, Refused
from dws.host.directory import HostDirectory
from dws.host.disks import Disk, Disks, adopt_disks
from dws.protocol.messages import ServerStatus
from dws.runtime.files import store_directory
from dws.stores.pages.lifecycle import StoreLifecycle
from tests.doctor.rules.test_cluster import server

MAIN, SECOND = server(1, name="h"), server(2, name="h-disk2")


@pytest.fixture(autouse=True)
def in_empty_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("host").mkdir()


def start(*paths: str) -> Disks:
    """Start a host with these --disk options. The web servers that may run create their stores."""
    disks = Disks(HostDirectory(Path("host")), "h", 5600, [Path(path) for path in paths])
    for state in disks.check():
        if not state.problem:
            (state.disk.path / "store.mdb").touch()
    disks.check()
    return disks


def layout(disks: Disks) -> dict[str, tuple[str, int]]:
    return {it.disk.path.name: (it.disk.name, it.disk.port) for it in disks.check() if not it.problem}


def problem(disks: Disks, *servers: ServerStatus) -> str:
    main, second, *_ = disks.check(servers or None)
    assert not main.problem
    return second.problem


def test_disks_keep_names_and_ports_in_any_order_and_at_a_new_path() -> None:
    start("b")
    expected = {"webserver": ("h", 5610), "b": ("h-disk2", 5612), "a": ("h-disk3", 5614)}
    assert layout(start("a", "b")) == layout(start("b", "a")) == expected
    Path("b").rename("c")
    assert layout(start("a", "c"))["c"] == expected["b"]


def test_ports_follow_the_base_port_of_the_host() -> None:
    start("a")
    assert layout(Disks(HostDirectory(Path("host")), "h", 7600, []))["a"] == ("h-disk2", 7612)


def test_absent_disk_is_left_untouched_until_it_is_back() -> None:
    start("a")
    Path("a").rename("away")
    disks = start("a")
    assert "is missing" in problem(disks, MAIN, SECOND) and disks.needs_status
    Path("a").mkdir()
    assert "has no store" in problem(disks, MAIN, SECOND)
    Path("away").rename("a")
    assert not problem(disks) and not disks.needs_status


def test_swapped_disks_do_not_run() -> None:
    start("a", "b")
    for old, new in ("ax", "ba", "xb"):
        Path(old).rename(new)
    assert "holds another store" in problem(start("a", "b"))


def test_empty_disk_replaces_a_forgotten_one() -> None:
    disks = start("a")
    shutil.rmtree("a")
    Path("a/lost+found").mkdir(parents=True)
    assert "dws node forget h-disk2" in problem(disks, MAIN, SECOND)
    assert not problem(disks, MAIN) and not problem(disks)


def test_disk_without_its_option_serves_until_it_is_drained() -> None:
    start("a")
    disks = start()
    assert not problem(disks, MAIN, server(2, name="h-disk2", draining=True, to_move=1))
    assert "dws node drain h-disk2" in disks.check()[1].notice
    assert "is drained" in problem(disks, MAIN, server(2, name="h-disk2", draining=True))
    assert "is drained" in problem(disks)
    disks.check([MAIN])
    assert start().names == ("h",) and Path("a/store.mdb").exists()


@pytest.mark.parametrize("paths", ["a a", "a link", "a a/b", "host", "host/webserver/x", "host/balancer"])
def test_overlapping_directories_are_refused(paths: str) -> None:
    Path("link").symlink_to("a")
    with pytest.raises(ConfigError, match="give each --disk"):
        start(*paths.split())
    assert start().names == ("h",)


@pytest.mark.parametrize(("path", "text"), [("typo/a", "missing"), ("home", "other files"), ("file", "use")])
def test_unusable_new_disk_is_reported_and_goes_away_with_its_option(path: str, text: str) -> None:
    Path("home/photos").mkdir(parents=True)
    Path("file").touch()
    assert text in problem(start(path))
    assert start().names == ("h",)


def test_adopted_store_keeps_its_name_and_is_expected_from_then_on(tmp_path: Path) -> None:
    old = tmp_path / "host/webserver/web-1"
    old.mkdir(parents=True)
    (old / "store.mdb").touch()
    adopt_disks(HostDirectory(Path("host")), [Disk("web-1", old, 5610, 5611)])
    old.rename("away")
    assert layout(start()) == {}
    Path("away").rename(old)
    assert layout(start("a")) == {"web-1": ("web-1", 5610), "a": ("h-disk2", 5612)}


def test_no_store_is_created_below_an_unmounted_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("fstab").write_text(f"#/dev/a {tmp_path} ext4\n/dev/b {tmp_path}/my\\040disk ext4 nofail\n")
    monkeypatch.setattr(store_directory, "_EXPECTED", Path("fstab"))
    assert "not mounted" in problem(start("my disk"))
    with pytest.raises(Refused, match="not mounted"):
        StoreLifecycle(Path("my disk/web-1"), pytest.fail)
    monkeypatch.setattr(store_directory, "_MOUNTED", Path("fstab"))
    assert not problem(start("my disk"))


def test_directory_of_a_newer_format_is_refused() -> None:
    Path("host/disks.json").write_text('{"disks": [], "format": 99, "format_since": "9.0.0"}')
    with pytest.raises(Refused, match=r"start dws 9\.0\.0 or later"):
        start()


def test_host_with_a_full_disk_starts_and_saves_the_new_format_later() -> None:
    start()
    file = Path("host/disks.json")
    current = json.loads(file.read_text())
    file.write_text(json.dumps({"disks": current["disks"][:1], "base_port": 5600}))
    with patch("dws.host.disks.save_document", side_effect=OSError(errno.ENOSPC, "full")):
        disks = start()
    assert layout(disks) == {"webserver": ("h", 5610)}
    assert json.loads(file.read_text()) == current
