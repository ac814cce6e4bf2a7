"""A gateway that may show pages as they were an hour ago: what it asks the balancer for all the same."""

import gzip
import time
from collections.abc import Iterator

import pytest

from tests.access.test_basic_auth import basic
from tests.support.launcher.launch import Cluster, launch
from tests.support.waiting import until
from tests.web.sites.client import ask

pytestmark = pytest.mark.slow

pytest.importorskip("werkzeug")

LOCKED = b"/*\n  Basic-Auth: ann:secret\n"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with launch(tmp_path_factory.mktemp("old"), "--max-stale", "1h") as running:
        yield running


def test_stale_page_is_refreshed_by_no_cache_or_an_unknown_etag(cluster: Cluster) -> None:
    cluster.admin.put({"/a": b"old"})
    ask(f"{cluster.gateway}/a")  # the site's rules are looked at first
    old = ask(f"{cluster.gateway}/a")[1]["etag"]
    cluster.admin.put({"/a": b"new"})
    assert ask(f"{cluster.gateway}/a")[2] == b"old"
    assert ask(f"{cluster.gateway}/a", If_None_Match=old)[0] == 304
    status, headers, body = ask(f"{cluster.gateway}/a", If_None_Match='"of a third version"')
    assert (status, body) == (200, b"new") and headers["etag"] != old
    # And what the gateway has seen it does not take back.
    assert ask(f"{cluster.gateway}/a")[2] == b"new"
    assert ask(f"{cluster.gateway}/a", If_None_Match=headers["etag"])[0] == 304
    cluster.admin.put({"/a": b"newest"})
    assert ask(f"{cluster.gateway}/a")[2] == b"new"
    assert ask(f"{cluster.gateway}/a", Cache_Control="no-cache")[2] == b"newest"


def test_delete_checks_the_current_version_and_refreshes_the_cache(cluster: Cluster) -> None:
    token = cluster.command("token", "--write", "/", "--for", "1h").stdout.strip()
    cluster.admin.put({"/b": b"old"})
    ask(f"{cluster.gateway}/b")
    old = ask(f"{cluster.gateway}/b")[1]["etag"]
    cluster.admin.put({"/b": b"new"})
    assert ask(f"{cluster.gateway}/b")[2] == b"old"
    assert ask(f"{cluster.gateway}/b", "DELETE", token=token, If_Match=old)[0] == 412
    assert ask(f"{cluster.gateway}/b")[2] == b"new"
    assert ask(f"{cluster.gateway}/b", "DELETE", token=token)[0] == 204
    assert ask(f"{cluster.gateway}/b")[0] == 404


def test_a_reload_gets_a_replaced_precompressed_file(cluster: Cluster) -> None:
    old, new = gzip.compress(b"c", mtime=1), gzip.compress(b"c", mtime=2)
    cluster.admin.put({"/c.js": b"c", "/c.js.gz": old})
    assert [ask(f"{cluster.gateway}/c.js", Accept_Encoding="gzip")[2] for _ in range(3)] == [old] * 3
    cluster.admin.put({"/c.js.gz": new})
    assert ask(f"{cluster.gateway}/c.js", Accept_Encoding="gzip", Cache_Control="no-cache")[2] == new


def test_a_new_password_in_a_subfolder_does_not_wait_for_stale_pages(cluster: Cluster) -> None:
    cluster.admin.put({"/team/page": b"open"})
    assert [ask(f"{cluster.gateway}/team/page")[0] for _ in range(3)] == [200] * 3
    cluster.admin.put({"/team/_headers": LOCKED})
    protected_at = time.monotonic()

    def is_closed() -> bool:
        age_s = time.monotonic() - protected_at
        status = ask(f"{cluster.gateway}/team/page")[0]
        assert status == 401 or age_s < 2, "open to a request that began after two seconds"
        return status == 401

    until(is_closed, "the page asks for a password")


def test_a_stale_page_does_not_outlive_its_password(cluster: Cluster) -> None:
    cluster.admin.put({"/gone/_headers": LOCKED, "/gone/page": b"secret"})
    assert ask(f"{cluster.gateway}/gone/page", Authorization=basic("ann:secret"))[2] == b"secret"
    cluster.admin.remove(["/gone/_headers", "/gone/page"])
    assert ask(f"{cluster.gateway}/gone/other")[0] == 404  # the gateway learns that the password is gone
    assert ask(f"{cluster.gateway}/gone/page")[0] == 404
