"""Disks that rot, lose files and are cut off under real servers: nothing is lost, nothing wrong is read.

At the end there are two good copies of everything again.
"""

import json
import os
import random
import signal
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from dws import Span
from dws.errors import Unavailable
from dws.protocol.limits import INLINE_MAX_BYTES, MIB
from dws.protocol.messages import Doubt, NodeStats, NodeStatsAre, Verified, Verify
from dws.protocol.names import bucket_of, page_key
from dws.stores.pages.page_store import LmdbPageStore
from dws.stores.pages.page_tables import record_key
from dws.stores.pages.segments import unpack_extent
from tests.stores.pages.samples import blob, storing
from tests.support.launcher.launch import NodeCluster, launch
from tests.support.launcher.nodes import MAP_BYTES
from tests.support.launcher.wire import Wire
from tests.support.waiting import until

pytestmark = pytest.mark.slow

Make = Callable[..., NodeCluster]

#: The scrubber checks everything once per second.
HASTY = {"scrub_bytes_s": "512MiB", "scrub_every_s": 1, "disk_check_s": 0.5}
#: No scrubber: damage is found by others.
UNSCRUBBED = {"scrub_bytes_s": 0}

SMALL = b"a small page\n" * 20
FILE = random.Random(1).randbytes(INLINE_MAX_BYTES + 1000)
LARGE = random.Random(2).randbytes(3 * MIB + 77)
PAGES = {"/small.html": SMALL, "/file.bin": FILE, "/large.bin": LARGE}


def pages_below(prefix: str) -> dict[str, bytes]:
    """The same pages as a test's own, where it shares its cluster with others."""
    return {prefix + name: body for name, body in PAGES.items()}


@pytest.fixture
def scrubbed(cluster: Make) -> NodeCluster:
    return cluster(**HASTY)


@pytest.fixture(scope="module")
def unscrubbed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeCluster]:
    """Return shared servers that are read in turn, and that soon notice a hung disk."""
    directory, watched = tmp_path_factory.mktemp("unscrubbed"), {"disk_check_s": 0.5, "sick_s": 1.0}
    with launch(directory, layout=NodeCluster, policy="round-robin", **watched, **UNSCRUBBED) as running:
        yield running


def version_of(running: NodeCluster, name: str) -> int:
    return running.admin.stat([name])[0].record.version


def page_file(running: NodeCluster, server: str, name: str) -> Path:
    version = version_of(running, name)
    stem = f"{page_key(name).hex()}-{version:016x}"
    return running.data(server) / "pages" / f"{bucket_of(version):02x}" / stem


def spoil(running: NodeCluster, server: str, name: str, at: int = 100) -> None:
    """One byte of the page changes where it lies on this server's disk."""
    path = page_file(running, server, name)
    if not path.exists():
        segment, offset, _ = unpack_extent(
            until(lambda: _place(running, server, name), f"{name} is in the index")
        )
        path, at = running.data(server) / "segments" / f"{segment:08x}", offset + at
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)
        file.seek(at)
        file.write(bytes([byte[0] ^ 1]))


def _place(running: NodeCluster, server: str, name: str) -> bytes | None:
    """Where the bytes of a small page lie, once that was written down."""
    store = str(running.data(server) / "store.mdb")
    key = version_of(running, name).to_bytes(8, "big") + page_key(name)
    with lmdb.open(store, subdir=False, map_size=MAP_BYTES, max_dbs=8, readonly=True) as environment:
        places = environment.open_db(b"places", create=False)
        with environment.begin(db=places) as transaction:
            found: bytes | None = transaction.get(key)
            return found


def set_aside(running: NodeCluster, server: str) -> dict[str, Path]:
    """Pages that the server set aside, each with the file that tells why."""
    found = {}
    for path in (running.data(server) / "quarantine").glob("*.json"):
        text = path.read_text("utf-8")
        if text.endswith("}\n"):  # else it is being written
            found[json.loads(text)["name"]] = path
    return found


def stats(running: NodeCluster, server: str) -> NodeStatsAre:
    with Wire() as wire:
        reply = wire.ask(running.servers()[server].endpoint, NodeStats(0))
    assert isinstance(reply, NodeStatsAre)
    return reply


def wait_two_good_copies(running: NodeCluster, pages: dict[str, bytes] = PAGES) -> None:
    def good() -> bool:
        return all(
            list(held.values()).count(pages[name]) >= 2 and set(held.values()) == {pages[name]}
            for name, held in running.copies(pages).items()
        )

    until(good, "two good copies of everything")


