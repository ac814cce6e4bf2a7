"""The rules, aliases and listings of domains, with real gateways."""

import json

import pytest
from msgspec.structs import replace

import dws
from dws.tenancy.records import Rule
from dws.tenancy.records.domains import RULE_PARTS
from tests.cluster.sites.test_proxies import assert_echoes, upgraded, upstream
from tests.support.launcher.cluster import new_name
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.console.api_client import fetch

pytestmark = pytest.mark.slow

NOSNIFF = "X-Content-Type-Options"
MANY = [Rule(path=f"/blog/2019/article-{it}", redirect=f"/posts/{it}") for it in range(500)]


class Site:
    def __init__(self, cluster):
        self.cluster, self.admin, self.host = cluster, cluster.admin, f"{new_name()}.test"
        self.folder = f"/{cluster.bucket(public=False)}/"
        names = ("index.html", "a.css", "docs/open.txt", "docs/secret.txt")
        self.admin.put({self.folder + it: it.encode() for it in names})
        self.admin.add_domain(self.host, to=self.folder)

    def set(self, *rules, **options):
        return self.admin.set_domain(self.host, rules=rules, **options)

    def visit(self, target, method="GET", **headers):
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        return fetch(self.cluster.gateway + target, method, None, {"Host": self.host} | headers)


@pytest.fixture
def site(shared_cluster):
    return Site(shared_cluster)


def test_rules_answer_before_the_site_and_no_visitor_gets_the_response_of_another(site):
    site.set(
        Rule(path="/old/*", redirect="/new/:splat", status=302),
        Rule(path="/a.css", match_headers={"X-Beta": "*"}, respond=200, body='{"beta": true}'),
        Rule(path="/docs/secret.txt", block=True, status=404),
        Rule(path="/*.css", response_headers={"Cache-Control": "public, max-age=600"}),
        Rule(path="/docs/*", response_headers={"X-You": "{client_ip} {scheme} {host}"}),
        Rule(response_headers={"X-Frame-Options": "DENY"}, remove_response_headers=(NOSNIFF,)),
        listings=True, allow_public=True,
    )  # fmt: skip
    for _ in range(3):  # the later rounds come from the cache
        plain, beta = site.visit("/a.css"), site.visit("/a.css", X_Beta="1")
        assert (plain.body, beta.body) == (b"a.css", b'{"beta": true}')
        assert "x-beta" in plain.headers["vary"] and plain.headers["cache-control"] == "private, no-cache"
        assert beta.headers["content-type"] == "application/json"
        assert site.visit("/old/a%2Fb?c").headers["location"] == "/new/a%2Fb?c"
        assert site.visit("/docs/secret.txt").status == 404
        assert "max-age=600" not in site.visit("/missing.css").headers["cache-control"]
        for target in ("/", "/missing", "/docs/secret.txt", "/old/"):
            headers = site.visit(target).headers
            assert (headers["x-frame-options"], headers[NOSNIFF]) == ("DENY", None)
    page = site.visit("/docs/open.txt").headers
    assert (page["x-you"], page["cache-control"]) == (f"127.0.0.1 http {site.host}", "private, no-cache")
    listing = site.visit("/docs/").body
    assert b"open.txt" in listing and b"secret.txt" not in listing

    why = site.cluster.command("why", f"{site.host}/a.css", "--header", "X-Beta: 1", "--json").stdout
    assert f"rule 2 of {site.host} (/a.css)" in why and "set the response's cache-control" in why


def test_rule_passes_requests_to_an_upstream_with_a_path(site):
    with upstream() as address:
        site.set(
            Rule(path="/api/*", proxy=(f"{address}/v1/",), strip_prefix=True),
            Rule(match_headers={"Upgrade": "echo"}, proxy=(address,)),
            Rule(request_headers={"X-From": "{client_ip}", "Host": "inner"}),
            Rule(remove_request_headers=("Cookie",)),
        )
        seen = json.loads(site.visit("/api/a%2Fb?c", Cookie="c", X_From="forged").body)
        assert seen["target"] == "/v1/a%2Fb?c"
        assert [*map(seen["headers"].get, ("x-from", "host", "cookie"))] == ["127.0.0.1", "inner", None]
        assert json.loads(site.visit("/api/../api/x").body)["target"] == "/v1/x"
        assert site.visit("/api/..;/x").status == 400
        assert site.visit("/api/", "LIST").status == 200
        assert site.visit("/").body == b"index.html"
        with upgraded(site.cluster.gateway, site.host) as peer:
            assert_echoes(peer, 100)
    site.set()


def test_long_rules_and_aliases_outlast_the_commands_that_change_a_domain(site):
    admin, alias, other = site.admin, f"www.{site.host}", f"{site.folder}docs/"
    site.set(*MANY, Rule(path="/open.txt", block=True))
    site.cluster.command("domain", "set", site.host, "--alias", alias.upper(), "--hsts", "1h", "--to", other)
    assert site.visit("/blog/2019/article-499", Host=alias).headers["location"] == "/posts/499"
    assert [site.visit(it, Host=alias).status for it in ("/open.txt", "/secret.txt")] == [403, 200]
    listed = json.loads(site.cluster.command("domain", "ls", "--json").stdout)
    [shown] = (it for it in listed if it["host"] == site.host)
    assert (shown["aliases"], shown["rules"][-1]) == ([alias], {"path": "/open.txt", "block": True})
    with pytest.raises(dws.Refused, match="is an alias of"):
        admin.add_domain(alias, to=other)
    admin.remove_domain(site.host)
    assert all("removed_at" in it.extra["config"] for it in admin.list(RULE_PARTS + site.host))


@pytest.mark.release
def test_rules_reach_the_upstream_of_another_host_and_return_from_a_backup(tmp_path):
    with launch(tmp_path / "data", hosts=2) as cluster, upstream("a") as address:
        site, proxy = Site(cluster), Rule(path="/api/*", proxy=(f"{address}/v1",), health="/health")
        with pytest.raises(dws.BadRequest, match=r"rule 1, key `proxy`.* runs with `on`"):
            site.set(proxy)
        stored = site.set(*MANY, replace(proxy, on=(cluster.hosts[1].entry.name,)), aliases=["www.a.test"])
        for url in (f"{it.url}/api/x" for it in cluster.hosts):
            until(lambda url=url: b'"/v1/api/x"' in fetch(url, headers={"Host": "www.a.test"}).body, url)
        cluster.command("backup", tmp_path / "backup")
    with launch(tmp_path / "other") as cluster:
        cluster.command("restore", tmp_path / "backup")
        assert cluster.admin.domains() == [stored]
