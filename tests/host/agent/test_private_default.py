"""What a host publishes with and without `--private-by-default`, and what its commands say about that."""

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests

import dws
from dws.cli import exits, prompts
from dws.cli.files import open_folders
from dws.cli.setup import host_service
from dws.deploy import domain_files
from dws.host.private_default import apply_to_existing, is_pending
from tests.support.launcher.commands import finish
from tests.support.launcher.launch import Cluster, launch
from tests.support.launcher.transports import both_transports
from tests.support.waiting import WITHIN_S, until
from tests.web.console.api_client import tree

pytestmark = pytest.mark.slow

FLAG = "--private-by-default"


def fetch(url: str, method: str = "GET", **options) -> requests.Response:
    with requests.Session() as session:
        session.trust_env = False
        return session.request(method, url, timeout=WITHIN_S, **options)


def test_killed_founding_ends_private_and_a_restart_keeps_the_operators_choice(tmp_path: Path) -> None:
    with launch(tmp_path, hosts=0) as cluster:
        host = cluster.new().start(FLAG, wait=False)
        until(host.directory.roster, "the cluster is founded")
        host.kill()
        host.start()
        assert not is_pending(host.directory.roster())
        assert not host.command("put", "-", "--to", "/backups/db.sql", input="dump").stderr
        assert fetch(f"{host.url}/backups/db.sql").status_code == 401
        assert json.loads(host.command("bucket", "show", "backups", "--json").stdout)["history_s"] == 604_800
        host.command("bucket", "rm", "/")
        host.stop()
        assert f"{FLAG} is refused" in host.start(FLAG).log
        assert fetch(f"{host.url}/backups/db.sql").status_code == 200


def test_existing_cluster_becomes_private_only_if_nothing_goes_offline(tmp_path: Path) -> None:
    with launch(tmp_path) as cluster:
        store = SimpleNamespace(client=cluster.admin)
        for page, closed in {"/www/a": "/www/", "/a.html": "/a.html", "/_dws/apps/api": "/api/"}.items():
            cluster.admin.put({page: b"a"})
            assert f"would close {closed}." in apply_to_existing(cluster.admin)
            with pytest.raises(dws.Refused, match="would close"):
                host_service._apply_default(store, True)
            cluster.admin.remove([page])
        cluster.admin.put({f"/{cluster.bucket(public=True).strip('/')}/a": b"a"})
        assert not apply_to_existing(cluster.admin) and not cluster.admin.bucket("/").public
        with pytest.raises(dws.Refused, match="does not open a private cluster"):
            host_service._apply_default(store, False)


