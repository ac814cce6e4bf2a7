"""A site that uses what ordinary sites use, through a gateway of each mode, as Chromium and curl see it.

The site, in ordinary_site/, tells in its title what works. It was made for any web server.
"""

# ruff: noqa: F811

import json
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from selenium.webdriver.common.by import By

from dws.protocol.config import MODES, PROXY
from tests.support.launcher.launch import Cluster, SupervisedCluster, launch
from tests.support.waiting import until
from tests.web.sites.client import ask
from tests.web.sites.test_browser import Browser, browser, chromium  # noqa: F401, fixtures
from tests.web.sites.test_real_clients import curl

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SITE = Path(__file__).with_name("ordinary_site")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    data = tmp_path_factory.mktemp("ordinary") / "data"
    with launch(data, "--site", SITE, layout=SupervisedCluster, webservers=3) as running:
        running.serve("gateway", PROXY, "--mode", PROXY)
        yield running


@pytest.fixture(params=MODES)
def gateway(request: pytest.FixtureRequest, cluster: Cluster) -> str:
    return cluster.nodes[PROXY].endpoint if request.param == PROXY else cluster.gateway


def test_ordinary_site_passes_its_own_checks_in_a_browser(gateway: str, browser: Browser) -> None:
    browser.driver.get(f"{gateway}/index.html?q=a%20b")
    until(lambda: browser.driver.title.startswith("{"), "the site's own verdict", 60.0)
    results = json.loads(browser.driver.title)
    assert results and all(results.values()), results

    browser.driver.find_element(By.ID, "link").click()
    until(lambda: browser.driver.title == "docs", "the next page")
    there = urlsplit(browser.driver.current_url)
    assert (there.path, there.query, there.fragment) == ("/docs/", "from=index", "end")


def test_single_page_app_loads_at_a_client_side_route(gateway: str, browser: Browser) -> None:
    browser.driver.get(f"{gateway}/app/users/5")
    until(lambda: browser.driver.title == "app /app/users/5", "the app's own route")


def test_custom_404_page_redirects_and_rewrites_are_applied(gateway: str) -> None:
    missing = curl(f"{gateway}/nowhere")
    assert missing.status == 404 and missing.body == (SITE / "404.html").read_bytes()
    assert curl(f"{gateway}/docs/no/such/page").body == missing.body
    old = curl(f"{gateway}/old.html")
    assert old.statuses[0] == 301 or old.statuses[:2] == [302, 301]
    assert old.body == (SITE / "docs" / "index.html").read_bytes()
    app = curl(f"{gateway}/app/users/5")
    assert (app.status, app.body) == (200, (SITE / "app" / "index.html").read_bytes())


def test_site_headers_override_the_default_cache_control(gateway: str) -> None:
    assert curl(f"{gateway}/style.css?v=3").header("cache-control") == "max-age=3600"
    assert curl(f"{gateway}/data.json").header("cache-control") == "no-cache"


def test_a_redirect_keeps_path_and_query(gateway: str) -> None:
    answer = ask(f"{gateway}/docs?from=a%20b&v=1.1")
    there = urlsplit(answer.headers["location"])
    assert (answer.status, there.path, there.query) == (302, "/docs/", "from=a%20b&v=1.1")


def test_browser_reload_shows_the_latest_upload_or_removal(
    cluster: Cluster, gateway: str, browser: Browser
) -> None:
    with cluster.client() as client:
        client.put({"/news.html": b"<title>first</title>"})
        browser.driver.get(f"{gateway}/news.html")
        assert browser.driver.title == "first"
        for title in ("second", "third", "fourth"):
            client.put({"/news.html": f"<title>{title}</title>".encode()})
            browser.driver.refresh()
            assert browser.driver.title == title
        client.remove(["/news.html"])
        browser.driver.refresh()
        assert browser.driver.title == "not here"
