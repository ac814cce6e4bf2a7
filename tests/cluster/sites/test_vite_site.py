"""A Vite site with a service worker, a `netlify.toml` and a Node.js backend, as Chromium sees it."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from selenium.webdriver import Chrome

from tests import chromium
from tests.https.gateways import WITHIN_S, Site, running_site
from tests.https.test_preview_hosts import get
from tests.waiting import until

PROJECT = Path(__file__).parent / "vite_shop"
VITE = Path(os.environ.get("NODE_PATH", ""), "vite/bin/vite.js")
LOCAL_HOSTS = "--host-resolver-rules=MAP *.localhost 127.0.0.1, MAP * ~NOTFOUND"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not VITE.is_file(), reason="NODE_PATH has no vite (npm: vite@6)"),
]


@contextmanager
def running(*command: str | Path) -> Iterator[subprocess.Popen[str]]:
    env = os.environ | {"DWS_CONFIG": ""}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=env) as process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture
def agency(tmp_path: Path) -> Iterator[Site]:
    with running_site(tmp_path) as site:
        site.gateway(1, "--hostname", "localhost")
        until(lambda: site.client.status().front_ends, "the gateway's first heartbeat")
        site.client.add_domain("*.preview.localhost", previews=True)
        yield site


def build_and_deploy(agency: Site, product: str, *flags: str) -> str:
    """Deploy a shop that orders `product`, and return the URL that the command prints."""
    project = shutil.copytree(PROJECT, agency.directory / product)
    env = os.environ | {"VITE_PRODUCT": product}
    subprocess.run(["node", VITE, "build", "--target", "es2022"], cwd=project, env=env, check=True)
    result = agency.dws("deploy", project / "dist", "--to", "/store", *flags)
    assert result.exit_code == 0, result.output
    assert "Netlify's functions do not run" in result.stderr
    return result.stdout.splitlines()[1]


def order_at(browser: Chrome, url: str) -> str:
    browser.get(url)
    until(lambda: browser.title != "loading", f"the backend's answer at {url}", WITHIN_S, every_s=0.1)
    return browser.title


def test_vite_site_works_on_its_domain_and_as_a_preview(agency: Site, tmp_path: Path) -> None:
    live = build_and_deploy(agency, "tea", "--domain", "store.localhost")
    preview = build_and_deploy(agency, "coffee", "--preview")
    assert urlsplit(preview).hostname.endswith(".preview.localhost")
    proxy = (sys.executable, "-m", "dws", "serve", "proxy", "--at", "/store/api")
    cluster = ("--balancer", agency.cluster.endpoint, "--keys", agency.keys)
    with (
        running("node", PROJECT / "backend.mjs") as backend,
        running(*proxy, f"http://127.0.0.1:{int(backend.stdout.readline())}", *cluster),
        chromium.start(tmp_path / "profile", flags=[LOCAL_HOSTS]) as browser,
    ):
        until(lambda: get(live, "/api/ready").text.endswith("/api/ready"), "the proxy", every_s=0.1)
        for url, product in ((live, "tea"), (preview, "coffee"), (live, "tea")):
            host = urlsplit(url).netloc
            for page in (url, f"http://{host}/cart"):
                assert order_at(browser, page) == f"{product} from {host}/api/orders"
            assert browser.execute_script("return navigator.serviceWorker.controller !== null")

    for url in (live, preview):
        front = get(url, "/")
        assert front.headers["content-security-policy"] == "default-src 'self'; frame-ancestors 'none'"
        assert get(url, "/basket").headers["location"] == "/cart"
        assert [get(url, path).text for path in ("/cart", "/netlify.toml", "/_headers")] == [front.text] * 3
        assert get(url, "/admin/").status_code == 401
        assert get(url, "/admin/", auth=("ann", "secret")).text == "payroll\n"
