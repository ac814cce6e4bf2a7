"""A gateway that may show pages as they were an hour ago: what it asks the balancer for all the same."""

import gzip
import time
from collections.abc import Iterator

import pytest

from tests.gateway.auth.test_basic_auth import basic
from tests.http.test_proxy_gateway import ask
from tests.launcher.launch import SupervisedCluster, launch
from tests.waiting import until

pytestmark = pytest.mark.slow

pytest.importorskip("werkzeug")

LOCKED = b"/*\n  Basic-Auth: ann:secret\n"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SupervisedCluster]:
    data = tmp_path_factory.mktemp("old") / "data"
    flags = ("--http-mode", "proxy", "--max-stale", "1h", "--copies", "1")
    with launch(data, *flags, layout=SupervisedCluster, webservers=1) as running:
        yield running


def put(cluster: SupervisedCluster, name: str, body: bytes) -> None:
    """Past the gateway."""
    with cluster.client() as client:
        client.put({name: body})


def test_stale_page_is_refreshed_by_no_cache_or_an_unknown_etag(cluster: SupervisedCluster) -> None:
    put(cluster, "/a", b"old")
    ask(cluster, "/a")  # the site's rules are looked at first
    old = ask(cluster, "/a")[1]["etag"]
    put(cluster, "/a", b"new")
    assert ask(cluster, "/a")[2] == b"old"
    assert ask(cluster, "/a", If_None_Match=old)[0] == 304
    status, headers, body = ask(cluster, "/a", If_None_Match='"of a third version"')
    assert (status, body) == (200, b"new") and headers["etag"] != old
    # And what the gateway has seen it does not take back.
    assert ask(cluster, "/a")[2] == b"new"
    assert ask(cluster, "/a", If_None_Match=headers["etag"])[0] == 304
    put(cluster, "/a", b"newest")
    assert ask(cluster, "/a")[2] == b"new"
    assert ask(cluster, "/a", Cache_Control="no-cache")[2] == b"newest"


def test_delete_checks_the_current_version_and_refreshes_the_cache(cluster: SupervisedCluster) -> None:
    put(cluster, "/b", b"old")
    ask(cluster, "/b")
    old = ask(cluster, "/b")[1]["etag"]
    put(cluster, "/b", b"new")
    assert ask(cluster, "/b")[2] == b"old"
    assert ask(cluster, "/b", method="DELETE", If_Match=old)[0] == 412
    assert ask(cluster, "/b")[2] == b"new"
    assert ask(cluster, "/b", method="DELETE")[0] == 204
    assert ask(cluster, "/b")[0] == 404


def test_a_reload_gets_a_replaced_precompressed_file(cluster: SupervisedCluster) -> None:
    old, new = gzip.compress(b"old"), gzip.compress(b"new")
    with cluster.client() as client:
        client.put({"/c.js": b"c", "/c.js.gz": old})
    assert [ask(cluster, "/c.js", Accept_Encoding="gzip")[2] for _ in range(3)] == [old] * 3
    put(cluster, "/c.js.gz", new)
    assert ask(cluster, "/c.js", Accept_Encoding="gzip", Cache_Control="no-cache")[2] == new


def test_a_new_password_in_a_subfolder_does_not_wait_for_stale_pages(cluster: SupervisedCluster) -> None:
    put(cluster, "/team/page", b"open")
    assert [ask(cluster, "/team/page")[0] for _ in range(3)] == [200] * 3
    put(cluster, "/team/_headers", LOCKED)
    protected_at = time.monotonic()

    def is_closed() -> bool:
        age_s = time.monotonic() - protected_at
        status = ask(cluster, "/team/page")[0]
        assert status == 401 or age_s < 2, "open to a request that began after two seconds"
        return status == 401

    until(is_closed, "the page asks for a password")


def test_a_stale_page_does_not_outlive_its_password(cluster: SupervisedCluster) -> None:
    with cluster.client() as client:
        client.put({"/gone/_headers": LOCKED, "/gone/page": b"secret"})
        assert ask(cluster, "/gone/page", Authorization=basic("ann:secret"))[2] == b"secret"
        client.remove(["/gone/_headers", "/gone/page"])
    assert ask(cluster, "/gone/other")[0] == 404  # the gateway learns that the password is gone
    assert ask(cluster, "/gone/page")[0] == 404
