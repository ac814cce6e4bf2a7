"""What a host publishes by default, and what its commands say about that."""

import json
from pathlib import Path

import pytest
import requests

import dws
from dws.cli import exits
from dws.cli.setup import host_service
from tests.apps.served import HERE
from tests.support.launcher.commands import finish
from tests.support.launcher.launch import Cluster, launch
from tests.support.waiting import WITHIN_S, until

pytestmark = pytest.mark.slow

FLAG, VARIABLE = "--private-by-default", "DWS_PRIVATE_BY_DEFAULT"


def fetch(url: str, method: str = "GET", **options) -> requests.Response:
    with requests.Session() as session:
        session.trust_env = False
        return session.request(method, url, timeout=WITHIN_S, **options)


def test_host_without_options_is_private_with_history_until_its_owner_says_otherwise(tmp_path: Path) -> None:
    with launch(tmp_path, hosts=0, variables={VARIABLE: ""}) as cluster:
        host = cluster.new().start(wait=False)
        until(host.directory.roster, "the cluster is founded")
        host.kill()
        host.start()
        assert not host.command("put", "-", "--to", "/backups/db.sql", input="dump").stderr
        assert fetch(f"{host.url}/backups/db.sql").status_code == 401
        assert json.loads(host.command("bucket", "show", "backups", "--json").stdout)["history_s"] == 604_800
        host.command("bucket", "set", "/", "--public")
        with host.client() as client, pytest.raises(dws.Refused, match=f"^{FLAG} is refused"):
            host_service._apply_default(client, True, is_new=False)
        host.stop()
        assert f"{FLAG} is refused" in host.start(FLAG).log
        assert fetch(f"{host.url}/backups/db.sql").status_code == 200
        host.command("bucket", "rm", "/")
        assert fetch(f"{host.url}/backups/db.sql").status_code == 401
        with host.client() as client:
            with pytest.raises(dws.Refused, match=r"^--no-private-by-default is refused"):
                host_service._apply_default(client, False, is_new=False)
            host_service._apply_default(client, False, is_new=True)
        assert fetch(f"{host.url}/backups/db.sql").status_code == 200


def test_monitoring_needs_a_token_over_https(shared_cluster: Cluster) -> None:
    token = shared_cluster.admin.create_access_key("prometheus", read=["/_dws/"]).token
    https = {"X-Forwarded-Proto": "https"}
    for route in ("", "/", "/status", "/metrics", "/events"):
        assert fetch(f"{shared_cluster.gateway}/_dws{route}", "HEAD", headers=https).status_code == 401
    assert fetch(f"{shared_cluster.gateway}/_dws", headers=https, auth=("", token)).status_code == 200


def test_app_of_a_removed_bucket_is_refused_until_its_prefix_is_allowed(shared_cluster: Cluster) -> None:
    cluster, admin = shared_cluster, shared_cluster.admin

    def serve_once() -> None:
        with cluster.spawn(*app, cwd=HERE) as process:
            try:
                until(lambda: fetch(f"{cluster.gateway}/old/api/").ok, "the app answers")
                assert "an app is running" in cluster.command("bucket", "rm", "old", check=False).stderr
            finally:
                process.terminate()
                process.communicate()

    app = ("serve", "app", "tried:app", "--at", "/old/api")
    admin.create_bucket("old", public=True)
    serve_once()
    until(lambda: not cluster.command("bucket", "rm", "-ry", "old", check=False).exit_code, "the removal")
    admin.create_bucket("old", public=True)
    # The successor's own removal and return must not open its predecessor's prefix.
    admin.remove_bucket("old", by_owner=True)
    admin.create_bucket("old", public=True, by_owner=True)
    refused = finish(cluster.spawn(*app, cwd=HERE), check=False)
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
