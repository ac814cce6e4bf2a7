"""Releases on real processes: under visitors, in Chromium, behind nginx, and while processes are killed.

Small, unless DWS_FULL_SIZE is set. With `-s` it prints how long deploys and rollbacks take.
"""

import json
import os
import random
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urljoin, urlsplit

import pytest
import requests
from selenium.webdriver import Chrome

from dws.protocol.config import MODES, PROXY, REDIRECT
from dws.supervisor.supervisor import BALANCER
from loadgen.bench.peers import Missing
from loadgen.drill.relay import BACK, FORWARD, Relay
from tests.support import chromium
from tests.support.launcher.commands import finish
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.ports import free_port
from tests.support.waiting import until
from tests.web.sites.clusters import DEFAULT_TIMERS
from tests.web.sites.nginx_front import Front
from tests.web.sites.released_site import Build, Visitor, crowd

pytestmark = pytest.mark.slow

FULL_SIZE = bool(os.environ.get("DWS_FULL_SIZE"))
FILES, MANY_FILES, DEPLOYS, KILLS = (5_000, 50_000, 100, 4) if FULL_SIZE else (20, 500, 4, 1)
#: By plain HTTP to a name, browsers send no Sec-Fetch fields.
NAME = "site.test"
OPTIONS = {"layout": NodeCluster, "webservers": 0, "keys": True, **DEFAULT_TIMERS}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeCluster]:
    with launch(tmp_path_factory.mktemp("releases"), **OPTIONS) as running:
        add_http_nodes(running)
        yield running


def add_http_nodes(cluster: NodeCluster) -> None:
    """Add two web servers and a gateway of each mode on separate addresses, because cookies ignore ports."""
    for number, mode in enumerate(MODES, 1):
        cluster.add(f"web-{number}", "--http-port", 0, "--bind", f"127.0.1.{number}")
        cluster.add(mode, "--mode", mode, "--bind", f"127.0.2.{number}", role="gateway", port=free_port())
    cluster.start(*cluster.webservers, *MODES)
    wait_endpoints(cluster)


def wait_endpoints(cluster: NodeCluster) -> None:
    cluster.wait_alive()
    until(lambda: set(cluster.http_endpoints()) == set(cluster.webservers), "all web servers speak HTTP")


def urls_of(cluster: NodeCluster, site: str) -> list[str]:
    return [f"{cluster.nodes[mode].endpoint}{site}/" for mode in MODES]


def ci_job(cluster: NodeCluster, site: str, gateway: str) -> dict:
    """Return the environment variables of a job that has a token, but no key."""
    token = cluster.command("token", "--deploy", site, "--for", "1h").stdout.strip()
    return dict.fromkeys(cluster.environment) | {"DWS_GATEWAY": gateway, "DWS_TOKEN": token}


def deploy(cluster: NodeCluster, build: Build, site: str, *flags: str, **settings: str) -> dict:
    """Deploy the next edition, and return the command's report."""
    result = cluster.command("deploy", build.next(), "--to", site, "--json", *flags, env=settings)
    return json.loads(result.stdout)


def shown(urls: Sequence[str], more_parts: Sequence[str] = ()) -> set[int]:
    """The editions that new visitors get, each of them whole."""
    editions = set()
    for url in urls:
        with Visitor(url) as visitor:
            editions.add(visitor.open_page())
            visitor.load_parts(more_parts)
    return editions


# -- mixtures ---------------------------------------------------------------------------------


def test_visitors_never_get_mixed_releases_during_deploys(cluster: NodeCluster, tmp_path: Path) -> None:
    build, urls = Build(tmp_path), urls_of(cluster, "/busy")
    deploy(cluster, build, "/busy", "--keep", "2")
    with crowd(urls) as visits, ExitStack() as stack:
        tabs = []
        for _ in range(DEPLOYS):
            for url in urls:
                tabs.append(stack.enter_context(Visitor(url)))
                assert tabs[-1].open_page() == build.edition
            deploy(cluster, build, "/busy")
        for tab in tabs:
            tab.load_parts()
    assert len(json.loads(cluster.command("releases", "/busy", "--json").stdout)) == 2
    print(f"{DEPLOYS} deploys: {visits.total():,} visits to {len(visits)} releases, {len(tabs)} open tabs")


