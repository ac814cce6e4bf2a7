"""A Vite site with a service worker, a `netlify.toml` and a Node.js backend, as Chromium sees it."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from selenium.webdriver import Chrome

from tests.support import chromium
from tests.support.waiting import WITHIN_S, until
from tests.web.certificates.gateways import Site, site_with_previews
from tests.web.certificates.test_preview_hosts import get

PROJECT = Path(__file__).parent / "vite_shop"
VITE = Path(os.environ.get("NODE_PATH", ""), "vite/bin/vite.js")
LOCAL_HOSTS = "--host-resolver-rules=MAP *.localhost 127.0.0.1, MAP * ~NOTFOUND"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not VITE.is_file(), reason="NODE_PATH has no vite (npm: vite@6)"),
]


@contextmanager
def running(process: subprocess.Popen) -> Iterator[subprocess.Popen]:
    with process:
        try:
            yield process
        finally:
            process.terminate()


@pytest.fixture
def agency(tmp_path: Path) -> Iterator[Site]:
    with site_with_previews(tmp_path) as site:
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
    with (
        running(subprocess.Popen(["node", PROJECT / "backend.mjs"], stdout=subprocess.PIPE)) as backend,
        chromium.start(tmp_path / "profile", flags=[LOCAL_HOSTS]) as browser,
    ):
        agency.cluster.admin.add_proxy("store.localhost/api", [f"127.0.0.1:{int(backend.stdout.readline())}"])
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
