"""A whole cluster with keys, private pages and HTTPS, as curl and Chromium meet it.

What is asked of the gateway is asked of a web server, too: whoever serves a page, it is the same.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from selenium.common.exceptions import WebDriverException
from selenium.webdriver import Chrome
from selenium.webdriver.chrome.options import Options
from selenium.webdriver.chrome.service import Service

from tests.chromium import FLAGS, found
from tests.http.certificates import made
from tests.launcher.launch import SupervisedCluster
from tests.waiting import until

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


class Keyed(SupervisedCluster):
    """With a site of its own. `tokens`: what a request can come with."""

    def __init__(self, directory: Path) -> None:
        site = directory / "site"
        for name, text in SITE.items():
            (site / name).parent.mkdir(parents=True, exist_ok=True)
            (site / name).write_text(text)
        made(directory)
        flags = [
            "--keys", "--set", "private=/internal/,/folder/closed/,/_dws/",
            "--tls-cert", str(directory / "one.pem"), "--tls-key", str(directory / "one.key"),
        ]  # fmt: skip
        super().__init__(directory / "data", *flags, webservers=2, site=site)
        self._headers = directory

    def token(self, *flags: str) -> str:
        keys = str(self.data / "keys")
        command = [sys.executable, "-m", "dws", "token", *flags, "--for", "1h", "--keys", keys]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()

    def curl(self, url: str, *flags: str, token: str = "") -> tuple[int, dict[str, str], str]:
        """Status, headers and text. The token is in no argument."""
        header = self._headers / "header"
        header.write_text(f"Authorization: Bearer {token}" if token else "")
        command = ["curl", "-sSik", "--path-as-is", "--max-time", "60", "-H", f"@{header}", *flags, url]
        answer = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        head, text = "", answer
        while text.startswith("HTTP/"):
            head, _, text = text.partition("\n\n")
        status = re.findall(r"^HTTP/[\d.]+ (\d+)", head, re.MULTILINE)[-1]
        fields = (line.partition(": ") for line in head.splitlines())
        return int(status), {name.lower(): value for name, _, value in fields if value}, text


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Keyed]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DWS_LISTINGS", "yes")
        with Keyed(tmp_path_factory.mktemp("keyed")) as running:
            yield running


@pytest.fixture(params=["gateway", "web server"])
def place(cluster: Keyed, request: pytest.FixtureRequest) -> str:
    return cluster.gateway if request.param == "gateway" else cluster.http_endpoints()["web-1"]


def test_write_requires_a_token_that_covers_the_path(cluster: Keyed, place: str) -> None:
    writer = cluster.token("--write", "/site/")
    put = ("-X", "PUT", "-d", "text")
    status, headers, text = cluster.curl(f"{place}/site/a.txt", *put)
    assert (status, headers["www-authenticate"]) == (401, 'Bearer realm="dws"')
    assert "dws token --write /site/" in text
    assert cluster.curl(f"{place}/site/a.txt", *put, token=writer)[0] in (201, 204)
    for path in ("/site-b/a.txt", "/site/../a.txt", "/site/%2e%2e/a.txt", "//a.txt", "/Site/a.txt"):
        assert cluster.curl(place + path, *put, token=writer)[0] == 403, path
    twice = cluster.curl(f"{place}/site/a.txt", *put, "-H", "Authorization: Bearer x", token=writer)
    assert twice[0] == 400
    assert cluster.curl(f"{place}/site/a.txt", "-X", "DELETE")[0] == 401
    assert cluster.curl(f"{place}/site/a.txt", "-X", "DELETE", token=writer)[0] == 204


def test_private_page_requires_a_token_and_is_not_publicly_cacheable(cluster: Keyed, place: str) -> None:
    reader = cluster.token("--read", "/internal/")
    with cluster.client() as client:
        cluster_id = client.status().cluster.hex()
        [stat] = client.stat(["/internal/index.html"])
    assert stat is not None
    version = f"{stat.record.version >> 36}.{stat.record.version & (1 << 36) - 1}"
    exact = f"/_dws/version/{cluster_id}/{version}/internal/index.html"
    ways = [
        "/internal/",
        "/internal/index.html",
        "/%69nternal/",
        "//internal//index.html",
        "/x/../internal/",
        "/open",
    ]
    for path in ways:
        assert cluster.curl(place + path)[0] == 401, path
        # Twice: what is sent again comes from memory.
        for _ in range(2):
            status, headers, text = cluster.curl(place + path, "-L", token=reader)
            assert (status, "inside" in text) == (200, True), path
            assert headers["cache-control"] == "private, no-cache"
    assert cluster.curl(f"{place}/internal/missing")[0] == 401
    assert cluster.curl(f"{place}/internal/missing", token=reader)[0] == 404
    assert cluster.curl(place + exact)[0] == 401
    status, headers, _ = cluster.curl(place + exact, token=cluster.token("--read", "/"))
    assert (status, headers["cache-control"]) == (200, "private, no-cache")


def test_public_pages_need_no_token_and_listings_hide_private_folders(cluster: Keyed, place: str) -> None:
    status, headers, text = cluster.curl(f"{place}/", "-L")
    assert (status, "front" in text) == (200, True)
    assert headers["cache-control"] == "public, max-age=600"
    listed = cluster.curl(f"{place}/folder/")[2]
    assert "open.txt" in listed and "closed" not in listed
    assert cluster.curl(f"{place}/folder/closed/")[0] == 401
    inside = cluster.curl(f"{place}/folder/closed/", token=cluster.token("--read", "/folder/"))
    assert "a.txt" in inside[2]


def test_monitoring_requires_a_token_but_health_checks_do_not(cluster: Keyed) -> None:
    gateway, reader = cluster.gateway, cluster.token("--read", "/_dws/")
    for path in ("/_dws/", "/_dws/status", "/_dws/metrics", "/_dws/events", "/_dws/why/index.html"):
        assert cluster.curl(gateway + path)[0] == 401, path
    for path in ("/health", "/_dws/livez", "/_dws/readyz"):
        assert cluster.curl(gateway + path)[0] == 200, path
    status, _, text = cluster.curl(f"{gateway}/_dws/status", token=reader)
    assert status == 200
    # Whoever may see figures may not read all pages.
    assert "/internal/" not in json.dumps(json.loads(text)["cluster"]["choices"])
    assert cluster.curl(f"{gateway}/_dws/why/index.html", token=reader)[0] == 200
    assert cluster.curl(f"{gateway}/_dws/why/internal/index.html", token=reader)[0] == 403


def test_no_token_is_in_a_log(cluster: Keyed) -> None:
    token = cluster.token("--read", "/internal/")
    cluster.curl(f"{cluster.gateway}/internal/", token=token)
    cluster.curl(f"{cluster.gateway}/internal/", token=token[:-5])
    written = [path for path in cluster.directory.rglob("*.log") if token[:-5] in path.read_text()]
    assert not written and token[:-5] not in cluster.output


@pytest.fixture
def chromium(tmp_path: Path) -> Iterator[Chrome]:
    options = Options()
    options.binary_location = found("chromium")
    options.set_capability("acceptInsecureCerts", True)
    for flag in (*FLAGS, f"--user-data-dir={tmp_path}"):
        options.add_argument(flag)
    driver = Chrome(options=options, service=Service(found("chromedriver")))
    try:
        driver.set_page_load_timeout(60)
        yield driver
    finally:
        driver.quit()


def test_a_browser_asks_for_the_token_as_a_password(cluster: Keyed, chromium: Chrome) -> None:
    """It keeps what it was given for all that a page loads, and for the dashboard's events."""
    place, token = urlsplit(cluster.gateway).netloc, cluster.token("--read", "/internal/", "--read", "/_dws/")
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
