"""Sites in statistics, on a real cluster with keys: `dws sites`, the metrics and the access log."""

import asyncio
import json
from collections.abc import Iterator

import pytest
from prometheus_client.parser import text_string_to_metric_families

import dws
from dws.protocol.releases import state_name
from dws.protocol.roles import READ
from dws.sdk import site_calls
from dws.sdk.site_calls import SiteListing
from tests.support.launcher.launch import Cluster, SupervisedCluster, launch
from tests.support.launcher.transports import both_transports_in_release
from tests.support.waiting import WITHIN_S, until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow

PAGE = b"0123456789"
LARGE = bytes(40 * 2**20)
DOMAINS = {"shop.test": "/shop", "www.shop.test": "/shop", "wiki.test": "/all/wiki", "a.test": "/a/blog/api"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, uses_tunnel: bool) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("sites")
    (directory / "build").mkdir()
    (directory / "build" / "a.bin").write_bytes(PAGE)
    flags = ["--keys", "--http-mode", "proxy", "--copies", "1"]
    flags += ["--access-log", str(directory / "access.log"), "--access-log-site"]
    with launch(directory / "data", *flags, layout=SupervisedCluster, uses_tunnel=uses_tunnel) as running:
        with running.client() as client:
            client.create_bucket("shop", quota_bytes=2**30)
            client.create_bucket("secret")
            names = ["/shop/a.bin", "/all/wiki/a.bin", "/all/other.bin"]
            client.put(dict.fromkeys(names, PAGE) | {"/shop/large.bin": LARGE})
            for host, prefix in DOMAINS.items():
                client.add_domain(host, to=prefix, allow_public=True)
            client.add_domain("old.test", redirect_to="https://shop.test")
        for site in ("/a/blog", "/secret"):
            running.command("deploy", str(directory / "build"), "--to", site)
        yield running


def exported(cluster: Cluster, metric: str, label: str) -> dict[str, float]:
    totals: dict[str, float] = {}
    for family in text_string_to_metric_families(ask(f"{cluster.gateway}/_dws/metrics")[2].decode()):
        for sample in (each for each in family.samples if each.name == metric):
            totals[sample.labels[label]] = totals.get(sample.labels[label], 0) + sample.value
    return totals


@both_transports_in_release
def test_sites_are_listed_with_domains_releases_and_sizes(cluster: Cluster) -> None:
    listed = json.loads(cluster.command("sites", "--json").stdout)
    assert [(it["site"], it["domains"], it["release"], it["bytes"]) for it in listed] == [
        ("/a/blog/", [], 1, len(PAGE)),
        ("/a/blog/api/", ["a.test"], None, None),
        ("/all/wiki/", ["wiki.test"], None, len(PAGE)),
        ("/secret/", [], 1, len(PAGE)),
        ("/shop/", ["shop.test", "www.shop.test"], None, len(PAGE) + len(LARGE)),
    ]
    _, row = cluster.command("sites", "shop").stdout.splitlines()
    assert row.startswith("/shop/") and row.endswith("shop.test, www.shop.test, old.test (redirect)")


def test_the_asyncio_client_lists_sites_with_a_read_key(cluster: Cluster) -> None:
    async def sites() -> SiteListing:
        async with dws.connect_async(cluster.endpoint, key=cluster.key(READ), timeout_s=WITHIN_S) as client:
            return await client.sites("/a")

    assert [site.prefix for site in asyncio.run(sites()).sites] == ["/a/blog/", "/a/blog/api/"]


def test_a_large_cluster_is_not_listed_completely(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site_calls, "_LISTINGS_MAX", 2)
    names = [f"/b/{number}" for number in range(2_000)]
    with cluster.client() as client:
        client.put(dict.fromkeys(names[:1_000], b""))
        client.put(dict.fromkeys(names[1_000:], b""))
        listing = client.sites()
        client.remove(names)
    sizes = {site.prefix: site.size_bytes for site in listing.sites}
    assert (sizes["/all/wiki/"], sizes["/secret/"], sizes["/shop/"]) == (10, 10, len(PAGE) + len(LARGE))
    assert any("has more than 2,000 files" in warning for warning in listing.warnings)


def test_a_damaged_release_list_hides_no_other_site(cluster: Cluster) -> None:
    cluster.admin.put({state_name("/broken"): b"?"})
    listing = cluster.admin.sites()
    cluster.admin.remove([state_name("/broken")])
    assert {"/broken/", "/shop/"} <= {site.prefix for site in listing.sites}
    assert any(each.startswith("/broken/: the site's release list cannot") for each in listing.warnings)


def test_each_request_counts_once_towards_its_site(cluster: Cluster) -> None:
    token = cluster.admin.create_access_key("reader", read=["/secret"]).token
    # With one copy of each page, the gateway and one of the web servers have to fetch it.
    urls = [cluster.gateway, *cluster.http_endpoints().values()]
    for url in urls:
        etag = ask(f"{url}/a.bin", Host="shop.test")[1]["ETag"]
        statuses = [
            ask(f"{url}/a.bin", Host="www.shop.test")[0],
            ask(f"{url}/a.bin", Host="shop.test", If_None_Match=etag)[0],
            ask(f"{url}/a.bin", "HEAD", Host="shop.test")[0],
            ask(f"{url}/large.bin", Host="shop.test", Range="bytes=5-104")[0],
            ask(f"{url}/a/blog/a.bin")[0],
            ask(f"{url}/all/wiki/a.bin")[0],
            ask(f"{url}/secret/a.bin", Authorization=f"Bearer {token}")[0],
            ask(f"{url}/all/other.bin")[0],
            ask(f"{url}/missing", Host="shop.test")[0],
            ask(f"{url}/secret/a.bin")[0],
        ]
        assert statuses == [200, 304, 200, 206, 200, 200, 200, 200, 404, 401]
    public = {"/shop/": (15, 360), "/a/blog/": (3, 30), "/all/wiki/": (3, 30)}

    with cluster.client(key=cluster.key(READ)) as client:

        def traffic() -> dict[str, tuple[int, int]]:
            return {it.prefix: (it.requests, it.sent_bytes) for it in client.sites().sites if it.requests}

        until(lambda: traffic() == public | {"/secret/": (3, 30)}, "all requests are reported")

    requests = {site: count for site, (count, _) in public.items()}
    until(lambda: exported(cluster, "dws_site_requests_total", "site") == requests, "the metrics agree")
    assert exported(cluster, "dws_site_sent_bytes_total", "site")["/shop/"] == 360
    assert exported(cluster, "dws_bucket_size_bytes", "bucket") == {"/": 0, "shop": len(PAGE) + len(LARGE)}
    assert exported(cluster, "dws_bucket_quota_bytes", "bucket") == {"shop": 2**30}
    for path in ("/_dws/metrics", "/_dws/status"):
        assert b"secret" not in ask(cluster.gateway + path)[2]

    def logged() -> set[tuple[str, str, str]]:
        lines = (cluster.directory.parent / "access.log").read_text("ascii").splitlines()
        return {(words[6], words[8], words[-1]) for words in map(str.split, lines)}

    expected = {
        ("/a.bin", "304", '"/shop/"'), ("/missing", "404", '"/shop/"'), ("/all/other.bin", "200", '"-"'),
        ("/a/blog/a.bin", "200", '"/a/blog/"'), ("/secret/a.bin", "401", '"/secret/"'),
    }  # fmt: skip
    until(lambda: expected <= logged(), "the access log names the sites")