def test_visitor_without_cookies_detects_mixed_releases(cluster: NodeCluster, tmp_path: Path) -> None:
    build = Build(tmp_path)
    deploy(cluster, build, "/mixed")
    with Visitor(f"{cluster.nodes[PROXY].endpoint}/mixed/") as visitor:
        visitor.open_page()
        deploy(cluster, build, "/mixed")
        visitor.cookies.clear()
        with pytest.raises(AssertionError, match="a mixture: a page of 1"):
            visitor.load_parts()


# -- a large site -----------------------------------------------------------------------------


def test_deploy_uploads_only_the_changed_files(cluster: NodeCluster, tmp_path: Path) -> None:
    build, urls = Build(tmp_path, MANY_FILES, changed=10), urls_of(cluster, "/large")

    def timed(what: str, edition: int, *words: object, **settings: str) -> dict[str, int]:
        began_s = time.monotonic()
        told = json.loads(finish(cluster.spawn(*words, "--json", env=settings)).stdout)
        assert shown(urls) == {edition}
        print(f"{MANY_FILES:,} files, {what}: at all gateways after {time.monotonic() - began_s:.2f} s")
        return told

    first = timed("all new", 1, "deploy", build.next(), "--to", "/large")
    second = timed("ten changed", 2, "deploy", build.next(), "--to", "/large")
    assert (first["sent_files"], second["sent_files"]) == (MANY_FILES, 10)
    gateway = urlsplit(cluster.nodes[PROXY].endpoint)
    with Relay() as meter:
        host, port = meter.listen(("127.0.0.1", 0), (gateway.hostname, gateway.port))
        job = ci_job(cluster, "/large", f"http://{host}:{port}")
        timed("ten changed, by token", 3, "deploy", build.next(), "--to", "/large", **job)
    up, down = meter.passed_bytes(FORWARD), meter.passed_bytes(BACK)
    print(f"bytes: {first['bytes']:,} in the site, {build.changed_bytes:,} in the ten")
    print(f"bytes: {second['sent_bytes']:,} stored; by token {up:,} sent and {down:,} received")
    assert build.changed_bytes < up < first["bytes"] / 10
    timed("rollback", 2, "rollback", "/large")
    timed("another rollback", 1, "rollback", "/large")


# -- Chromium ---------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def browser(cluster: NodeCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chrome]:
    resolved = f"--host-resolver-rules=MAP {NAME} {urlsplit(cluster.nodes[PROXY].endpoint).hostname}"
    flags = [resolved, "--ignore-certificate-errors"]
    with chromium.start(tmp_path_factory.mktemp("profile"), flags=flags) as started:
        yield started


def edition_in(browser: Chrome) -> int:
    """Of the open page, of what it has loaded, and of what it loads now."""
    found = browser.execute_script("""
        const style = getComputedStyle(document.documentElement).getPropertyValue("--of").trim();
        const loaded = [document.title, style, window.app, window.chunk];
        return fetch("data.json").then(answer => answer.json()).then(late => [...loaded, late]);
    """)
    assert len(set(found)) == 1, f"a mixture at {browser.current_url}: {found}"
    return int(found[0].removeprefix("edition "))


def go_through_releases(
    cluster: NodeCluster, browser: Chrome, build: Build, url: str, settings: dict[str, str]
) -> None:
    """Deploy, preview, release and roll back, while others visit."""
    site = urlsplit(url).path.rstrip("/")
    urls = urls_of(cluster, site)

    def opened(address: str = "") -> int:
        browser.get(urljoin(url, address))
        # A preview's link leads on by a script, and the driver does not always wait for that second page.
        is_loaded = "return document.readyState == 'complete' && !location.pathname.includes('/preview/')"
        until(lambda: browser.execute_script(is_loaded), "the page to load")
        return edition_in(browser)

    deploy(cluster, build, site, **settings)
    with crowd(urls) as before:
        assert opened() == 1
        preview = deploy(cluster, build, site, "--preview", **settings)
        assert opened() == 1
        assert opened(urlsplit(preview["preview"]).path) == 2
        assert opened() == 2 and shown(urls) == {1}
    assert set(before) == {1}, "nobody else sees a preview"
    with crowd(urls) as after:
        cluster.command("release", site, preview["release"], env=settings)
        assert shown(urls) == {2}
        browser.get(urljoin(url, "about.html"))
        about = browser.current_url
        assert opened(urljoin(about, ".")) == 2
        cluster.command("rollback", site, env=settings)
        assert shown(urls) == {1}
        assert edition_in(browser) == 2, "an open tab stays with its release"
        browser.get(about)
        assert browser.execute_script("return app") == "edition 1", "a 304 leads to the shown release, too"
        gone = browser.execute_script("return fetch('chunk-2.js').then(answer => answer.text())")
        assert "chunk = 'edition 2'" in gone, "for the browser's other tabs"
        assert opened() == 1
        browser.get(urljoin(url, "nothing"))
        assert browser.title == "not in edition 1"
    print(f"{FILES:,} files at {url}: beside {(before + after).total():,} other visits")


