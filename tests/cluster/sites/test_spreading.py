"""Uploads that need not be atomic are spread over four real web servers, and the others stay whole."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import dws
from dws.protocol.limits import CHUNK_BYTES
from tests.cluster.actions import remove_all, write_tree
from tests.cluster.sites.test_write_order import PASSWORD
from tests.support.launcher.launch import NodeCluster, launch

pytestmark = pytest.mark.slow

PAGE_BYTES = 2000


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeCluster]:
    # With equal loads, placement depends neither on the host's speed nor on what earlier tests stored.
    weights = {"weight_stored": 0, "weight_visits": 0, "weight_rtt": 0}
    with launch(tmp_path_factory.mktemp("spreading"), layout=NodeCluster, webservers=4, **weights) as cluster:
        yield cluster


@pytest.fixture
def client(running: NodeCluster) -> Iterator[dws.Client]:
    with running.client() as client:
        remove_all(client)
        yield client


def pages(filler: bytes = b".") -> dict[str, bytes]:
    return {f"/{number}.html": str(number).encode().ljust(PAGE_BYTES, filler) for number in range(32)}


def check_spread(client: dws.Client) -> None:
    records = [it for it in client.list() if it.size == PAGE_BYTES]
    assert (len(records), len({it.version for it in records})) == (32, 16)
    stats = filter(None, client.stat([it.name for it in records]))
    assert len({holder.name for stat in stats for holder in stat.holders}) > 2


@pytest.mark.parametrize("command", ["put", "put --delete --yes", "deploy"])
def test_command_spreads_a_small_site(
    running: NodeCluster, client: dws.Client, tmp_path: Path, command: str
) -> None:
    running.command(*command.split(), write_tree(tmp_path, pages()), "--to", "/site")
    check_spread(client)


def test_first_deploy_spreads_the_files_that_it_copies_from_pages(client: dws.Client, tmp_path: Path) -> None:
    client.upload(write_tree(tmp_path, pages()))
    assert dws.Site(client, "/").deploy(tmp_path).sent_files == 0
    client.remove(list(pages()))
    check_spread(client)


def test_restore_spreads_its_pages(running: NodeCluster, client: dws.Client, tmp_path: Path) -> None:
    client.put(pages())
    assert len({it.version for it in client.list()}) == 1
    running.command("backup", tmp_path / "backup")
    client.remove(list(pages()))
    running.command("restore", tmp_path / "backup")
    check_spread(client)


def test_put_that_is_not_atomic_combines_the_results_of_its_parts(client: dws.Client) -> None:
    client.put({"/0.html": pages()["/0.html"]})
    result = client.put(pages(), atomic=False)
    assert (result.pages, result.bytes, result.skipped) == (32, 31 * PAGE_BYTES, ["/0.html"])
    assert set(result.new or ()) == pages().keys() - {"/0.html"}
    assert result.version == max(it.version for it in client.list())
    with pytest.raises(dws.ConfigError, match="atomic=True"):
        client.put(pages(), atomic=False, is_wanted=lambda: True)


def test_failed_part_is_reported_after_the_other_parts_have_ended(client: dws.Client) -> None:
    with pytest.raises(dws.Conflict):
        client.put(pages(), conditions={"/0.html": 1}, atomic=False)
    assert len(list(client.list())) == 30


def test_rules_are_stored_first_and_large_files_last(client: dws.Client, tmp_path: Path) -> None:
    rules = {"/_headers": PASSWORD, "/x/_headers": PASSWORD, "/_redirects": b"/1.html /0.html 404!\n"}
    client.upload(write_tree(tmp_path, {"/0-film": bytes(CHUNK_BYTES + 1)} | pages() | rules))
    check_spread(client)
    versions = {it.name: it.version for it in client.list()}
    assert versions["/_headers"] == versions["/x/_headers"]
    assert all(versions[rule] < versions[name] < versions["/0-film"] for rule in rules for name in pages())


def test_small_site_changes_its_password_atomically(client: dws.Client, tmp_path: Path) -> None:
    client.upload(write_tree(tmp_path, pages() | {"/_headers": PASSWORD}))
    check_spread(client)
    changed = pages(b"-") | {"/_headers": PASSWORD.replace(b"ann", b"bob")}
    assert client.upload(write_tree(tmp_path, changed)).batches == 1


def test_if_absent_stores_nothing_if_one_page_exists(client: dws.Client, tmp_path: Path) -> None:
    client.put({"/7.html": b"old"})
    with pytest.raises(dws.Conflict):
        client.upload(write_tree(tmp_path, pages()), if_absent=True)
    assert [it.name for it in client.list()] == ["/7.html"]


def test_upload_is_not_split_if_every_server_gets_a_copy(client: dws.Client, tmp_path: Path) -> None:
    assert client.upload(write_tree(tmp_path, pages()), copies=4).batches == 1
