"""An undo publishes nothing that was protected, and makes no page worse."""

import shlex
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import dws
from dws.errors import Refused
from dws.protocol.messages import DEAD, Action, Step
from tests.cluster.actions import Shell, write_tree
from tests.cluster.sites.test_write_order import PASSWORD, SECRET, folder, public_secrets
from tests.support.launcher.launch import Cluster, NodeCluster
from tests.support.launcher.transports import both_transports

pytestmark = pytest.mark.slow


@pytest.fixture
def client(shared_cluster: Cluster) -> dws.Client:
    return shared_cluster.admin


@pytest.fixture
def run(shared_cluster: Cluster) -> Shell:
    return Shell(shared_cluster)


@pytest.fixture
def site(shared_cluster: Cluster) -> str:
    return "/" + shared_cluster.bucket(is_site=True)


@pytest.mark.parametrize("is_purged", [False, True])
def test_undo_refuses_to_restore_a_page_without_its_password(
    client: dws.Client, site: str, is_purged: bool
) -> None:
    page, headers = f"{site}/admin/pay", f"{site}/_headers"
    version, then = client.put({page: b"1", headers: PASSWORD}).version, time.time()
    client.remove([page, headers])
    if is_purged:
        client.purge(headers)
    with pytest.raises(Refused, match=headers):
        client.undo(site if is_purged else f"{site}/admin/", then)
    with pytest.raises(Refused, match=headers):
        client.restore_version(page, version)
    client.undo(page, then, allow_public=True)
    assert client.get(page) == b"1"


def test_undo_needs_consent_to_remove_the_password_of_a_private_file(client: dws.Client, site: str) -> None:
    client.put({f"{site}/a": b"public"})
    then = time.time()
    client.put({f"{site}/_headers": PASSWORD})
    with pytest.raises(Refused, match="would lose its guard"):
        client.undo(site, then)
    result = client.undo(site, then, allow_public=True)
    assert f"the passwords in {site}/_headers end" in result.warnings[0]
    assert not client.undo(site, result.started_at).warnings


@both_transports
def test_undo_commands_printed_by_rm_restore_the_pages(run: Shell, client: dws.Client, site: str) -> None:
    pages = {f"{site}/a": b"1", f"{site}/d/b": b"2", f"{site}/_headers": PASSWORD}
    client.put(pages)
    for command in run.json(f"rm {shlex.join(pages)}")["undo"]["commands"]:
        run(f"{command} --yes")
    assert client.get_many(list(pages)) == pages


def test_undo_keeps_a_password_until_the_protected_content_is_gone(
    shared_cluster: Cluster, client: dws.Client, site: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.put(before := folder(site, b"public", b"# nothing"))
    then = time.time()
    client.put(folder(site, SECRET, PASSWORD))
    with pytest.raises(Refused, match="lose its guard"):
        client.undo(f"{site}/_headers", then)
    monkeypatch.setattr("dws.bulk.edits.BATCH_MAX_PAGES", 3)
    exposed: set[str] = set()
    with shared_cluster.client() as visitor:
        client.undo(site, then, on_progress=lambda _: exposed.update(public_secrets(visitor)))
    assert (exposed, client.get_many(list(before))) == (set(), before)


def test_undo_refuses_to_restore_a_release_without_its_parents_password(
    client: dws.Client, site: str, tmp_path: Path
) -> None:
    client.put({f"{site}/_headers": b"/blog/admin" + PASSWORD})
    dws.Site(client, f"{site}/blog").deploy(write_tree(tmp_path, {"admin/pay": b"1"}))
    then = time.time()
    client.remove([f"{site}/blog/_dws-releases/state", f"{site}/_headers"])
    with pytest.raises(Refused, match="_headers, line 2 guarded it"):
        client.undo(f"{site}/blog/", then)


@both_transports
def test_removing_releases_is_refused_if_it_would_publish_private_files(
    run: Shell, client: dws.Client, site: str, tmp_path: Path
) -> None:
    client.put({f"{site}/db.sql": b"1"})
    then = time.time()
    dws.Site(client, site).deploy(write_tree(tmp_path, {"index.html": b"2"}))
    client.add_domain("shop.example", to=f"{site}/")
    assert "db.sql" in run(f"undo {site} --to @{then} --yes", 8).output
    assert "db.sql" in run(f"rm -r --releases {site}/_dws-releases --yes", 8).output
    client.remove_domain("shop.example")
    assert client.undo(site, then).changes


@both_transports
def test_undo_skips_pages_whose_old_version_was_purged(run: Shell, client: dws.Client, site: str) -> None:
    replaced, recreated, added = (f"{site}/{it}" for it in "abc")
    old, then = client.put({replaced: b"1", recreated: b"1"}).version, time.time()
    client.remove([recreated])
    client.purge(recreated)
    for content in (b"2", b"3"):
        client.put(dict.fromkeys([replaced, recreated, added], content))
    client.revise([Step(Action.PURGE, replaced, old)])  # Like an expiry, this leaves no audit entry.
    assert "except for 2 files" in run(f"undo {site} --to @{then} --yes", 1).output
    assert [it.name for it in client.list(site)] == [replaced, recreated]
    with pytest.raises(Refused, match="purged or has expired"):
        client.undo(site, then)


def test_undo_reports_only_the_settings_of_its_bucket(client: dws.Client, site: str) -> None:
    then = time.time()
    client.set_bucket(site[1:], public=True)
    client.create_bucket(f"{site[1:]}-other")
    client.add_domain("other.example", to=f"{site}-other/")
    [text] = client.undo(site, then).changed_settings
    assert text.endswith(f"bucket set {site[1:]} (public)")


def test_undo_skips_a_version_whose_only_copy_is_on_a_dead_server(
    cluster: Callable[..., NodeCluster], tmp_path: Path
) -> None:
    running = cluster()
    client, site = running.admin, "/" + running.bucket(is_site=True)
    page, blog = f"{site}/a", dws.Site(client, f"{site}/blog")
    blog.deploy(write_tree(tmp_path / "blog", {"index.html": b"1"}))
    old, then = client.put({page: b"1"}, copies=1).version, time.time()
    [holder] = running.holders(page)
    client.put({page: b"2"})
    blog.deploy(write_tree(tmp_path / "blog", {"index.html": b"2"}))
    running.pause(holder)
    running.wait_state(holder, DEAD)
    result = client.undo(site, then)
    assert result.changes and list(result.left) == [page] and client.get(page) == b"2"
    with pytest.raises(Refused, match="no live server"):
        client.restore_version(page, old)
    running.resume(holder)
    running.wait_alive()
    assert not client.undo(site, then).left and client.get(page) == b"1"