@pytest.mark.parametrize("mode", MODES)
def test_preview_release_and_rollback_work_in_chromium(
    cluster: NodeCluster, browser: Chrome, tmp_path: Path, mode: str
) -> None:
    gateway = cluster.nodes[mode].endpoint
    origin = gateway if mode == REDIRECT else f"http://{NAME}:{urlsplit(gateway).port}"
    go_through_releases(cluster, browser, Build(tmp_path, FILES, FILES // 2), f"{origin}/{mode}/", {})


def test_ci_job_deploys_and_rolls_back_through_nginx_with_https(
    cluster: NodeCluster, browser: Chrome, tmp_path: Path
) -> None:
    try:
        front = Front(tmp_path / "nginx", cluster.nodes[PROXY].endpoint)
    except Missing as error:
        pytest.skip(f"not installed: {error}")
    with front:
        origin = front.https_url.replace("127.0.0.1", "localhost")
        job = ci_job(cluster, "/ci", origin) | {"SSL_CERT_FILE": str(front.certificate)}
        build = Build(tmp_path / "site", FILES, FILES // 2)
        go_through_releases(cluster, browser, build, f"{origin}/ci/", job)


# -- kills ------------------------------------------------------------------------------------


def under_way(
    cluster: NodeCluster, build: Build, site: str, settings: dict[str, str]
) -> "subprocess.Popen[str]":
    """A deploy of the next edition, once it has stored more than the few pages by which it takes its turn."""
    with cluster.client() as client:
        pages = client.status().pages
        deployer = cluster.spawn("deploy", build.next(), "--to", site, env=settings)
        until(lambda: client.status().pages > pages + 3 or deployer.poll() is not None, "the deploy begins")
    return deployer


def test_kill_during_a_deploy_leaves_the_old_or_the_new_release(tmp_path: Path, seed: int) -> None:
    drawn = random.Random(seed)
    # A cluster of its own: the nodes that a test starts again must end with it.
    with launch(tmp_path, **OPTIONS) as cluster:
        add_http_nodes(cluster)
        for victim in (BALANCER, "gateway", "deployer"):
            kill_during_deploys(cluster, Build(tmp_path / f"site-{victim}", FILES, FILES), victim, drawn)


def kill_during_deploys(cluster: NodeCluster, build: Build, victim: str, drawn: random.Random) -> None:
    site = f"/{victim}"
    urls, sample = urls_of(cluster, site), build.changing_articles[::50]
    settings = ci_job(cluster, site, cluster.nodes[PROXY].endpoint) if victim == "gateway" else {}
    nodes = {"deployer": (), "gateway": MODES, BALANCER: [BALANCER]}[victim]

    def served() -> set[int]:
        with suppress(requests.RequestException):  # not yet
            return shown(urls, sample)
        return set()

    deployer, began_s = under_way(cluster, build, site, settings), time.monotonic()
    finish(deployer)
    takes_s, old, outcomes = time.monotonic() - began_s, 1, Counter[str]()
    with crowd(urls, outages=bool(nodes)) as visits:
        for number in range(KILLS):
            deployer = under_way(cluster, build, site, settings)
            with suppress(subprocess.TimeoutExpired):
                deployer.wait(takes_s * (number + drawn.random()) / KILLS)
            if nodes:
                cluster.kill(*nodes)
                cluster.start(*nodes)
                wait_endpoints(cluster)
            else:
                deployer.kill()
            _, err = deployer.communicate()
            assert "Traceback" not in err
            editions = until(served, "the site is served")
            assert editions <= ({build.edition} if deployer.returncode == 0 else {old, build.edition})
            outcomes[f"{'old' if editions == {old} else 'new'} with exit {deployer.returncode}"] += 1
            old = max(editions)
    if FULL_SIZE:  # It waits until the turn of a deployer that is gone has run out.
        deploy(cluster, build, site, **settings)
        assert shown(urls, sample) == {build.edition}
    print(f"{victim} killed {KILLS} times under {visits.total():,} visits: {dict(outcomes)}")
