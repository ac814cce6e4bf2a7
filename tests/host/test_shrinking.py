"""Real hosts leave a cluster, by removal and by failure, until one is left."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from dws.cli import exits
from tests.host.load import Load
from tests.support.launcher.hosts import Host
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PAGES = {f"/docs/{number}": b"%d" % number for number in range(12)}


def fill(host: Host) -> None:
    with host.client() as client:
        for name, content in PAGES.items():
            client.put({name: content})


@contextmanager
def writing(host: Host) -> Iterator[list[str]]:
    """Write pages without a pause and without a gateway. Yield the list of the acknowledged ones."""
    written, stopping = [], threading.Event()

    def write() -> None:
        with host.client(timeout_s=120) as client:
            while not stopping.is_set():
                name = f"/load/{len(written)}"
                client.put({name: name.encode()})
                written.append(name)

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield written
        finally:
            stopping.set()
    writer.result()


def check_pages(host: Host, written: list[str]) -> None:
    wanted = PAGES | {name: name.encode() for name in written}
    with host.client() as client:
        client.put({"/docs/new": b"new"})
        assert {name: client.get(name) for name in wanted} == wanted


def check_as_founded(first: Host, *others: Host) -> None:
    """Wait until the hosts are like those of a new cluster of one or two."""

    def listed() -> tuple:
        listing = json.loads(first.command("host", "ls", "--json", check=False).stdout)
        print([(it["name"], it["roles"], it["problems"]) for it in listing["hosts"]], listing["waiting_for"])
        hosts = sorted((it["roles"], it["health"]) for it in listing["hosts"])
        return hosts, listing["copies"], listing["waiting_for"]

    def stores(host: Host) -> list[str]:
        path = host.directory.path
        return [it.parent.name for it in path.glob("*/catalog.mdb")] + [it.name for it in path.glob("etcd")]

    roles = ["webserver", "gateway"]
    hosts = [(["balancer", *roles], "healthy"), *((roles, "healthy") for _ in others)]
    until(lambda: listed() == (hosts, len(hosts), ""), "the roles of a new cluster")
    wanted = [["balancer"], *(["catalog-copy"] for _ in others)]
    until(lambda: list(map(stores, (first, *others))) == wanted, "the files of a new cluster")
    assert not any("etcd" in host.nodes() for host in (first, *others))
    until(lambda: first.command("doctor", check=False).exit_code == 0, "the doctor finds no problem")


@pytest.mark.timeout(900)
def test_three_hosts_shrink_to_two_under_load_and_the_second_recovers_from_the_loss_of_the_first(hosts):
    first = hosts.new().start("--name", "a", "--set", "dead_s=4", wait=False)
    # A script invites the next host without waiting for the first one's nodes.
    until(first.directory.balancers_file.exists, "the cluster is founded")
    second, third = hosts.join(first, "--name", "b"), hosts.join(first, "--name", "c")
    fill(first)
    first.wait_until_highly_available()

    with closing(Load(third)) as load:
        removal = first.command("host", "remove", "a")
    print(f"the longest wait was {load.longest_s:.1f} s")
    assert "a is removed" in removal.stdout and "not highly available" in removal.stderr
    assert first.process.wait(120) == exits.REMOVED
    # The balancer stays on b, unless the coordinator finds b slow to answer.
    second.wait_for_roster(lambda it: not it.uses_etcd, "the end of etcd")
    [name] = (it.name for it in second.directory.roster().hosts if it.runs_balancer)
    leader, follower = (second, third) if name == "b" else (third, second)
    check_as_founded(leader, follower)

    leader.kill()
    recover = ("host", "recover", "--yes", "--data", str(follower.directory.path))
    assert "stop this host first" in follower.command(*recover, check=False).stderr
    follower.stop()
    assert f"dws host remove {name}" in follower.command(*recover).stdout
    follower.start()
    assert "falls to 1" in follower.command("host", "remove", name).stderr
    check_pages(follower, load.written)

    assert leader.start(wait=False).process.wait(120) == exits.REMOVED


def test_single_host_moves_to_a_new_server_under_load(hosts):
    old = hosts.new().start("--name", "old")
    fill(old)
    new = hosts.new()
    new.directory.path.symlink_to(volume := hosts.directory / "volume")
    new.start(wait=False).wait_for_log("is missing: mount its disk")
    new.process.wait(120)
    volume.mkdir()
    new.start("--join", old.invite(), "--name", "new")

    old.command("proxy", "add", "app.test", f"unix:{hosts.directory}/app.sock")
    assert "dws proxy move old new" in old.command("host", "remove", "old", check=False).stderr
    old.command("proxy", "rm", "app.test")
    with old.client() as client:
        client.put({"/docs/twice": b"twice"}, copies=2)
    assert "such as /docs/twice" in old.command("host", "remove", "old", check=False).stderr

    with closing(Load(new)) as load:
        assert "old is removed" in old.command("host", "remove", "old", "--fewer-copies").stdout
        load.wait_for_a_write()
    print(f"the longest wait was {load.longest_s:.1f} s")
    assert old.process.wait(120) == exits.REMOVED
    with new.client() as client:
        assert client.get("/docs/twice") == b"twice" and client.status().repair.missing == 0
        client.remove(["/docs/twice"])
    check_as_founded(new)
    check_pages(new, load.written)
    assert "Traceback" not in hosts.output


@pytest.mark.release
@pytest.mark.parametrize("victim", ["old", "new"])
@pytest.mark.parametrize(
    ("witness", "line"),
    [
        ("old", "moving the balancer to new"),
        ("old", "the balancer is moving to"),
        ("new", "took over the catalog"),
        ("new", "started new/balancer"),
    ],
)
def test_move_continues_after_a_host_is_killed(hosts, victim, witness, line):
    old = hosts.new().start("--name", "old")
    fill(old)
    named = {"old": old, "new": (new := hosts.join(old, "--name", "new"))}
    with writing(new) as written:
        old.command("host", "remove", "old", "--no-wait")
        named[witness].wait_for_log(line)
        named[victim].kill()
        named[victim].start(wait=False)
        assert old.process.wait(120) == exits.REMOVED
    check_as_founded(new)
    check_pages(new, written)


@pytest.mark.release
@pytest.mark.timeout(900)
def test_cluster_gives_up_etcd_although_its_hosts_are_killed(hosts):
    first = hosts.new().start("--name", "a")
    second, _ = hosts.join(first, "--name", "b"), hosts.join(first, "--name", "c")
    fill(first)
    first.wait_until_highly_available()
    with writing(second) as written:
        first.command("host", "remove", "c", "--no-wait")
        for victim, has_come_far_enough in [
            (second, lambda it: len(it.balancers) < 3),
            (first, lambda it: sum(bool(host.seat) for host in it.hosts) <= 1),
            (first, lambda it: not it.uses_etcd),
        ]:
            victim.wait_for_roster(has_come_far_enough, "the next step")
            victim.kill()
            victim.start(wait=False)
        first.wait_for_log("\nup: ")
    check_as_founded(first, second)
    check_pages(first, written)


@pytest.mark.release
@pytest.mark.timeout(900)
def test_three_hosts_shrink_to_one_and_grow_again(hosts):
    first = hosts.new().start("--name", "a")
    second, third = hosts.join(first, "--name", "b"), hosts.join(first, "--name", "c")
    fill(first)
    first.wait_until_highly_available()
    third.kill()
    second.command("host", "remove", "c")
    check_as_founded(first, second)

    with closing(Load(second)) as load:
        fourth = hosts.join(second, "--name", "d")
        second.wait_until_highly_available()
        second.command("host", "remove", "d")
        check_as_founded(first, second)
        second.command("host", "remove", "a")
        check_as_founded(second)
        hosts.join(second), hosts.join(second)
        second.wait_until_highly_available()
    print(f"the longest wait was {load.longest_s:.1f} s")
    assert [host.process.wait(120) for host in (first, fourth)] == [exits.REMOVED] * 2
    check_pages(second, load.written)
    assert "Traceback" not in hosts.output
