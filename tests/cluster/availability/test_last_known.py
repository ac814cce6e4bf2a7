"""A host serves its public sites, and nothing else, while no balancer answers."""

import os
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from random import Random
from threading import Event
from urllib.request import Request, urlopen

import pytest

import dws
from dws.catalog.disk.freshness import CONFIRMED_NAME, confirmed_at
from dws.protocol.names import reservation_name
from dws.protocol.releases import blob_name
from tests.support.launcher.launch import launch
from tests.support.waiting import until
from tests.web.console.api_client import tree
from tests.web.sites.client import ask, is_healthy

pytestmark = pytest.mark.slow

VIDEO = Random(0).randbytes(3_000_000)
SITE = {
    "index.html": b"home", "about.html": b"about", "404.html": b"missing", "video.bin": VIDEO,
    "_headers": b"/members/*\n  Basic-Auth: ann:secret\n",
    "_redirects": b"/old /about 301\n/alias /members/a 200\n/blocked /404.html 404!\n",
    **dict.fromkeys(("members/a", "staff/a", "closed/a", "app/data", "blocked"), b"secret"),
}  # fmt: skip
PUBLIC = {
    "www.test/": (200, b"home"), "www.test/about": (200, b"about"), "www.test/video.bin": (200, VIDEO),
    "www.test/old": (301, b""), "www.test/blocked": (404, b"missing"), "www.test/_headers": (404, b"missing"),
    "files.test/kept": (200, b"kept"), "files.test/removed": (404, b"gone"), "alias.test/": (301, b""),
}  # fmt: skip
STRICT = ["www.test/members/a", "www.test/alias", "www.test/staff/a", "www.test/closed/a", "other.test/www/"]


def visit(host, url, **fields):
    domain, _, path = url.partition("/")
    return ask(f"{host.url}/{path}", Host=domain, **fields)


def publish(admin, directory):
    """Store the sites, and return the path that enters a preview."""
    site = dws.Site(admin, "/www")
    site.deploy(tree(directory / "live", SITE))
    preview = site.deploy(tree(directory / "draft", SITE | {"index.html": b"secret"}), preview="draft")
    admin.put({"/files/kept": b"kept", "/files/removed": b"secret", "/files/404.html": b"gone"})
    admin.put({reservation_name("/www/app/"): b"reserved"})
    admin.add_domain("www.test", to="/www/", allow_public=True)
    admin.add_domain("files.test", to="/files/", allow_public=True)
    admin.add_domain("alias.test", redirect_to="https://www.test")
    admin.set_password("/www/staff/", "bob", "a long password")
    return preview.release.preview_path


def check_outage(host, preview_cookie):
    with ThreadPoolExecutor(20) as pool:
        public = {url: pool.submit(visit, host, url) for url in PUBLIC}
        strict = [pool.submit(visit, host, url) for url in STRICT]
        strict.append(pool.submit(visit, host, "www.test/", Cookie=preview_cookie))
        assert ask(f"{host.url}/health").status == 503
    answers = {url: it.result() for url, it in public.items()}
    assert {url: (it.status, it.body) for url, it in answers.items()} == PUBLIC
    # A domain's redirect needs only the configuration, whose lease may have outlasted the first request.
    answers["alias.test/"] = visit(host, "alias.test/")
    assert all(it.headers["dws-last-known"].isdigit() for it in answers.values())
    assert {(it.result().status, it.result().headers["dws-last-known"]) for it in strict} == {(503, None)}
    assert "Traceback" not in host.log


def is_listening(host):
    try:
        return visit(host, "www.test/").status == 200
    except ConnectionError:
        return False


def test_second_host_serves_public_pages_without_the_first_even_after_its_own_reboot(tmp_path):
    with launch(tmp_path / "data", hosts=2, private="/www/closed/") as cluster:
        first, second = cluster.hosts
        cookie = visit(first, "www.test" + publish(cluster.admin, tmp_path)).cookie
        assert visit(first, "www.test/", Cookie=cookie).body == b"secret"
        assert "could not" not in first.command("rm", "/files/removed", "-y").stderr
        until(lambda: confirmed_at(second.directory.catalog_copy), "the second host to have the catalog")
        first.kill()
        check_outage(second, cookie)

        second.kill()
        second.start(wait=False)
        until(lambda: is_listening(second), "the second host to serve")
        check_outage(second, cookie)
        assert visit(second, "www.test/app/data").status == 503

        too_old = confirmed_at(second.directory.catalog_copy) - 86_400
        os.utime(second.directory.catalog_copy / CONFIRMED_NAME, (too_old, too_old))
        assert visit(second, "www.test/").status == 503

        first.start()
        until(lambda: is_healthy(second.url), "the second host to be ready")
        until(lambda: visit(second, "www.test/members/a").status == 401, "passwords to be checked again")
        until(lambda: "dws-last-known" not in visit(second, "www.test/").headers, "current responses")


def test_every_web_server_gets_the_manifest_and_the_rules_of_a_release(tmp_path):
    with launch(tmp_path / "data", disks=2) as cluster:
        site = dws.Site(cluster.admin, "/www")
        release = site.deploy(tree(tmp_path / "live", SITE)).release
        content = {it.page for it in site.files(release.number) if not it.path.startswith("/_")}
        metadata = {it.name for it in cluster.admin.list(blob_name("/www", b""))} - content
        assert len(metadata) == 4
        until(lambda: all(len(cluster.holders(it)) == 2 for it in metadata), "both servers to have them")
        assert {len(cluster.holders(it)) for it in content} == {1}


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("workers", [1, 2])
def test_hundred_slow_downloads_outlast_a_frozen_balancer_and_a_changed_setting_in_1_gb(tmp_path, workers):
    video, piece_bytes, begun, may_hurry = VIDEO * 10, 20_000, [], Event()

    def watch(url):
        with urlopen(Request(f"{url}/video", headers={"Host": "www.test"}), timeout=120) as response:
            begun.append(response.headers["dws-last-known"])
            for start in range(0, len(video), piece_bytes):
                assert response.read(piece_bytes) == video[start : start + piece_bytes]
                may_hurry.wait(0.5)

    with (
        launch(tmp_path, "--workers", workers, memory_bytes=10**9) as cluster,
        ThreadPoolExecutor(100) as pool,
        ExitStack() as stack,
    ):
        stack.callback(may_hurry.set)
        [host] = cluster.hosts
        cluster.admin.put({"/www/video": video})
        cluster.admin.add_domain("www.test", to="/www/", allow_public=True)
        nodes = host.nodes()
        nodes["balancer"].suspend()
        viewers = [pool.submit(watch, host.url) for _ in range(100)]
        until(lambda: len(begun) == 100, "all downloads have begun")
        nodes["balancer"].resume()
        host.command("config", "set", "hostname=dws.test")
        # This is longer than the time that a stopping gateway gets.
        assert not wait(viewers, timeout=50).done and nodes["gateway"].is_running()
        may_hurry.set()
        assert [it.exception() for it in viewers] == [None] * 100 and any(begun)
        until(lambda: not nodes["gateway"].is_running(), "the replaced gateway has exited")