def check_all(running: NodeCluster, pages: dict[str, bytes] = PAGES) -> None:
    assert running.admin.get_many(list(pages)) == pages


# A page


def test_the_scrubber_finds_changed_bytes_and_they_are_replaced(scrubbed: NodeCluster) -> None:
    pages = pages_below("/scrubbed")
    scrubbed.admin.put(pages)
    server = scrubbed.holders("/scrubbed/small.html")[0]
    before = stats(scrubbed, server).counters
    for name in pages:
        spoil(scrubbed, server, name)
    until(lambda: set_aside(scrubbed, server).keys() >= set(pages), "damaged pages set aside")
    wait_two_good_copies(scrubbed, pages)
    check_all(scrubbed, pages)
    counters = stats(scrubbed, server).counters
    total = counters["damaged pages set aside"]
    assert total - before.get("damaged pages set aside", 0) == len(pages)
    assert counters["pages in doubt"] == 0
    until(lambda: scrubbed.servers()[server].damaged == total, "the status tells it")
    assert "damaged and was quarantined" in scrubbed.log(server)


def test_corrupt_last_copy_is_quarantined_and_not_served(scrubbed: NodeCluster) -> None:
    with scrubbed.client() as client:
        client.put({"/alone.html": SMALL}, copies=1)
        server = scrubbed.holders("/alone.html")[0]
        spoil(scrubbed, server, "/alone.html")
        until(lambda: "/alone.html" in set_aside(scrubbed, server), "set aside")
        until(lambda: not scrubbed.holders("/alone.html"), "the balancer knows that nobody holds it")
        with pytest.raises(Unavailable):
            client.get("/alone.html")
    kept = set_aside(scrubbed, server)["/alone.html"].with_suffix(".page").read_bytes()
    assert len(kept) == len(SMALL)
    assert sum(a != b for a, b in zip(kept, SMALL, strict=True)) == 1


def test_corrupt_repair_source_is_detected_and_quarantined(cluster: Make) -> None:
    running = cluster(webservers=3, down_dead_s=1.5, dead_s=3, **UNSCRUBBED)
    running.admin.put(PAGES)
    damaged, good = running.holders("/large.bin")
    spoil(running, damaged, "/large.bin", 2 * MIB)
    running.kill(good)
    until(lambda: set(set_aside(running, damaged)) == {"/large.bin"}, "the source has looked at itself")
    running.start(good)
    wait_two_good_copies(running)
    check_all(running)


# The whole store


def rebuilds(running: NodeCluster, server: str) -> list[str]:
    """Return the log lines that say why the server has rebuilt its index."""
    return [line for line in running.log(server).splitlines() if "rebuilding the index" in line]


def many_pages(count: int) -> dict[str, bytes]:
    rng = random.Random(3)
    return PAGES | {f"/many/{number}": rng.randbytes(6000) for number in range(count)}


def test_truncated_index_is_rebuilt(cluster: Make) -> None:
    running = cluster(webservers=3, down_dead_s=1.5, dead_s=3, **HASTY)
    pages = many_pages(200)
    running.admin.put(pages)
    server = running.holders("/many/0")[0]
    os.truncate(running.data(server) / "store.mdb", 8 << 10)
    code = until(running.nodes[server].exit_code, f"{server} fell over its store")
    assert code in (-signal.SIGBUS, -signal.SIGSEGV, 1), code
    running.start(server)
    assert len(rebuilds(running, server)) == 1
    running.wait_alive(server)
    wait_two_good_copies(running, pages)
    check_all(running, pages)


def test_a_server_that_is_stopped_and_killed_again_and_again_keeps_its_store(cluster: Make) -> None:
    running = cluster(webservers=2, **HASTY)
    pages = many_pages(200)
    running.admin.put(pages)
    before = running.identity("web-1").server
    # A clean stop needs no look at the store.
    running.stop("web-1")
    assert not (running.data("web-1") / "life.json").exists()
    running.start("web-1")
    assert "the previous run" not in running.log("web-1")
    for _ in range(3):
        running.kill("web-1")
        running.start("web-1")
    assert rebuilds(running, "web-1") == []
    assert running.identity("web-1").server == before
    assert running.log("web-1").count("the previous run was killed or failed") == 3
    running.wait_alive("web-1")
    wait_two_good_copies(running, pages)
    assert set_aside(running, "web-1") == {}


