"""Backups and restores finish what they can, and neither expose a page nor give it to another customer."""

from pathlib import Path

import pytest
from blake3 import blake3

from dws.backup.archive import Archive
from dws.protocol.names import CONFIG_PREFIX, LOCKS
from dws.sdk.client import Client
from tests.cluster.backups.test_config_backup import back_up, client, dws_json, names, wipe
from tests.support.launcher.launch import NodeCluster, launch

__all__ = ["client"]

pytestmark = pytest.mark.slow

PASSWORD = b"/*\n  Basic-Auth: ann:secret\n"


@pytest.mark.parametrize(("before", "after"), [(0o755, 0o700), (0o750, 0o750)])
def test_backup_and_data_directories_are_closed_to_other_users(
    running: NodeCluster, tmp_path: Path, before: int, after: int
) -> None:
    back_up(running, tmp_path)
    tmp_path.chmod(before)
    back_up(running, tmp_path)
    assert tmp_path.stat().st_mode & 0o777 == after
    assert not any(running.data(node).stat().st_mode & 0o007 for node in ("balancer", "web-1"))


def test_backup_and_restore_finish_after_the_loss_of_a_server(tmp_path: Path) -> None:
    saved = tmp_path / "saved"
    with launch(tmp_path, layout=NodeCluster, webservers=3) as cluster, cluster.client() as client:
        client.put({"/a/_headers": PASSWORD, "/a/secret": b"secret", "/b": b"b"}, copies=3)
        back_up(cluster, saved)
        back_up(cluster, saved)
        good = Archive(saved).chosen()
        client.put({"/a/_headers": PASSWORD + b"\n"}, copies=1)
        client.put({"/c": b"c"})
        cluster.kill(victim := client.stat(["/a/_headers"])[0].holders[0].name)
        cluster.wait_state(victim, "dead")
        for _ in range(2):
            code, result = dws_json(cluster, "backup", saved, "--keep", "1")
            assert (code, [it["name"] for it in result["unreadable"]]) == (5, ["/a/_headers"])
            assert Archive(saved).backups() == [good, result["backup"]]
        wipe(client)
        code, result = dws_json(cluster, "restore", saved)
        assert (code, result["damaged"], result["withheld"], result["fewer_copies"]) == (5, 1, 1, 1)
        assert names(client) == ["/b", "/c"]
        code, result = dws_json(cluster, "restore", saved, "--at", good, "--overwrite")
        assert (code, result["stored"], result["same"]) == (0, 2, 1)


