"""Previews on their own host names, with a real gateway: over plain HTTP, and with certificates."""

import json
import secrets
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import requests

import dws
from dws.deploy.site import ReleaseInfo
from dws.errors import BadName, BadRequest
from tests.https.gateways import WITHIN_S, Site, running_site
from tests.waiting import until

pytestmark = pytest.mark.slow

PREVIEWS = "*.preview.localhost"
ADMIN_PASSWORD = {"_headers": "/admin/*\n  Basic-Auth: ann:secret\n", "admin/index.html": "admin"}


def deploy(site: Site, prefix: str, files: dict[str, str], **options: object) -> ReleaseInfo:
    return dws.Site(site.client, prefix).deploy(written(site, files), **options).release


def written(site: Site, files: dict[str, str]) -> Path:
    directory = site.directory / secrets.token_hex(4)
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return directory


def get(link: str, path: str = "", cookie: str | None = None, method: str = "GET", **options: object):
    """Open a link, or else a path on its host with the cookie that the link sets."""
    url = urlsplit(link)
    headers = {"Host": url.netloc, "Cookie": (url.query if path else "") if cookie is None else cookie}
    target = f"http://127.0.0.1:{url.port}" + (path or f"{url.path}?{url.query}")
    return requests.request(
        method, target, headers=headers, allow_redirects=False, timeout=WITHIN_S, **options
    )


@pytest.fixture(scope="module")
def agency(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A cluster with a preview domain, and a combined gateway without HTTPS."""
    with running_site(tmp_path_factory.mktemp("agency")) as site:
        site.gateway(1, "--hostname", "localhost")
        until(lambda: site.client.status().front_ends, "the gateway's first heartbeat")
        assert site.dws("domain", "add", PREVIEWS, "--previews").exit_code == 0
        yield site


def gateway_url(site: Site) -> str:
    return site.client.status().front_ends[0].url


def test_preview_host_serves_only_its_release_with_its_rules(agency: Site) -> None:
    deploy(agency, "/rules", {"index.html": "live", "live.txt": "live"}, domains=["rules.localhost"])
    files = {"index.html": "next", "_redirects": "/out https://other.example/ 302\n", **ADMIN_PASSWORD}
    made = deploy(agency, "/rules", files, preview=True)
    link, secret = made.preview_url, urlsplit(made.preview_url).query

    front = get(link)
    assert (front.text, front.headers["x-robots-tag"]) == ("next", "noindex")
    assert front.headers["cache-control"] == "private, no-cache"
    assert front.headers["set-cookie"].startswith(f"{secret};")
    moved = get(link, f"/out?a=1&{secret}", cookie="")
    assert (moved.headers["location"], secret in moved.headers["set-cookie"]) == (
        "https://other.example/?a=1",
        True,
    )
    assert (get(link, "/admin/").status_code, get(link, "/admin/", auth=("ann", "secret")).text) == (
        401,
        "admin",
    )
    hidden = [
        "/live.txt",
        "/_headers",
        "/blog/",
        "/%2e%2e/blog/",
        "/_dws/",
        "/health",
        "/_dws-releases/state",
    ]
    assert {path: get(link, path).status_code for path in hidden} == dict.fromkeys(hidden, 404)
    assert get(link, "/new.txt", method="PUT").status_code == 405

    live = f"http://rules.localhost:{urlsplit(link).port}"
    cookie = get(live, made.preview_path).headers["set-cookie"].partition(";")[0]
    assert (get(live, "/").text, get(live, "/", cookie).text) == ("live", "next")


def test_host_name_alone_opens_no_preview(agency: Site) -> None:
    link, other = (deploy(agency, "/secret", {"index.html": it}, preview=True).preview_url for it in "ab")
    assert (get(link).text, get(other).text) == ("a", "b")
    for wrong in ("", "dws-preview=", urlsplit(other).query):
        assert get(link, f"/?{wrong}", cookie=wrong).status_code == 403
    made_up = get(f"http://www.preview.localhost:{urlsplit(link).port}", "/blog/")
    assert (made_up.status_code, made_up.headers.get("clear-site-data")) == (404, None)


def test_named_preview_keeps_its_host_until_it_is_removed(agency: Site) -> None:
    site = dws.Site(agency.client, "/named")
    first = deploy(agency, "/named", {"index.html": "1"}, preview="feature/x")
    site.release(first.number)
    active = get(first.preview_url)
    assert (active.text, active.headers["cache-control"]) == ("1", "private, no-cache")
    assert deploy(agency, "/named", {"index.html": "2"}, preview="feature/x").preview_url == first.preview_url
    assert get(first.preview_url).text == "2"
    site.remove_preview("feature/x")
    assert get(first.preview_url).status_code == 404


def test_preview_of_a_private_site_opens_once_the_site_has_a_domain(agency: Site) -> None:
    agency.client.create_bucket("closed")
    link = deploy(agency, "/closed", {"index.html": "next"}, preview=True).preview_url
    assert get(link).status_code == 401
    agency.client.add_domain("closed.localhost", to="/closed")
    assert get(link).text == "next"
    nested = deploy(agency, "/closed/docs", {"index.html": "docs"}, preview=True).preview_url
    assert (urlsplit(nested).path, get(nested).text) == ("/docs/", "docs")


def test_preview_of_a_site_without_a_domain_accepts_full_names(agency: Site) -> None:
    link = deploy(agency, "/base", {"a.css": "a", **ADMIN_PASSWORD}, preview=True).preview_url
    assert get(link, "/base/a.css?v=1").headers["location"] == "/a.css?v=1"
    paths = ("/base/b.css", "/base/_headers", "/base/admin/", "/base/admin/x", "/base//other.example/")
    assert [get(link, path).status_code for path in paths] == [404, 404, 401, 401, 404]


def test_command_line_http_deploy_and_python_show_the_same_link(agency: Site) -> None:
    token = agency.client.create_access_key("links", deploy=["/links/"]).token
    remote = dws.Site.via_gateway(gateway_url(agency), "/links", token)
    directory = written(agency, {"index.html": "next"})
    link = remote.deploy(directory, preview="x").release.preview_url
    assert get(link).text == "next"
    assert link in agency.dws("deploy", directory, "--to", "/links", "--preview-name", "x").stdout
    assert [it["preview"] for it in json.loads(agency.dws("releases", "/links", "--json").stdout)] == [link]
    assert [it.preview_url for it in dws.Site(agency.client, "/links").releases()] == [link]
    assert "serves previews" in agency.dws("domain", "ls").stdout


def test_unusable_preview_domain_is_refused(agency: Site) -> None:
    with pytest.raises(BadName, match="must be a wildcard"):
        agency.client.add_domain("preview.example.org", previews=True)
    with pytest.raises(BadRequest, match="no prefix"):
        agency.client.add_domain("*.example.org", to="/shop", previews=True)
    assert "already leads to previews" in agency.dws("domain", "add", PREVIEWS, "--to", "/shop").stderr
    assert "S3" in agency.dws("domain", "add", "*.s3.localhost", "--previews").stderr