def test_damage_that_the_background_check_finds_stops_the_server(cluster: Make) -> None:
    running = cluster(webservers=1, walk_s=60, **UNSCRUBBED)
    running.kill("web-1")
    running.stop("balancer")
    with closing(LmdbPageStore(running.data("web-1"), quota_bytes=1 << 30)) as store:
        for version in range(1, 101):  # far more than the brief check covers
            store.commit([storing(store, *(blob(f"/{number}", version, 0) for number in range(1000)))])
        store._pending.records[record_key("/0", 100)] = None
    running.start("web-1")
    assert until(running.nodes["web-1"].exit_code, "the check has ended")
    assert "is damaged: the store's records do not match" in running.log("web-1")
    running.start("web-1")
    assert len(rebuilds(running, "web-1")) == 1


def test_index_is_rebuilt_after_two_segmentation_faults(cluster: Make) -> None:
    running = cluster(webservers=3, down_dead_s=1.5, dead_s=3, **HASTY)
    running.admin.put(PAGES)
    server = running.holders("/large.bin")[0]
    before = running.identity(server).server
    for deaths in (1, 2):
        running.nodes[server].signal(signal.SIGSEGV)
        assert until(running.nodes[server].exit_code, "it died") == -signal.SIGSEGV
        running.start(server)
        assert len(rebuilds(running, server)) == deaths - 1
    assert running.identity(server).server == before
    assert "twice" in rebuilds(running, server)[0]
    running.wait_alive(server)
    wait_two_good_copies(running)
    check_all(running)


def test_file_lost_during_downtime_quarantines_only_its_page(cluster: Make) -> None:
    running = cluster(webservers=2, **UNSCRUBBED)
    running.admin.put(PAGES)
    lost = page_file(running, "web-1", "/large.bin")
    running.kill("web-1")
    lost.unlink()
    running.start("web-1")
    until(lambda: set(set_aside(running, "web-1")) == {"/large.bin"}, "set aside")
    assert rebuilds(running, "web-1") == []
    wait_two_good_copies(running)


# The disk


REFUSING = """
import os, pathlib

def refusing(call, name):
    def maybe(descriptor, *rest):
        file = os.readlink(f"/proc/self/fd/{{descriptor}}")
        if "web-1" in file and (pathlib.Path({flags!r}) / name).exists():
            code = 5 if name == "reads" else 30
            raise OSError(code, os.strerror(code))
        return call(descriptor, *rest)
    return maybe

os.preadv, os.pwritev = refusing(os.preadv, "reads"), refusing(os.pwritev, "writes")
"""


