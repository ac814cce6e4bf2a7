"""The files that `patterns.easy` of 0.8.0 has written still open, whole."""

import tarfile
from contextlib import closing
from pathlib import Path

import pytest

from patterns.easy import JobQueue, Lock, LockServer, Producer, Publisher, Subscriber
from tests.patterns.endpoints import ANY_PORT, worker_of
from tests.support.waiting import WITHIN_S

#: The last fencing token that the archive's lock server has issued.
LAST_TOKEN = 966092448549830657


@pytest.fixture
def earlier(tmp_path: Path) -> Path:
    with tarfile.open(Path(__file__).parent / "earlier" / "files-0.8.0.tar.xz") as files:
        # Python before 3.11.4, such as Debian 12's, has no extraction filters.
        files.extraction_filter = getattr(tarfile, "data_filter", None)
        files.extractall(tmp_path)
    return tmp_path


def square(number: int) -> int:
    return number * number


def test_queue_keeps_its_finished_failed_waiting_delayed_and_periodic_jobs(earlier: Path) -> None:
    with JobQueue(ANY_PORT, earlier / "jobs.sqlite") as queue, Producer(queue.endpoint) as producer:
        [failed] = producer.failed_jobs()
        assert (failed.kind, failed.text, failed.arguments) == ("GiveUp", "negative", [-1])
        waiting, delayed, daily, *_ = producer.waiting_jobs()
        assert (waiting.keywords, delayed.arguments) == ({"number": 3}, [4]) and delayed.delay_s > 0
        assert (daily.task, daily.every_s) == ("report", 86_400)
        # The queue knows this name, so it answers without a worker.
        assert producer.submit_as("done", square, 2).result() == 4
        with worker_of(queue, square):
            assert producer.job(waiting.id).result() == 9
            assert producer.requeue(failed.id).result() == 1


def test_publisher_keeps_its_values_and_a_subscriber_its_position(earlier: Path) -> None:
    with Publisher(ANY_PORT, earlier / "updates") as publisher:
        with Subscriber(publisher.endpoint) as new:
            assert new.snapshot(WITHIN_S) == {"a": {"n": 2}, "b": b"bytes"}
        with Subscriber(publisher.endpoint, earlier / "position") as resumed:
            updates = [tuple(resumed.get(WITHIN_S)) for _ in range(3)]
        assert updates == [("gone", 1, 3), ("gone", None, 4), ("a", {"n": 2}, 5)]
        assert publisher.publish("a", 3) == 6


def test_lock_server_continues_its_fencing_tokens(earlier: Path) -> None:
    epoch = int((earlier / "lock-epoch").read_text().split()[0])
    with (
        LockServer(ANY_PORT, earlier / "lock-epoch", lease_s=1) as server,
        closing(Lock(server.endpoint, "a")) as lock,
    ):
        assert lock.acquire() > LAST_TOKEN
    assert int((earlier / "lock-epoch").read_text().split()[0]) > epoch
