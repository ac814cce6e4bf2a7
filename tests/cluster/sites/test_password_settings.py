"""`dws password` protects a prefix on every way in, and through every change of its files."""

import json
from base64 import b64encode
from urllib.parse import urlsplit

import pytest

import dws
from tests.access.upstream import running_upstream
from tests.cluster.sites.test_proxies import upstream
from tests.support.launcher.launch import launch
from tests.support.launcher.transports import both_transports
from tests.support.waiting import until
from tests.tenancy.test_password_hashes import HTPASSWD
from tests.web.console.api_client import fetch

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def host(tmp_path_factory, uses_tunnel):
    with launch(tmp_path_factory.mktemp("passwords"), uses_tunnel=uses_tunnel) as cluster:
        yield cluster


def status(url, credentials="", **headers):
    login = {"Authorization": f"Basic {b64encode(credentials.encode()).decode()}"} if credentials else {}
    return fetch(url, headers=headers | login).status


@both_transports
def test_password_covers_every_address_until_it_is_removed(host, tmp_path):
    bucket = host.bucket(public=True, is_site=True)
    site, domain = dws.Site(host.admin, f"/{bucket}"), f"{bucket}.test"
    host.admin.add_domain(domain, to=f"/{bucket}")
    host.admin.put({f"/{bucket}/a.txt": b"stored"})
    (tmp_path / "a.txt").write_text("deployed")

    def statuses(credentials=""):
        at_domain = status(f"{host.gateway}/a.txt", credentials, Host=domain)
        return {at_domain, status(f"{host.gateway}/{bucket}/a.txt", credentials)}

    def deploy_other_password():
        (tmp_path / "_headers").write_text("/*\n  Basic-Auth: eve:file\n")
        site.deploy(tmp_path)

    assert statuses() == {status(f"{host.s3}/{bucket}/a.txt")} == {200}
    result = host.command("password", "set", bucket, "ann", input="gru\u0308n: 1\r\n".encode("utf-16"))
    assert f"{domain}/" in result.stderr
    for change in (list, lambda: site.deploy(tmp_path), deploy_other_password, site.rollback):
        change()
        assert statuses() == statuses("eve:file") == statuses("bob:grün: 1") == {401}
        assert statuses("ann:grün: 1") == {200} and status(f"{host.s3}/{bucket}/a.txt") == 403

    host.admin.set_password(bucket, "ann", "changed")
    assert (statuses("ann:grün: 1"), statuses("ann:changed")) == ({401}, {200})
    listed = json.loads(host.command("password", "ls", "--json").stdout)
    assert [it["user"] for it in listed if it["prefix"] == f"/{bucket}/"] == ["ann"]
    assert "--yes" in host.command("password", "rm", bucket, check=False).stderr
    assert statuses() == {401}
    (tmp_path / "_headers").unlink()
    site.deploy(tmp_path)
    host.command("password", "rm", bucket, "--yes")
    assert statuses() == {200}
    actions = [it.action for it in host.admin.audit_log() if "password" in it.action and bucket in it.target]
    assert actions == ["password set", "password set", "password rm"]


def test_password_can_be_given_as_a_hash(host):
    bucket = host.bucket(public=True)
    host.admin.put({f"/{bucket}/a.txt": b"stored"})
    host.command("password", "set", bucket, "ann", "--hash", "-", input=f"ann:{HTPASSWD}\n")
    host.admin.set_password(bucket, "bob", password_hash=host.command("password", "hash", input="b").stdout)
    logins = ("ann:sécret", "bob:b", "ann:b", "eve:sécret", f"ann:{HTPASSWD}")
    assert [status(f"{host.gateway}/{bucket}/a.txt", it) for it in logins] == [200, 200, 401, 401, 401]


def test_deploy_says_if_no_visitor_can_read_the_site(host, tmp_path):
    (tmp_path / "index.html").write_text("live")
    private, public = host.bucket(), host.bucket(public=True)
    said = host.command("deploy", tmp_path, "--to", f"/{private}").stderr
    assert f"`dws domain add HOST --to /{private}/" in said and "warning" not in said
    for arguments in ((f"/{public}",), (f"/{private}", "--domain", f"{private}.test")):
        assert "is private" not in host.command("deploy", tmp_path, "--to", *arguments).stderr


