"""A whole cluster with keys, private pages and HTTPS, as an HTTP client and Chromium see it.

What is asked of the gateway is asked of a web server, too: whoever serves a page, it is the same.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from selenium.common.exceptions import WebDriverException
from selenium.webdriver import Chrome

from tests.support.chromium import start
from tests.support.launcher.launch import Cluster, SupervisedCluster, launch
from tests.support.waiting import until
from tests.web.sites.client import ask, follow, version_path
from tests.web.sites.protocols import HTTP2, flags_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SITE = {
    "index.html": "<title>front</title>",
    "folder/open.txt": "open",
    "folder/closed/a.txt": "closed",
    "internal/index.html": "<title>inside</title><link rel=stylesheet href=style.css><p>seen",
    "internal/style.css": "p { color: rgb(1, 2, 3) }",
    "_redirects": "/open /internal/index.html 200",
    "_headers": "/*\n  Cache-Control: public, max-age=600",
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    data = tmp_path_factory.mktemp("keyed") / "data"
    flags = ["--keys", "--listings", *flags_for(HTTP2, data.parent)]
    with launch(
        data, *flags, layout=SupervisedCluster, private="/internal/,/folder/closed/,/_dws/"
    ) as running:
        running.admin.put({f"/{name}": text.encode() for name, text in SITE.items()})
        yield running


@pytest.fixture
def chromium(tmp_path: Path) -> Iterator[Chrome]:
    with start(tmp_path, flags=["--ignore-certificate-errors"]) as browser:
        yield browser


def new_token(cluster: Cluster, *flags: str) -> str:
    return cluster.command("token", *flags, "--for", "1h").stdout.strip()


@pytest.fixture(params=["gateway", "web server"])
def place(cluster: Cluster, request: pytest.FixtureRequest) -> str:
    return cluster.gateway if request.param == "gateway" else cluster.http_endpoints()["web-1"]


def test_write_requires_a_token_that_covers_the_path(cluster: Cluster, place: str) -> None:
    writer = new_token(cluster, "--write", "/site/")
    put = ("PUT", b"text")
    status, headers, text = ask(f"{place}/site/a.txt", *put)
    assert (status, headers["www-authenticate"]) == (401, 'Bearer realm="dws"')
    assert b"dws token --write /site/" in text
    assert ask(f"{place}/site/a.txt", *put, token=writer)[0] in (201, 204)
    for path in ("/site-b/a.txt", "/site/../a.txt", "/site/%2e%2e/a.txt", "//a.txt", "/Site/a.txt"):
        assert ask(place + path, *put, token=writer)[0] == 403, path
    twice = ask(f"{place}/site/a.txt", *put, authorization="Bearer x", token=writer)
    assert twice[0] == 400
    assert ask(f"{place}/site/a.txt", "DELETE")[0] == 401
    assert ask(f"{place}/site/a.txt", "DELETE", token=writer)[0] == 204


def test_private_page_requires_a_token_and_is_not_publicly_cacheable(cluster: Cluster, place: str) -> None:
    reader = new_token(cluster, "--read", "/internal/")
    exact = version_path(cluster, "/internal/index.html")
    ways = [
        "/internal/",
        "/internal/index.html",
        "/%69nternal/",
        "//internal//index.html",
        "/x/../internal/",
        "/open",
    ]
    for path in ways:
        assert ask(place + path)[0] == 401, path
        # Twice: what is sent again comes from memory.
        for _ in range(2):
            status, headers, text = follow(place + path, token=reader)
            assert (status, b"inside" in text) == (200, True), path
            assert headers["cache-control"] == "private, no-cache"
    assert ask(f"{place}/internal/missing")[0] == 401
    assert ask(f"{place}/internal/missing", token=reader)[0] == 404
    assert ask(place + exact)[0] == 401
    status, headers, _ = ask(place + exact, token=new_token(cluster, "--read", "/"))
    assert (status, headers["cache-control"]) == (200, "private, no-cache")


def test_public_pages_need_no_token_and_listings_hide_private_folders(cluster: Cluster, place: str) -> None:
    status, headers, text = follow(f"{place}/")
    assert (status, b"front" in text) == (200, True)
    assert headers["cache-control"] == "public, max-age=600"
    listed = ask(f"{place}/folder/")[2]
    assert b"open.txt" in listed and b"closed" not in listed
    assert ask(f"{place}/folder/closed/")[0] == 401
    inside = ask(f"{place}/folder/closed/", token=new_token(cluster, "--read", "/folder/"))
    assert b"a.txt" in inside[2]


def test_monitoring_requires_a_token_but_health_checks_do_not(cluster: Cluster) -> None:
    gateway, reader = cluster.gateway, new_token(cluster, "--read", "/_dws/")
    for path in ("/_dws/", "/_dws/status", "/_dws/metrics", "/_dws/events", "/_dws/why/index.html"):
        assert ask(gateway + path)[0] == 401, path
    for path in ("/health", "/_dws/livez", "/_dws/readyz"):
        assert ask(gateway + path)[0] == 200, path
    status, _, text = ask(f"{gateway}/_dws/status", token=reader)
    assert status == 200
    # Whoever may see figures may not read all pages.
    assert "/internal/" not in json.dumps(json.loads(text)["cluster"]["choices"])
    assert ask(f"{gateway}/_dws/why/index.html", token=reader)[0] == 200
    assert ask(f"{gateway}/_dws/why/internal/index.html", token=reader)[0] == 403


def test_no_token_is_in_a_log(cluster: Cluster) -> None:
    token = new_token(cluster, "--read", "/internal/")
    ask(f"{cluster.gateway}/internal/", token=token)
    ask(f"{cluster.gateway}/internal/", token=token[:-5])
    written = [path for path in cluster.directory.rglob("*.log") if token[:-5] in path.read_text()]
    assert not written and token[:-5] not in cluster.output


def test_a_browser_asks_for_the_token_as_a_password(cluster: Cluster, chromium: Chrome) -> None:
    """It keeps what it was given for all that a page loads, and for the dashboard's events."""
    place, token = (
        urlsplit(cluster.gateway).netloc,
        new_token(cluster, "--read", "/internal/", "--read", "/_dws/"),
    )
    try:
        # Nobody is there to fill the dialogue in.
        chromium.get(f"https://{place}/internal/")
    except WebDriverException as error:
        assert "ERR_INVALID_AUTH_CREDENTIALS" in str(error)
    assert chromium.title != "inside"
    chromium.get(f"https://ann:{token}@{place}/internal/")
    assert chromium.title == "inside"
    colour = "return getComputedStyle(document.querySelector('p')).color"
    assert chromium.execute_script(colour) == "rgb(1, 2, 3)"
    chromium.get(f"https://{place}/_dws/")
    shows = "return document.body.innerText.includes('web-2')"
    until(lambda: chromium.execute_script(shows), "the dashboard has figures")
