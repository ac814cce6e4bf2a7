"""A gateway and web servers that hold leases: they ask nobody, and show each change at once all the same."""

from collections.abc import Iterator

import pytest

from tests.support.launcher.launch import Cluster, SupervisedCluster, launch
from tests.support.waiting import until
from tests.web.sites.client import ask

pytest.importorskip("werkzeug")
pytestmark = pytest.mark.slow

#: Status, and where it leads or else its body.
Answer = tuple[int, str]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    data = tmp_path_factory.mktemp("fresh") / "data"
    with launch(data, "--cache-size", "32MiB", layout=SupervisedCluster) as running:
        yield running


def get(url: str) -> Answer:
    status, headers, body = ask(url)
    return status, headers["location"] or body.decode()


def unasked(cluster: Cluster, url: str) -> set[Answer]:
    """Of some requests in a row during which the balancer has looked nothing up."""

    def answers() -> set[Answer]:
        before = cluster.status().counters.get("lookups")
        got = {get(url) for _ in range(4)}
        return got if cluster.status().counters["lookups"] == before else set()

    return set(until(answers, "answers without a lookup"))


def test_each_change_shows_at_the_next_request(cluster: Cluster) -> None:
    url = cluster.http_endpoints()["web-1"] + "/folder/page"
    for change, expected in [
        (lambda: cluster.admin.put({"/folder/page": b"one"}), (200, "one")),
        (lambda: cluster.admin.put({"/folder/page": b"two"}), (200, "two")),
        (lambda: cluster.admin.put({"/folder/_headers": b"/*\n  Basic-Auth: ann:secret\n"}), (401,)),
        (lambda: cluster.admin.remove(["/folder/_headers"]), (200, "two")),
        (lambda: cluster.admin.remove(["/folder/page"]), (404,)),
    ]:
        assert len(unasked(cluster, url)) == 1
        change()
        assert get(url)[: len(expected)] == expected


def test_pages_that_have_no_room_in_memory_come_from_the_store(cluster: Cluster) -> None:
    url = cluster.http_endpoints()["web-1"]
    pages = {f"/many/{number}": b"%04d" % number * 64_000 for number in range(160)}
    for half in (0, 1):
        cluster.admin.put(dict(list(pages.items())[half::2]))
    for name in [*pages, "/many/0", "/many/1"]:
        assert get(url + name) == (200, pages[name].decode())
    cluster.admin.put({"/many/0": b"new"})
    assert get(f"{url}/many/0") == (200, "new")


def test_cached_redirects_are_spread_over_both_holders(cluster: Cluster) -> None:
    cluster.admin.put({"/page": b"page"})
    holders = {(302, f"{url}/page") for url in cluster.http_endpoints().values()}
    until(lambda: unasked(cluster, f"{cluster.gateway}/page") == holders, "redirects to both holders")
