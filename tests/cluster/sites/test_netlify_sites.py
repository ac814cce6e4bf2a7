"""A site with a `netlify.toml` on a real cluster, whichever way it gets there."""

from base64 import b64encode
from pathlib import Path

import pytest

import dws
from dws.deploy import deploy, rule_files, store
from dws.errors import Refused
from tests.access.test_netlify_toml import DIST, MOVED, PASSWORD
from tests.cluster.actions import Shell, write_tree
from tests.cluster.sites import test_sites
from tests.cluster.sites.test_sites import Get, job
from tests.support.launcher.launch import Cluster
from tests.support.launcher.transports import both_transports_in_release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
client, run, get = test_sites.client, test_sites.run, test_sites.get

SITE = {"index.html": b"home", "admin/index.html": b"payroll"}
CONFIG = {"netlify.toml": (DIST + MOVED + PASSWORD).encode()}


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_tree("project", CONFIG)
    write_tree("project/dist", SITE)


def statuses(get: Get, url: str) -> list[int]:
    return [get(url + path).status for path in ("/admin/", "/old", "/netlify.toml")]


@both_transports_in_release
def test_rules_survive_downloads_and_edits(
    run: Shell, get: Get, shared_cluster: Cluster, client: dws.Client
) -> None:
    site, url = dws.Site(client, "/store"), "http://store.test"
    run("deploy project/dist --to /store --domain store.test")
    assert statuses(get, url) == [401, 301, 404]
    assert get(f"{url}/admin/", authorization=f"Basic {b64encode(b'ann:secret').decode()}").body == b"payroll"
    assert (
        "has these files already" in run("deploy project --to /store", **job(shared_cluster, "store")).stdout
    )
    assert "/netlify.toml" not in [file.path for file in site.download("project/copy")]
    assert not site.deploy("project/copy").is_new
    assert not site.deploy(write_tree("project/copy", CONFIG)).is_new

    site.edit({"/_headers": b"/*\n  X-New: 1"})
    assert (get(f"{url}/").headers["x-new"], statuses(get, url)) == ("1", [401, 301, 404])
    site.edit({"/netlify.toml": PASSWORD.encode()})
    assert statuses(get, url) == [401, 404, 404]

    write_tree("project", {"netlify.toml": PASSWORD.encode()[:-2]})
    assert "not valid TOML" in run("deploy project/dist --to /store", code=2).stderr
    assert statuses(get, url) == [401, 404, 404]
    write_tree("artifact", SITE)
    assert "comes from netlify.toml" in run("deploy artifact --to /store", code=1).stderr
    assert statuses(get, url) == [401, 404, 404]
    write_tree("artifact", {"netlify.toml": b""})
    assert "lacks the password" in run("deploy artifact --to /store", code=8).stderr
    run("deploy artifact --to /store --allow-public --allow-losses")
    assert statuses(get, url) == [200, 404, 404]
    opened = site.state().shown
    assert "password" not in run("rollback /store").stderr
    assert "lacks the password" in run(f"release /store {opened}", code=8).stderr


@both_transports_in_release
def test_put_is_refused_only_if_it_would_expose_protected_files(
    run: Shell, get: Get, shared_cluster: Cluster, client: dws.Client
) -> None:
    write_tree("site", SITE | CONFIG)
    client.create_bucket("sources")
    client.create_bucket("published")
    client.add_domain("published.test", to="/published")
    for prefix in ("/opened", "/published"):
        assert "admin/index.html" in run(f"put project/dist --to {prefix}", code=8).stderr
        assert not list(client.list(f"{prefix}/"))
    run("put project/dist --to /sources")
    # The passwords of a netlify.toml apply if it is stored with the files.
    for source, folder in {"project": "dist/admin", "site": "admin"}.items():
        run(f"put {source} --to /with-{source}")
        assert get(f"{shared_cluster.gateway}/with-{source}/{folder}/").status == 401
    run("put project/dist --to /opened --exclude netlify.toml")
    write_tree("site", {"_headers": b"/admin/*\n  Basic-Auth: ann:secret\n"})
    # The first upload brings the password, and the second one finds it in the cluster.
    for source in ("site", "project/dist"):
        assert "netlify.toml: only a deploy applies it" in run(f"put {source} --to /published").stderr


@both_transports_in_release
def test_stored_netlify_toml_protects_pages_and_is_never_served(
    run: Shell, get: Get, shared_cluster: Cluster, client: dws.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    site, folder = dws.Site(client, "/earlier"), write_tree("site", SITE | CONFIG)
    client.put({"/plain/netlify.toml": PASSWORD.encode(), "/broken/netlify.toml": PASSWORD.encode()[:-2]})
    with monkeypatch.context() as older:
        older.setattr(deploy, "rule_changes", lambda *_: rule_files.RuleChanges({}, [], []))
        with pytest.raises(Refused, match="upgrade dws"):
            site.deploy(folder)
        older.setattr(store, "NETLIFY_TOML", "unknown")
        site.deploy(folder)
    report = run("doctor", code=1).stdout
    for prefix, status in (("/plain", 401), ("/earlier", 401), ("/broken", 403)):
        assert get(f"{shared_cluster.gateway}{prefix}/admin/").status == status
        assert f"{prefix}/netlify.toml" in report
        assert get(f"{shared_cluster.gateway}{prefix}/netlify.toml").status in (403, 404)
    client.remove(["/broken/netlify.toml"])
    # The stored file also guards the folder that it publishes, but its translation does not.
    site.edit({"/index.html": b"new"}, allow_public=True)
    assert get(f"{shared_cluster.gateway}/earlier/admin/").status == 401