def test_password_for_previews_neither_closes_nor_opens_the_live_site(host, tmp_path):
    bucket = host.bucket(public=True)
    host.admin.add_domain("*.preview.test", previews=True)
    site = dws.Site(host.admin, f"/{bucket}")
    (tmp_path / "index.html").write_text("live")
    site.deploy(tmp_path)
    (tmp_path / "index.html").write_text("draft")
    host.admin.add_domain(f"{bucket}.test", to=f"/{bucket}")
    preview = site.deploy(tmp_path, preview="draft").release
    link = urlsplit(preview.preview_url)

    def statuses():
        return [
            status(f"{host.gateway}/?{link.query}", it, Host=link.netloc) for it in ("", "rev:1", "ann:2")
        ]

    host.admin.set_password(bucket, "rev", "1", previews=True)
    assert statuses() == [401, 200, 401] and status(f"{host.gateway}/{bucket}/") == 200
    with upstream() as address:
        host.admin.add_proxy(f"{bucket}.test/api", [address])
        for user, is_passed_on in ("rev", False), ("own", True):
            headers = {
                "Host": link.netloc,
                "Authorization": f"Basic {b64encode(f'{user}:1'.encode()).decode()}",
            }
            seen = json.loads(fetch(f"{host.gateway}/api/a?{link.query}", headers=headers).body)["headers"]
            assert ("authorization" in seen) == is_passed_on
    host.admin.set_password(bucket, "ann", "2")
    site.release(preview.number)
    assert statuses() == [401, 401, 200]


@both_transports
def test_typo_in_a_deployed_path_is_reported(host, tmp_path):
    bucket = host.bucket(public=True)
    (tmp_path / "pay.pdf").write_text("pay")
    dws.Site(host.admin, f"/{bucket}").deploy(tmp_path)
    refused = host.command("password", "set", f"/{bucket}/pya.pdf", "ann", input="1", check=False)
    assert f"set it for /{bucket}/pay.pdf/" in refused.stderr
    for path, expected in ("later", 200), ("pay.pdf", 401):
        result = host.command("password", "set", f"/{bucket}/{path}", "ann", input="1")
        assert status(f"{host.gateway}/{bucket}/pay.pdf") == expected
        assert ("check its spelling" in result.stderr) == (expected == 200)


def test_password_covers_a_python_app(host):
    bucket = host.bucket(public=True)
    host.add("app", "wsgiref.simple_server:demo_app", "--at", f"/{bucket}/api", role="app").start()
    api = f"{host.gateway}/{bucket}/api"
    until(lambda: status(f"{api}/admin") == 200, "the app to answer")
    host.admin.set_password(f"/{bucket}/api/admin", "ann", "1")
    assert [status(api + path) for path in ("/", "/admin", "//admin/", "/%61dmin/a")] == [200, 401, 401, 401]
    assert status(f"{api}/Admin") == status(f"{api}/admin;a/b") == 401
    assert status(f"{api}/admin", "ann:1") == status(f"{api}/Admin", "ann:1") == 200
    host.stop("app")


def test_password_covers_the_spellings_that_a_backend_may_accept(host):
    bucket = host.bucket(public=True)
    api, domain = f"{host.gateway}/api", f"{bucket}.test"
    host.admin.add_domain(domain, to=f"/{bucket}")
    with running_upstream() as upstream:
        host.admin.add_proxy(f"{domain}/api", [upstream])
        assert status(f"{api}/Admin", Host=domain) == 200
        host.admin.set_password(f"/{bucket}/api/admin", "ann", "1")
        paths = ("/a", "/admin", "/Admin", "/admin;a/b")
        assert [status(api + path, Host=domain) for path in paths] == [200, 401, 401, 401]
        assert status(f"{api}/Admin", "ann:1", Host=domain) == 200


@both_transports
def test_move_and_restore_do_not_separate_a_file_from_its_password(host, tmp_path):
    bucket = host.bucket(public=True)
    name = f"/{bucket}/team/pay/a.txt"
    host.admin.set_password(f"/{bucket}/team", "ann", "1")
    host.admin.put({name: b"pay"})
    assert "lose its guard" in host.command("mv", f"/{bucket}/team", f"/{bucket}/all", check=False).stderr
    host.command("backup", tmp_path / "backup")
    with launch(tmp_path / "new") as new:
        new.command("restore", tmp_path / "backup", f"/{bucket}/team/pay")
        assert [status(new.gateway + name, it) for it in ("", "ann:1")] == [401, 200]
    host.admin.remove([name])
    host.admin.remove_password(f"/{bucket}/team")
    assert (
        "dws password set" in host.command("restore", tmp_path / "backup", f"/{bucket}", check=False).stderr
    )
    assert status(host.gateway + name) == 404
