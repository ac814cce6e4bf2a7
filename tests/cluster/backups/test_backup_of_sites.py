"""Deployed sites in backups: deploys during a backup, incomplete sites, and recovery after a rebuild."""

import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3
from msgspec.structs import replace

from dws import Client
from dws.backup.archive import Archive
from dws.deploy.blobs import check_site
from dws.deploy.deploy import ClientLink, Deploy
from dws.deploy.store import TakeTurn
from dws.hazards import Consent
from dws.protocol import releases
from dws.protocol.messages import Record
from tests.cluster.actions import Shell, rebuild_catalog, remove_all
from tests.cluster.sites.test_deploys import prepared, shown
from tests.support.launcher.launch import NodeCluster
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

STATE = releases.state_name("/blog")
SWEPT = {"keep": 1, "grace_s": 0}


@pytest.fixture
def client(running: NodeCluster) -> Iterator[Client]:
    with running.client() as connected:
        yield connected


def deploy(client: Client, data: bytes, **settings: Any) -> None:
    """Deploy a site with the one file `a`."""
    contents, publish = prepared(Path("site"), "/blog", data)
    deployer = Deploy(ClientLink(client, "/blog"), contents, print, lambda progress: None)
    deployer.run(replace(publish, **settings))


@pytest.mark.parametrize(
    ("moment", "settings"),
    [
        ("before the state is listed", {}),
        ("after the state is listed", SWEPT),
        pytest.param("before the state is listed", SWEPT, marks=pytest.mark.release),
        pytest.param("after the state is listed", {}, marks=pytest.mark.release),
    ],
)
@pytest.mark.usefixtures("without_snapshots")
def test_a_backup_during_deploys_restores_a_complete_site(
    dws: Shell, client: Client, monkeypatch: pytest.MonkeyPatch, settings: dict[str, int], moment: str
) -> None:
    deploy(client, b"0", **settings)
    Path("key").write_text(dws("backup-key").stdout)
    listing, numbers = Client.list, count(1)

    def list_during_deploys(self: Client, prefix: str = "/", **options: Any) -> Iterator[Record]:
        records = list(listing(self, prefix, **options))
        if prefix != "/":
            return iter(records)
        for _ in range(2):
            deploy(client, b"%d" % next(numbers), **settings)
        if moment == "before the state is listed":
            records = [each for each in records if each.name < STATE] + list(listing(self, STATE))
        return iter(records)

    with monkeypatch.context() as patched:
        patched.setattr(Client, "list", list_during_deploys)
        assert not dws.json("backup saved --no-encrypt", 5)["one_moment"]
        dws("backup encrypted --encrypt", 5)
    dws("restore encrypted --verify --backup-key key")
    archive = Archive(Path("saved"))
    names = [entry.name for entry in archive.entries(archive.chosen())]
    assert len(names) == len(set(names))
    assert [name for name in names if name.startswith("/blog/")][-1] == STATE
    remove_all(client)
    dws("restore saved")
    assert shown(client, "/blog")["a"] in (b"0", b"2")
    for release in releases.read_state(client.get(STATE)).kept:
        dws(f"release /blog {release.number}")
        assert shown(client, "/blog") == {"a": b"%d" % (release.number - 1)}


@pytest.mark.parametrize("lost", ["file", "part", "manifest"])
def test_backup_restore_and_doctor_report_an_incomplete_site(dws: Shell, client: Client, lost: str) -> None:
    deploy(client, b"1", **SWEPT)
    dws("backup saved")
    [manifest] = releases.read_state(client.get(STATE)).manifests
    [part] = releases.read_manifest(client.get(releases.blob_name("/blog", manifest))).parts
    digest = {"file": blake3(b"1").digest(), "part": part, "manifest": manifest}[lost]
    client.remove([releases.blob_name("/blog", digest)])

    report = dws.json("backup saved --keep 1", 5)
    assert (report["incomplete_sites"], report["deleted"]) == (["/blog/"], 0)
    dws("backup-key")
    assert dws.json("backup encrypted --encrypt", 5)["incomplete_sites"] == ["/blog/"]
    problems = {each["code"]: each for each in dws.json("doctor", 1)["problems"]}
    assert "1 stored file is missing from release 1 (shown)" in problems["site-incomplete"]["text"]
    assert "/blog/ is incomplete in backup" in dws("restore saved --dry-run", 5).stderr

    deploy(client, b"2", consent=Consent.of(allow_public=lost != "file"))
    assert "keeps its current one" in dws("restore saved --overwrite", 5).stderr
    assert shown(client, "/blog") == {"a": b"2"}
    remove_all(client)
    assert "/blog/ is incomplete in the cluster" in dws("restore saved", 5).stderr
    dws(f"restore saved --at {Archive(Path('saved')).backups()[0]}")
    assert shown(client, "/blog") == {"a": b"1"}


def test_site_check_ignores_a_release_that_is_deleted_concurrently(
    dws: Shell, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy(client, b"1", **SWEPT)
    listing = Client.list

    def list_before_a_deploy(self: Client, prefix: str) -> Iterator[Record]:
        records = list(listing(self, prefix))
        deploy(client, b"2")
        return iter(records)

    monkeypatch.setattr(Client, "list", list_before_a_deploy)
    assert check_site(client, "/blog") is None


def test_a_rebuild_keeps_copies_and_a_restore_brings_back_expiry(
    cluster: Callable[..., NodeCluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    running = cluster(rebuild_quiet_s=4.0)
    dws, client = Shell(running), running.admin

    def settings(*names: str) -> list[tuple[int, int] | None]:
        return [page and (page.record.copies, page.record.expires) for page in client.stat(names)]

    end, part = int(time.time()) + 3600, "/_dws/s3/parts/site/id/00001"
    deploy(client, b"1")
    ClientLink(client, "/blog").take(TakeTurn("0" * 32, "bob"))
    client.put({"/small": b"small"}, copies=1, expires={"/small": end})
    client.put({"/large": bytes(2_000_000)}, copies=2)
    client.put({"/past": b"past", part: b"part"}, expires={"/past": end + 1, part: end})
    dws("backup saved")
    [manifest] = Path("saved/manifests").iterdir()
    manifest.write_text(manifest.read_text().replace(f'"expires":{end + 1}', '"expires":1'))
    client.put({"/past": b"past"})
    dws("restore saved --overwrite")
    assert settings("/past") == [(0, 0)], "without a rebuild, a restore removes no page"

    rebuild_catalog(running)
    running.wait_alive()
    assert settings("/small", "/large", "/past") == [(1, 0), (2, 0), (0, 0)]
    assert settings(part) == [(0, pytest.approx(time.time() + 7 * 86_400, abs=600))]
    until(lambda: settings("/blog/_dws-releases/turn") == [None], "the deploy lock has expired")
    deploy(client, b"2")

    assert "--overwrite restores them" in dws("restore saved /small").stderr
    report = dws.json("restore saved /small /past --overwrite")
    assert (report["stored"], report["expire"]) == (1, 1)
    until(lambda: settings("/small", "/past") == [(1, end), None], "the expiry is back")
    dws("restore saved /past --permanent")
    assert client.get("/past") == b"past"