def test_disk_errors_are_reported_and_pages_stay_readable(
    cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(REFUSING.format(flags=str(tmp_path)), "utf-8")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    running = cluster(webservers=2, disk_check_s=0.5, sick_s=1.0, **UNSCRUBBED)
    running.admin.put(PAGES)
    for what, why in (("reads", "Input/output error"), ("writes", "Read-only file system")):
        (tmp_path / what).touch()
        note = f"its disk refuses {what}: {why}"
        until(lambda note=note: running.servers()["web-1"].note == note, note)
        running.wait_state("web-1", "suspect")
        check_all(running)
        (tmp_path / what).unlink()
        if what == "reads":
            running.wait_state("web-1", "alive")
    assert running.nodes["web-1"].exit_code() is None
    running.kill("web-1")
    running.start("web-1")
    running.wait_alive()
    check_all(running)


FAILING = """
import os, pathlib

def failing(call):
    def sync(descriptor):
        if pathlib.Path({flag!r}).exists() and "web-1" in os.readlink(f"/proc/self/fd/{{descriptor}}"):
            raise OSError(5, "Input/output error")
        call(descriptor)
    return sync

os.fsync, os.fdatasync = failing(os.fsync), failing(os.fdatasync)
"""


def test_server_exits_on_a_failed_fsync_and_recovers_after_a_restart(
    cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flag = tmp_path / "the disk fails"
    (tmp_path / "sitecustomize.py").write_text(FAILING.format(flag=str(flag)), "utf-8")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    running = cluster(webservers=3, down_dead_s=1.5, dead_s=3, **UNSCRUBBED)
    with running.client() as client:
        client.put(PAGES)
        flag.touch()
        more = {f"/more/{number}": random.Random(number).randbytes(MIB) for number in range(12)}
        for name, body in more.items():
            client.put({name: body})
        code = until(running.nodes["web-1"].exit_code, "web-1 ended")
    assert code is not None and code > 0
    assert "cannot sync" in running.log("web-1")
    flag.unlink()
    running.start("web-1")
    assert "the previous run was killed or failed" in running.log("web-1")
    wait_two_good_copies(running, PAGES | more)
    check_all(running, PAGES | more)


# The tests on the shared cluster come last, so that it does not run beside the others.


def test_read_of_a_corrupt_copy_triggers_quarantine_and_repair(unscrubbed: NodeCluster) -> None:
    pages = pages_below("/read")
    small, _, large = pages
    with unscrubbed.client() as client:
        client.put(pages)

        def read_until_set_aside(server: str, name: str) -> None:
            until(
                lambda: client.get(name) == pages[name] and name in set_aside(unscrubbed, server),
                f"{server} set {name} aside",
            )

        for server in unscrubbed.holders(small):
            spoil(unscrubbed, server, small)
            read_until_set_aside(server, small)
            wait_two_good_copies(unscrubbed, pages)
        server = unscrubbed.holders(large)[1]
        spoil(unscrubbed, server, large, 2 * MIB)
        read_until_set_aside(server, large)
    wait_two_good_copies(unscrubbed, pages)


def test_missing_page_file_is_detected_on_read_and_repaired(unscrubbed: NodeCluster) -> None:
    with unscrubbed.client() as client:
        client.put({"/gone.bin": FILE})
        server = unscrubbed.holders("/gone.bin")[0]
        page_file(unscrubbed, server, "/gone.bin").unlink()
        for _ in range(20):
            assert client.get("/gone.bin") == FILE
    wait_two_good_copies(unscrubbed, {"/gone.bin": FILE})


def test_verify_reply_lists_the_intact_and_the_corrupt_pages(unscrubbed: NodeCluster) -> None:
    pages = pages_below("/verified")
    small, _, large = pages
    unscrubbed.admin.put(pages)
    server = unscrubbed.holders(large)[0]
    spoil(unscrubbed, server, large, 3 * MIB)
    known = unscrubbed.servers()[server]
    records = [(name, version_of(unscrubbed, name)) for name in pages]
    with Wire() as wire:
        absurd = [("/unknown", 5), *records, records[0], (small, 2**64 - 1)]
        reply = wire.ask(known.endpoint, Verify(known.incarnation, absurd))
        assert reply == Verified([1, 2, 4], [3])
        late = wire.ask(known.endpoint, Verify(known.incarnation ^ 1, records))
        assert late.code == "stale"
        many = [(f"/unknown/{number}", number) for number in range(1000)]
        for _ in range(20):  # more than are worked on at once
            assert wire.ask(known.endpoint, Verify(known.incarnation, many)) == Verified([], [])
    wait_two_good_copies(unscrubbed, pages)


def test_hung_disk_makes_an_idle_server_suspect(unscrubbed: NodeCluster) -> None:
    unscrubbed.admin.put(PAGES)
    with unscrubbed.hold_disk("web-1"):
        note = "has not completed writes"
        until(lambda: note in unscrubbed.servers()["web-1"].note, "the hung disk is noticed")
        unscrubbed.wait_state("web-1", "suspect")
        check_all(unscrubbed)
    unscrubbed.wait_state("web-1", "alive")


def test_a_damaged_file_is_repaired_under_all_its_names(unscrubbed: NodeCluster) -> None:
    running, names = unscrubbed, ["/source", "/copy-1", "/copy-2"]
    with running.client() as client:
        version = client.put({"/source": LARGE}).version
        for name in names[1:]:
            client.put({name: Span("/source", version, 0, len(LARGE))})
    assert page_file(running, "web-1", "/source").stat().st_nlink == 3
    expected = {*set_aside(running, "web-1"), *names}
    spoil(running, "web-1", "/source")
    with Wire() as wire:
        wire.ask(running.servers()["web-1"].endpoint, Doubt([("/source", version)]))
    until(lambda: set(set_aside(running, "web-1")) == expected, "all names are quarantined")
    files = [page_file(running, "web-1", name) for name in names]
    until(lambda: all(file.exists() and file.read_bytes() == LARGE for file in files), "all are repaired")