@both_transports
def test_first_upload_and_doctor_name_a_folder_that_is_public_by_default(
    shared_cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def put(name: str) -> str:
        return shared_cluster.command("put", "-", "--to", name, input="dump").stderr

    monkeypatch.setattr(open_folders, "_LOOKUP_MAX_S", WITHIN_S)
    shared_cluster.admin.create_bucket("invoices")
    shared_cluster.admin.set_password("/staff", "ann", "a long secret")
    assert "bucket set invoice --private" in put("/invoice/a")
    assert [put(it) for it in ("/invoice/b", "/invoices/a", "/staff/a")] == ["", "", ""]
    notices = json.loads(shared_cluster.command("doctor", "--json", check=False).stdout)["notices"]
    [found] = (it for it in notices if it["code"] == "folder-public")
    assert [it in found["text"] for it in ("/invoice/", "/invoices/", "/staff/")] == [True, False, False]
    assert "anyone with the password" in shared_cluster.command("bucket", "show", "staff").stdout


def test_first_upload_over_http_and_first_deploy_name_an_open_folder(
    shared_cluster: Cluster, tmp_path: Path
) -> None:
    token, told = shared_cluster.admin.create_access_key("uploader", admin=True).token, []
    names = ("/by-curl/a", "/by-curl/b", f"/{shared_cluster.bucket()}/a")
    replies = [fetch(shared_cluster.gateway + it, "PUT", data=b"a", auth=("", token)) for it in names]
    assert ["anyone can read" in it.text for it in replies] == [True, False, False]
    site = dws.Site.via_gateway(shared_cluster.gateway, "/by-ci", token, on_notice=told.append)
    for text in ("one", "two"):
        site.deploy(tree(tmp_path / text, {"index.html": text.encode()}))
    assert ["bucket set by-ci --private" in it for it in told] == [True]


def test_python_clients_log_their_first_upload_into_an_open_folder(
    shared_cluster: Cluster, tmp_path: Path, caplog
) -> None:
    async def put_at_once(names: list[str]) -> None:
        async with dws.connect_async(admin.balancer, key=admin._runner._key(), timeout_s=WITHIN_S) as client:
            await asyncio.gather(*(client.put({name: b"a"}) for name in names))

    admin = shared_cluster.admin
    admin.upload(tree(tmp_path, {"a": b"a", "b": b"b"}), "/by-threads")
    asyncio.run(put_at_once(["/by-threads/c", *(f"/by-tasks/{number}" for number in range(20))]))
    assert [it.split()[3] for it in caplog.messages if "anyone" in it] == ["/by-threads/", "/by-tasks/"]


def test_domain_counts_the_files_that_it_publishes_and_asks_at_a_terminal(
    shared_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def add(host: str, prefix: str, answer: str = "n\n", code: int = exits.FAILED) -> str:
        result = shared_cluster.command("domain", "add", host, "--to", prefix, input=answer, check=False)
        assert (result.exit_code, host in {it.host for it in admin.domains()}) == (code, not code)
        return result.stderr

    admin = shared_cluster.admin
    admin.create_bucket("firm")
    dws.Site(admin, "/firm/www").deploy(tree(tmp_path / "site", {"index.html": b"a", "en/a.html": b"a"}))
    admin.put(dict.fromkeys(["/firm/db.sql", "/firm/www/hidden", "/firm/team/a"], b"a"))
    admin.set_password("/firm/team", "ann", "a long secret")
    with monkeypatch.context() as terminal:
        terminal.setattr(prompts, "is_interactive", lambda: True)
        terminal.setattr(domain_files, "_COUNT_MAX_S", 0.0)
        assert "an unknown number of files" in add("firm.test", "/firm")
        terminal.setattr(domain_files, "_COUNT_MAX_S", 600.0)
        assert "3 private files in /firm/" in add("firm.test", "/firm")
        assert "1 private file in" in add("en.firm.test", "/firm/www/en", "y\n", exits.OK)
        assert "1 existing file in" in add("uk.firm.test", "/firm/www/en", code=exits.OK)
    assert "to everyone" in add("firm.test", "/firm", code=exits.OK)


def test_monitoring_needs_a_token_over_https(shared_cluster: Cluster) -> None:
    token = shared_cluster.admin.create_access_key("prometheus", read=["/_dws/"]).token
    https = {"X-Forwarded-Proto": "https"}
    for route in ("", "/", "/status", "/metrics", "/events"):
        assert fetch(f"{shared_cluster.gateway}/_dws{route}", "HEAD", headers=https).status_code == 401
    assert fetch(f"{shared_cluster.gateway}/_dws", headers=https, auth=("", token)).status_code == 200


def test_app_of_a_removed_bucket_is_refused_until_its_prefix_is_allowed(shared_cluster: Cluster) -> None:
    cluster, admin = shared_cluster, shared_cluster.admin

    def serve_once() -> None:
        with cluster.spawn(*proxy) as process:
            try:
                until(lambda: fetch(f"{cluster.gateway}/old/api/_dws/readyz").ok, "the proxy answers")
                assert "an app is running" in cluster.command("bucket", "rm", "old", check=False).stderr
            finally:
                process.terminate()
                process.communicate()

    proxy = ("serve", "proxy", cluster.s3, "--at", "/old/api", "--strip-prefix")
    admin.create_bucket("old", public=True)
    serve_once()
    until(lambda: not cluster.command("bucket", "rm", "-ry", "old", check=False).exit_code, "the removal")
    admin.create_bucket("old", public=True)
    # The successor's own removal and return must not open its predecessor's prefix.
    admin.remove_bucket("old", by_owner=True)
    admin.create_bucket("old", public=True, by_owner=True)
    refused = finish(cluster.spawn(*proxy), check=False)
    assert refused.returncode and "dws bucket allow-app /old/api/" in refused.stderr
    until(lambda: fetch(f"{cluster.gateway}/old/api/a").status_code == 404, "the prefix serves pages")
    cluster.command("bucket", "allow-app", "/old/api")
    serve_once()


def test_reopened_bucket_may_run_its_apps_again(shared_cluster: Cluster) -> None:
    admin = shared_cluster.admin
    admin.create_bucket("back")
    admin.put({"/_dws/apps/back/api": b"", "/_dws/apps/back2/api": b""})
    admin.remove_bucket("back")
    admin.reopen_bucket("back")
    allowed = [it.target for it in admin.audit_log() if it.action == "bucket allow-app"]
    assert "/back/api/" in allowed
    assert (
        shared_cluster.command("bucket", "allow-app", "/back2/api", check=False).exit_code == exits.NOT_FOUND
    )
