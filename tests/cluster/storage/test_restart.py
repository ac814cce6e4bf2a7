"""What a restart loses: nothing that was acknowledged, and no request that can wait."""

import random
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from dws.catalog.disk.catalog_file import CatalogFile
from dws.catalog.disk.catalog_store import LmdbCatalogStore
from dws.catalog.disk.replay import replayed
from dws.errors import NotFound, TimedOut
from dws.protocol.limits import MIB
from dws.runtime.files.store_directory import CATALOG_NAME
from tests.support.launcher.launch import NodeCluster
from tests.support.launcher.wire import Wire
from tests.support.waiting import until

pytestmark = pytest.mark.slow

Make = Callable[..., NodeCluster]

#: Whoever is killed is back before its silence tells against it, however slow its start is.
PATIENT = {"suspect_s": 50.0, "down_dead_s": 60.0, "dead_s": 60.0}


@contextmanager
def in_thread(run: Callable[[], Any]) -> Iterator[list[Any]]:
    """Runs it meanwhile, and joins; its result, or what it raised, is in the list afterwards."""
    results: list[Any] = []

    def target() -> None:
        try:
            results.append(run())
        except BaseException as error:
            results.append(error)

    thread = threading.Thread(target=target)
    thread.start()
    try:
        yield results
    finally:
        thread.join()


def test_download_continues_and_requests_wait_while_the_balancer_is_down(cluster: Make) -> None:
    running = cluster(webservers=2)
    # More than the credit of a transfer, so that most of it is yet to be asked for.
    body = random.Random(1).randbytes(24 * MIB)
    with running.client() as client:
        client.put({"/large": body})
        client.put({"/old": b"old", "/removed": b"removed"})
        reader = client.open("/large")
        parts = [reader.read(MIB)]
        running.kill("balancer")
        while sum(map(len, parts)) < len(body) // 2:
            parts.append(reader.read(MIB))

        def request(method: str, *arguments: Any) -> Callable[[], Any]:
            def run() -> Any:
                with running.client() as client:
                    result = getattr(client, method)(*arguments)
                    return [record.name for record in result] if method == "list" else result

            return run

        with (
            in_thread(request("get", "/old")) as got,
            in_thread(request("put", {"/new": b"new"})) as put,
            in_thread(request("list", "/old")) as listed,
            in_thread(request("remove", ["/removed"])) as removed,
            in_thread(request("status")) as status,
        ):
            running.start("balancer")
        assert got == [b"old"]
        assert listed == [["/old"]]
        assert put[0].copies == 2
        assert removed[0].removed == 1
        assert status[0].epoch == 2
        assert b"".join([*parts, reader.readall()]) == body
        reader.close()
    running.check_stored("/new", b"new")
    running.check_stored("/large", body)


def test_acknowledged_puts_survive_killing_all_nodes_at_once(cluster: Make) -> None:
    """And puts wait for the servers, which start later than the balancer."""
    running = cluster(webservers=2, **PATIENT)
    acknowledged: dict[str, bytes] = {}
    stop = threading.Event()

    def put_on_and_on() -> None:
        rng = random.Random(2)
        with running.client() as client:
            while not stop.is_set():
                sizes = rng.choices((0, 100, 5_000, 300_000), k=5)
                pages = {f"/{len(acknowledged)}/{size}": rng.randbytes(size) for size in sizes}
                client.put(pages)
                acknowledged.update(pages)

    with in_thread(put_on_and_on) as ended:
        try:
            until(lambda: len(acknowledged) > 50 or ended, "some puts")
            running.kill(*running.nodes)
            running.start("balancer")
            assert not running.holders("/in-a-hurry")  # answered when the leases of its last life are over
            # Not that there are too few servers: those that are known have yet to come.
            with running.client() as client, pytest.raises(TimedOut):
                client.put({"/in-a-hurry": b"x"}, timeout_s=1.0)
            assert not ended
            running.start(*running.webservers)
            running.wait_alive()
        finally:
            stop.set()
    # The put that was under way has come to its end, too.
    assert ended == [None]
    with running.client() as client:
        assert {record.name for record in client.list()} == acknowledged.keys()
        assert client.get_many(list(acknowledged)) == acknowledged
        stats = client.stat(acknowledged)
        assert all(stat is not None and len(stat.holders) >= 2 for stat in stats)
    for name in random.Random(3).sample(sorted(acknowledged), 5):
        running.check_stored(name, acknowledged[name])


