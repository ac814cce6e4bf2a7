"""The second of two real hosts follows the catalog, is named while it cannot, and recovers from its copy."""

import json
import time
from pathlib import Path

import psutil
import pytest

from dws import NotInForce
from dws.catalog.disk.freshness import confirmed_at
from tests.support.launcher.hosts import Host
from tests.support.waiting import until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow


def wait_until_current(host: Host) -> None:
    since = time.time()
    until(lambda: confirmed_at(host.directory.catalog_copy) > since, "the copy is current")


def check_that_protections_name_the_absent_host(host: Host, client, directory: Path) -> None:
    def fails(line: str, **env: str) -> bool:
        result = host.command(*line.split(), input="a long password", env=env, check=False)
        is_named = "the change is stored" in result.stderr and "could not tell b about" in result.stderr
        assert result.exit_code == is_named, result.output
        return is_named

    deploy, rule = f"deploy {directory} --to /www", "/*\n  Basic-Auth: ann:{}\n"
    job = {"DWS_GATEWAY": host.url, "DWS_TOKEN": client.create_access_key("ci", deploy=["/www"]).token}
    (directory / "index.html").write_text("one")
    assert not fails(f"{deploy} --domain www.test")
    (directory / "_headers").write_text(rule.format("first"))
    assert fails(f"{deploy} --domain second.test") and len(client.domains()) == 2
    (directory / "_headers").write_text(rule.format("second"))
    assert fails(deploy, **job)
    (directory / "index.html").write_text("two")
    assert not fails(deploy, **job)
    assert not fails("rollback /www")
    (directory / "mistake.csv").write_text("1")
    assert not fails(deploy) and fails("rollback /www", **job)
    put = f"put {directory}/_headers --to /docs/team/"
    client.set_bucket("docs", is_site=True)
    assert (fails(put), fails(put)) == (True, False)
    assert all(map(fails, ("password set /www/team ann", "domain rm second.test", "access-key revoke ci")))
    assert client.passwords() and len(client.domains()) == 1 and client.access_keys()[0].key.revoked_at


@pytest.mark.timeout(600)
def test_recovery_from_a_lagging_copy_keeps_removals_and_newer_writes(hosts, tmp_path_factory):
    first = hosts.new().start("--name", "a", "--set", "dead_s=4")
    second = hosts.join(first, "--name", "b")
    with first.client() as client:
        until(lambda: client.status().copies == 2, "pages get two copies")
        client.create_bucket("docs", public=True, history_s=3600)
        client.put(dict.fromkeys(("/docs/removed", "/docs/replaced", "/removed", "/late"), b"old"))
        wait_until_current(second)
        first.nodes()["balancer"].kill()
        until(lambda: client.ping() > 1, "the balancer has restarted")
        wait_until_current(second)
        assert "could not" not in first.command("rm", "-y", "/docs/removed", "/removed").stderr

        # Only the agent stops, so the host's web server still takes uploads.
        psutil.Process(second.process.pid).suspend()
        assert "could not tell b about" in first.command("rm", "-y", "/late", check=False).stderr
        client.put({"/docs/replaced": b"new", "/docs/added": b"new"})
        check_that_protections_name_the_absent_host(first, client, tmp_path_factory.mktemp("site"))
        with pytest.raises(NotInForce, match="could not tell b about"):
            client.set_bucket("docs", public=False)
    first.kill()
    second.kill()

    recovery = second.command("host", "recover", "--yes", "--json", "--data", second.directory.path)
    assert not json.loads(recovery.stdout)["needs_rebuild"]
    # Scripts for earlier releases pass --rebuild.
    second.start("--rebuild")
    # The copy has missed the removal of this file.
    assert ask(f"{second.url}/late").status == 503
    with second.client() as client:
        assert client.get("/late") == b"old" and "dws bucket confirm" in client.status().closed
        assert client.stat(["/docs/removed", "/removed"]) == [None, None]
        assert client.get("/docs/replaced") == client.get("/docs/added") == b"new"
        pages = [event.page for event in client.history("/docs/replaced")]
        assert [client.get(page.name, version=page.version) for page in pages] == [b"new", b"old"]
        assert client.internal.config().buckets["docs"].public is False
    assert "could not tell a about" in second.command("rm", "-y", "/docs/added", check=False).stderr
    until(lambda: not second.directory.catalog_copy.exists(), "the former copy is deleted")
