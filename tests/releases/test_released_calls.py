"""Calls of earlier releases still do their work without the arguments that were added later."""

from concurrent.futures import ThreadPoolExecutor
from math import inf
from queue import Queue
from unittest.mock import Mock

import pytest

from dws.backup.create import back_up
from dws.backup.encrypted.object_lock import extend_locks
from dws.backup.restore_guards import GuardCheck
from dws.backup.restore_plan import RestoreJob
from dws.backup.stores.interface import StoreError
from dws.backup.targets import open_reader, open_writer
from dws.balancer.metadata.placement_groups import GroupKey, PlacementGroup
from dws.balancer.replication.garbage import GarbageCollector
from dws.balancer.replication.utilization import after_drops, unevenness, weight
from dws.protocol.names import make_version
from patterns.easy.links import Links, bound
from patterns.easy.loops import ThreadLoop
from tests.backup.memory_store import MemoryStore
from tests.balancer.desk import HASTY, Desk, record
from tests.support.waiting import WITHIN_S


@pytest.mark.slow
def test_backup_is_made_and_its_private_page_is_not_restored_as_public(shared_cluster, tmp_path):
    client, bucket = shared_cluster.admin, shared_cluster.bucket(public=False)
    client.put({(name := f"/{bucket}/a"): b"a"})
    with open_writer(tmp_path / "backup", Mock()) as writer:
        back_up(client, writer, Mock(), keep=None, force_prune=False, verify=False)
    with open_reader(tmp_path / "backup", None) as reader:
        job = RestoreJob(client, reader, reader.chosen(""), Mock())
        assert [reader.read(it.digest) for it in reader.entries(job.backup) if it.name == name] == [b"a"]
        assert not GuardCheck(job, []).withholds(name)
        client.set_bucket(bucket, public=True)
        assert GuardCheck(job, []).withholds(name)


def test_extend_locks_raises_an_error_that_nothing_collects():
    metadata = Mock(store=MemoryStore(), get=Mock(side_effect=StoreError("down")))
    with ThreadPoolExecutor() as pool, pytest.raises(StoreError, match="down"):
        extend_locks(metadata, set(), pool, Mock())


def test_garbage_collector_without_checks_deletes_only_what_was_removed(monkeypatch):
    monkeypatch.setattr("dws.balancer.balancer.GarbageCollector", lambda *given: GarbageCollector(*given[:5]))
    desk = Desk("web-1", "web-2", "web-3")
    removed = desk.put(1, "/a", on=("web-1", "web-2"))
    desk.remove(2, "/a")
    desk.fsync()
    desk.store_on(desk.figures["web-3"], record("/merely-absent", make_version(1, 77)))
    desk.wait(3 * HASTY.garbage_s)
    assert desk.take_drops() == {"web-1": [("/a", removed)], "web-2": [("/a", removed)]}


def test_utilization_without_failure_domains_treats_all_servers_alike():
    assert (unevenness({1: 50, 2: 150}), unevenness({})) == (0.5, 0)
    key, size = GroupKey(1, (1, 2)), weight(1, 100)
    assert after_drops({1: size, 2: 9 * size}, {key: PlacementGroup(1, 100)}, {key: 1}) == {
        1: size,
        2: 8 * size,
    }


def test_links_reach_a_listener_without_naming_its_kind():
    requests, work = Queue(), Mock(wake_at=lambda: None)

    def open_both(loop):
        server = bound(
            loop, "tcp://127.0.0.1:*", lambda peer, frame, body, data: requests.put(bytes(body)), 1
        )
        links = Links(loop, lambda endpoint, is_up: links.ask(endpoint, b"hello", Mock(), inf))
        links.connect(server.socket.last_endpoint.decode())

    work.open = open_both
    loop = ThreadLoop(work, "links")
    try:
        assert requests.get(timeout=WITHIN_S) == b"hello"
    finally:
        loop.close()