def test_page_is_not_restored_without_its_password(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.put({"/blog/_headers": PASSWORD})
    back_up(running, tmp_path)
    wipe(client, "/blog/")
    assert dws_json(running, "restore", tmp_path, "/blog/a")[1]["withheld"] == 1
    Archive(tmp_path).path(blake3(PASSWORD).hexdigest()).write_bytes(b"damaged")
    assert dws_json(running, "restore", tmp_path)[1]["withheld"] == 1
    assert dws_json(running, "restore", tmp_path, "/blog/a", "--allow-public")[1]["stored"] == 1


def test_overwrite_keeps_the_password_of_newer_pages(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.put({"/blog/_headers": b"# open\n"})
    back_up(running, tmp_path)
    client.put({"/blog/_headers": PASSWORD, "/blog/a": b"secret", "/blog/new": b"secret"})
    assert dws_json(running, "restore", tmp_path, "--overwrite")[1]["withheld"] == 1
    assert client.get_many(["/blog/_headers", "/blog/a"]) == {"/blog/_headers": PASSWORD, "/blog/a": b"blog"}
    client.remove(["/blog/new"])
    assert dws_json(running, "restore", tmp_path, "--overwrite")[0] == 0


@pytest.mark.parametrize("has_lineage", [True, False])
def test_backup_does_not_apply_to_another_bucket_of_the_same_name(
    running: NodeCluster, client: Client, tmp_path: Path, has_lineage: bool
) -> None:
    key = client.create_access_key("old", write=["/shop"]).key
    client.add_domain("old.example", to="/shop", allow_public=True)
    back_up(running, tmp_path)
    wipe(client, "/shop/", f"{CONFIG_PREFIX}keys/", f"{CONFIG_PREFIX}domains/")
    if has_lineage:
        client.remove_bucket("shop")
    else:
        wipe(client, CONFIG_PREFIX)
    client.create_bucket("shop", history_s=0)
    client.put({"/shop/a": b"new customer"})
    code, result = dws_json(running, "restore", tmp_path, "--overwrite")
    assert (code, result["foreign"]) == (5, 4)
    assert (client.get("/shop/a"), client.access_keys(), client.domains()) == (b"new customer", [], [])
    assert dws_json(running, "restore", tmp_path, "--overwrite", "--merge-bucket", "shop")[0] == 0
    assert [it.key.created_at for it in client.access_keys()] == [key.created_at]


def test_pages_saved_from_a_removed_bucket_do_not_reach_its_successor(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.set_bucket("shop", quota_bytes=0, history_s=3600)
    version = client.put({"/shop/old": b"old customer"}).version
    client.remove([record.name for record in client.list("/shop/")])
    client.remove_bucket("shop")
    client.restore_version("/shop/old", version)
    back_up(running, tmp_path)
    client.remove(["/shop/old"])
    client.create_bucket("shop", history_s=0)
    assert dws_json(running, "restore", tmp_path)[1]["foreign"] == 1
    assert not list(client.list("/shop/"))


def test_removed_bucket_is_reopened_with_its_pages(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.set_bucket("shop", quota_bytes=0)
    back_up(running, tmp_path)
    wipe(client, "/shop/")
    client.remove_bucket("shop")
    assert dws_json(running, "restore", tmp_path)[0] == 0
    [shop] = (it for it in client.buckets() if it.name == "shop")
    assert shop.pages == 2 and shop.settings and not shop.settings.removed_at


@pytest.mark.parametrize("is_deployed", [False, True])
@pytest.mark.parametrize("had_domain", [False, True])
def test_newer_domain_serves_only_restored_files_that_were_public(
    running: NodeCluster, client: Client, tmp_path: Path, had_domain: bool, is_deployed: bool
) -> None:
    client.set_bucket("shop", quota_bytes=0)
    if is_deployed:
        wipe(client, "/shop/")
        (tmp_path / "index.html").write_text("draft")
        running.command("deploy", tmp_path, "--to", "/shop")
    if had_domain:
        client.add_domain("old.example", to="/shop", allow_public=True)
    back_up(running, tmp_path / "saved")
    saved = [it for it in names(client, "/shop/") if not it.endswith(LOCKS)]
    wipe(client, "/shop/")
    if had_domain:
        client.remove_domain("old.example")
    client.add_domain("new.example", to="/shop", allow_public=True)
    code, _ = dws_json(running, "restore", tmp_path / "saved")
    assert (code, names(client, "/shop/")) == ((0, saved) if had_domain else (5, []))


def test_blocked_page_is_restored_only_after_its_rule(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    client.put({"/_redirects": b"/Drafts/* /404.html 404!\n", "/Drafts/a": b"secret"})
    back_up(running, tmp_path)
    client.remove(["/Drafts/a", "/blog/a"])
    client.put({"/_redirects": b"/old /new\n"})
    code, result = dws_json(running, "restore", tmp_path)
    assert (code, result["withheld"], result["stored"]) == (5, 1, 1)
    assert dws_json(running, "restore", tmp_path, "--overwrite")[0] == 0
    rules, page = client.stat(["/_redirects", "/Drafts/a"])
    assert rules.record.version < page.record.version
    wipe(client)
    Archive(tmp_path).path(rules.record.digest.hex()).write_bytes(b"damaged")
    assert dws_json(running, "restore", tmp_path)[0] == 5 and not names(client, "/Drafts/")


def test_one_restore_moves_a_password_back_to_another_folder(
    running: NodeCluster, client: Client, tmp_path: Path
) -> None:
    saved = {"/blog/_headers": b"/x" + PASSWORD, "/blog/x/1": b"secret", "/blog/y/1": b"open"}
    client.put(saved)
    back_up(running, tmp_path)
    client.put({"/blog/_headers": b"/y" + PASSWORD, "/blog/x/1": b"open", "/blog/y/1": b"secret"})
    assert dws_json(running, "restore", tmp_path, "--overwrite")[0] == 0
    assert client.get_many(list(saved)) == saved
    guard, secret, opened = (it.record.version for it in client.stat(list(saved)))
    assert opened < guard < secret
