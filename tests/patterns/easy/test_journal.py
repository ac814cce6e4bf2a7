"""Servers and subscribers whose files were restored from an older copy, or were used by an older release."""

import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from patterns.easy import JobQueue, Producer, Publisher, Subscriber, Worker
from patterns.easy.feed import RUNS_MAX
from patterns.easy.journal import UpdatesFile
from tests.patterns.endpoints import ANY_PORT
from tests.releases.history import PREVIOUS, extract
from tests.support.ports import free_port


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def publish_and_read(values: list[int], *, reads: bool = True) -> list[int | None]:
    """Start both sides from their files, and return the subscriber's values and gaps."""
    events = []
    with Publisher(ANY_PORT, "log") as publisher:
        for value in values:
            publisher.publish("orders", value)
        with Subscriber(publisher.endpoint, "seen", on_skip=events.append) as subscriber:
            while reads and values[-1] not in events:
                events.append(subscriber.get(60).value)
    return events


@pytest.mark.parametrize(
    ("restored", "reads", "later", "expected"),
    [
        (["log"], True, [5], [None, 5]),
        (["log"], True, [5, 6], [None, 5, 6]),
        (["log"], True, [5, 4, 7], [None, 5, 4, 7]),
        (["log"], False, [5, 6, 7], [5, 6, 7]),
        (["seen"], True, [5], [3, 4, 5]),
        (["log", "seen"], True, [5, 6, 7], [5, 6, 7]),
    ],
)
def test_returning_subscriber_gets_every_update_after_a_restore(restored, reads, later, expected) -> None:
    assert publish_and_read([1, 2]) == [1, 2]
    copies = {name: Path(name).read_bytes() for name in restored}
    publish_and_read([3, 4], reads=reads)
    for name, content in copies.items():
        Path(name).write_bytes(content)
    Publisher(ANY_PORT, "log").close()
    assert publish_and_read(later) == expected
    assert publish_and_read([8, 9]) == [8, 9]


@pytest.mark.parametrize("path", [None, "seen"])
def test_running_subscriber_drops_the_values_that_a_restored_publisher_lost(path: str | None) -> None:
    endpoint, skips, values = f"tcp://127.0.0.1:{free_port()}", [], {}

    def read_until(**expected: int | None) -> None:
        while values != expected:
            update = subscriber.get(60)
            values[update.topic] = update.value

    with Subscriber(endpoint, path, on_skip=skips.append) as subscriber:
        with Publisher(endpoint, "log", initial={"changed": 1}) as publisher:
            for suffix in ("", "-wal"):
                shutil.copy(f"log{suffix}", f"copy{suffix}")
            publisher.publish("changed", 2)
            publisher.publish("lost", 2)
            read_until(changed=2, lost=2)
        with Publisher(ANY_PORT, "copy") as publisher:
            for value in range(4):
                publisher.publish("new", value)
        with Publisher(endpoint, "copy"):
            read_until(changed=1, lost=None, new=3)
    assert skips == [None]


def test_publisher_keeps_a_bounded_number_of_runs_before_its_log() -> None:
    with closing(UpdatesFile("log")) as file:
        lists = []
        for number in range(1, RUNS_MAX + 10):
            lists.append(file.begin_run(number))
            file.add(number, "topic", b"", number, is_end=False)
        assert len(lists[-1]) == RUNS_MAX
        assert [file.last_common(number, lists[number - 1]) for number in (1, 20)] == [-1, 20]


def test_file_that_is_restored_beside_a_newer_write_ahead_log_is_refused() -> None:
    Publisher(ANY_PORT, "log").close()
    shutil.copy("log", "copy")
    Publisher(ANY_PORT, "log", initial={str(number): bytes(1000) for number in range(50)}).close()
    with Publisher(ANY_PORT, "log") as publisher:
        publisher.publish("orders", 1)
        shutil.copy("log-wal", "copy-wal")
    with pytest.raises(ValueError, match="restored beside a newer copy-wal"):
        Publisher(ANY_PORT, "copy")


def test_restored_queue_gets_back_the_jobs_of_running_producers() -> None:
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    worker = Worker(endpoint)
    worker.task(abs)
    with Producer(endpoint) as producer:
        with JobQueue(endpoint, "jobs"):
            older = producer.submit(abs, -1)
        shutil.copy("jobs", "copy")
        with JobQueue(endpoint, "jobs"), Producer(endpoint) as other:
            newer, lost = producer.submit(abs, -2), other.submit(abs, -3)
        with JobQueue(endpoint, "copy"), worker:
            assert [older.result(60), newer.result(60)] == [1, 2]
            with pytest.raises(LookupError, match="unknown job"):
                producer.job(lost.id)


PUBLISH = """
import sys
from patterns.easy import Publisher
with Publisher("tcp://127.0.0.1:*", "log") as publisher:
    publisher.publish("orders", "new")
    print(publisher.endpoint, flush=True)
    sys.stdin.read()
"""
READ = """
from patterns.easy import Subscriber
with Subscriber(input(), "seen", on_skip=print) as subscriber:
    print(subscriber.get(60).number)
"""


@pytest.mark.slow
def test_either_side_can_change_its_release_without_a_gap_or_a_repeat(tmp_path: Path) -> None:
    old, new = tmp_path / "old", Path(__file__).resolve().parents[3]
    old.mkdir()
    extract(PREVIOUS, old)

    def start(root: Path, program: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", f"import sys; sys.path.insert(0, {str(root)!r})\n{program}"]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    pairs = [(old, old), (new, new), (new, old), (new, new), (old, new), (new, new), (old, old), (new, new)]
    for number, (publishes, reads) in enumerate(pairs, 1):
        with start(publishes, PUBLISH) as publisher, start(reads, READ) as subscriber:
            assert subscriber.communicate(publisher.stdout.readline())[0] == f"{number}\n"