def forget_locations(directory: Path) -> None:
    """Make a stopped balancer read the page list of every web server at its next start."""
    with closing(LmdbCatalogStore(directory)) as catalog_store, catalog_store.file.rows() as rows:
        catalog_store.awaits_checkpoints = True
        catalog = replayed(rows)
        for server in list(catalog.inventories):
            catalog.forget(server)
        catalog_store.write_checkpoint(catalog.checkpoint())


def saved_copies(directory: Path) -> int:
    with closing(CatalogFile(directory / CATALOG_NAME)) as file, file.rows() as rows:
        return sum(len(entry.holders) for entry in replayed(rows).pages.values())


def test_restarted_balancer_remembers_the_copies_on_servers_that_are_down(cluster: Make) -> None:
    running = cluster(webservers=2, **PATIENT)
    running.admin.put({"/saved": b"saved"})
    until(lambda: saved_copies(running.directory / "balancer") == 2, "a checkpoint has both copies")
    running.kill(*running.nodes)
    running.start("balancer")
    with running.client() as client:
        assert {holder.state for holder in client.stat(["/saved"])[0].holders} == {"joining"}
    running.kill("balancer")
    # A catalog without locations costs only time.
    forget_locations(running.directory / "balancer")
    assert saved_copies(running.directory / "balancer") == 0
    running.start(*running.nodes)
    running.wait_alive()
    running.check_stored("/saved", b"saved")


def test_restarted_server_drops_pages_replaced_or_removed_while_it_was_down(cluster: Make) -> None:
    """While a holder is down, a page of its is overwritten and another one removed."""
    running = cluster(webservers=3, garbage_s=0.3, **PATIENT)
    with running.client() as client:
        client.put({"/kept": b"kept", "/overwritten": b"old", "/removed": b"removed"})
        before = client.stat(["/kept", "/overwritten", "/removed"])
        victim = running.holders("/kept")[0]
        incarnation = running.servers()[victim].incarnation
        running.kill(victim)
        client.put({"/overwritten": b"new"})
        client.remove(["/removed"])
        running.start(victim)
        running.wait_alive()
        back = running.servers()[victim]
        assert back.incarnation >> 32 == (incarnation >> 32) + 1
        assert victim in running.holders("/kept")
        assert victim not in running.holders("/overwritten")
        for _ in range(20):
            assert client.get("/overwritten") == b"new"
        with pytest.raises(NotFound):
            client.get("/removed")
        running.check_stored("/kept", b"kept")
        with Wire() as wire:

            def still_there() -> list[bytes]:
                pages = [wire.page(back.endpoint, stat.record) for stat in before if stat is not None]
                return [page for page in pages if page is not None]

            # Readers that were told of it before may still ask; then it goes.
            until(lambda: still_there() == [b"kept"], f"{victim} has dropped its stale records")
        until(lambda: running.status().garbage == 0, "no garbage anywhere")
        assert running.servers()[victim].pages == 1


def test_paused_server_that_was_declared_dead_resyncs_when_resumed(cluster: Make) -> None:
    running = cluster(webservers=3)
    with running.client() as client:
        client.put({"/page": b"one"})
        victim = running.holders("/page")[0]
        running.pause(victim)
        running.wait_state(victim, "dead")
        client.put({"/page": b"two", "/other": b"other"})
        assert client.get("/page") == b"two"
        running.resume(victim)
        running.wait_alive()
        for _ in range(20):
            assert client.get("/page") == b"two"
    running.check_stored("/page", b"two")
    running.check_stored("/other", b"other")
