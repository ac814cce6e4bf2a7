"""The `dws proxy` commands on a host and from a laptop, with the commands that share their domains."""

import json
from urllib.parse import urlsplit

import pytest

import dws
from dws.tenancy.records import page_of
from tests.access.upstream import running_upstream
from tests.support.launcher.cluster import new_name
from tests.support.launcher.transports import both_transports
from tests.support.waiting import until
from tests.web.console.api_client import fetch

pytestmark = pytest.mark.slow


@pytest.fixture
def upstream():
    with running_upstream() as url:
        yield url.removeprefix("http://")


@both_transports
def test_proxy_is_added_changed_protected_and_removed(shared_cluster, upstream, tmp_path):
    run, admin, name = shared_cluster.command, shared_cluster.admin, f"{new_name()}.test"
    (page := tmp_path / "error.html").write_text("<p>Später", "utf-16")
    run("password", "set", f"{name}/admin", "ann", input="early")
    options = ("--error-page", page, "--request-header", "X-Key: secret", "--timeout", "5m")
    added = run("proxy", "add", f"https://{name}/", upstream, *options)
    assert f"http://{upstream} on " in added.stderr and f"now protects {name}/admin/" in added.stderr
    assert f"://{name}" in added.stdout
    assert "dws proxy set" in run("proxy", "add", name, upstream, check=False).stderr

    changed = run("proxy", "set", name, "--no-compress", "--max-body", "1MiB", "--json")
    [proxy] = (it.proxy for it in admin.proxies() if it.name == name)
    assert (proxy.compress, proxy.body_max_bytes, proxy.timeout_s) == (False, 1 << 20, 300)
    assert (list(proxy.sealed_headers), admin.get(page_of(proxy))) == (["x-key"], "<p>Später".encode())
    assert "secret" not in str(admin.stat([page_of(proxy)])[0].record.extra)
    assert json.loads(changed.stdout)["upstreams"][0]["host"] == proxy.upstreams[0].host_name
    for command in ("proxy ls", "proxy ls --json", "sites", "sites --json", f"domain show {name}", "audit"):
        listing = run(*command.split()).stdout
        assert upstream in listing and "secret" not in listing

    # The cluster's own ports are refused before anything is written.
    own_port = urlsplit(shared_cluster.gateway).netloc
    for words in (("set", name, own_port, "--no-error-page"), ("add", f"new.{name}", own_port)):
        assert "belongs to dws itself" in run("proxy", *words, check=False).stderr
    assert [it.proxy for it in admin.proxies() if it.name.endswith(name)] == [proxy]
    assert admin.get(page_of(proxy)) and f"new.{name}" not in run("domain", "ls").stdout

    assert "nothing is served" not in run("password", "set", name, "bob", input="late").stderr
    assert "and its domain" in run("proxy", "rm", name).stderr
    for target in (name, f"{name}/admin"):
        run("password", "rm", target, "--yes")
    actions = [it.action for it in admin.audit_log() if it.target == name]
    assert actions == ["proxy add", "proxy set", "proxy rm"]


def test_deploy_key_does_not_see_the_paths_of_a_proxy_in_the_log(shared_cluster, upstream):
    admin, bucket = shared_cluster.admin, shared_cluster.bucket()
    admin.add_domain(host := f"{bucket}.test", to=f"/{bucket}")
    admin.add_proxy(f"{host}/app", [upstream])
    admin.set_password(f"{host}/app/closed", "ann", "secret")
    paths = ["/app/reset/hidden", "/app/closed/hidden", "/missing"]
    statuses = [fetch(shared_cluster.gateway + it, headers={"host": host}).status for it in paths]
    assert statuses == [200, 401, 404]

    def log_for(token):
        env = shared_cluster.laptop_environment | {"DWS_TOKEN": token}
        return shared_cluster.command("logs", "--all", "--site", host, env=env).stdout

    until(lambda: all(map(log_for(shared_cluster.admin_token).count, paths)), "an admin sees every path")
    shown = log_for(admin.create_access_key(new_name(), deploy=[f"/{bucket}/"]).token)
    assert "hidden" not in shown and "/missing" in shown and len(shown.splitlines()) == len(paths)


def test_proxy_shares_a_domain_with_a_site_and_only_admins_change_it(shared_cluster, upstream):
    run, admin, bucket = shared_cluster.command, shared_cluster.admin, shared_cluster.bucket()
    host = f"{bucket}.test"
    admin.put({f"/{bucket}/api/a.txt": b"private"})
    admin.add_proxy(f"{host}/v1", [upstream])
    run("domain", "add", host, "--to", bucket, "--allow-public")
    assert f"such as /{bucket}/api/a.txt" in run("proxy", "add", f"{host}/api", upstream).stderr
    with shared_cluster.client(key=shared_cluster.key("write")) as writer, pytest.raises(dws.NotAllowed):
        writer.remove_proxy(f"{host}/v1")

    plan = run("bucket", "rm", "-r", bucket, "--yes").output
    assert all(f"remove proxy        {host}/{path}" in plan for path in ("api", "v1"))
    assert not [it for it in admin.internal.config().in_use(dws.Proxy) if it.host == host]
