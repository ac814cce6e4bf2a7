"""Real hosts get new addresses, are cloned, and are rolled back to a snapshot."""

import json
import shutil

import pytest

from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SOCKETS = shutil.ignore_patterns("socket")


def grown(hosts, count):
    first = hosts.new().start("--name", "a")
    for name in "bc"[: count - 1]:
        hosts.join(first, "--name", name)
    wait_until_healthy(hosts)
    return hosts.hosts


def wait_until_healthy(hosts):
    def is_healthy():
        seen = json.loads(hosts.hosts[0].command("host", "ls", "--json", check=False).stdout)
        states = [(each["address"], each["health"]) for each in seen["hosts"]]
        is_settled = not seen["waiting_for"] and (len(states) < 3 or seen["survives_any_host"])
        return is_settled and states == [(host.address, "healthy") for host in hosts.hosts]

    until(is_healthy, "all hosts are healthy at their addresses")


def start_elsewhere(host, **options):
    network, _, number = host.address.rpartition(".")
    host.address = f"{network}.{int(number) + 10}"
    host.start(**options)


@pytest.mark.parametrize("count", [2, pytest.param(3, marks=pytest.mark.release)])
def test_last_write_survives_a_power_cut_after_which_all_addresses_differ(hosts, count):
    first, *_, last = everyone = grown(hosts, count)
    seats = [host.entry.seat for host in everyone]
    with first.client() as client:
        client.put({"/last": b"acknowledged"})
        for host in everyone:
            host.kill()
    for host in everyone:
        start_elsewhere(host, wait=False)
    last.wait_for_log("dws host renumber")
    last.command("host", "renumber", "--timeout", "120s", *(host.address for host in everyone))
    wait_until_healthy(hosts)
    with last.client() as client:
        assert client.get("/last") == b"acknowledged"
        client.put({"/next": b"next"})
    assert [host.entry.seat for host in everyone] == seats


@pytest.mark.release
@pytest.mark.parametrize("count", [2, 3])
def test_each_host_can_move_but_its_clone_cannot_start(hosts, count):
    for host in grown(hosts, count)[:2]:
        host.kill()
        hosts.hosts.remove(clone := hosts.new())
        shutil.copytree(host.directory.path, clone.directory.path, ignore=SOCKETS)
        start_elsewhere(host)
        wait_until_healthy(hosts)
        assert clone.start(wait=False).process.wait(120) and "is a copy of the host" in clone.log
        shutil.rmtree(clone.directory.path)
    until(lambda: host.command("doctor", check=False).exit_code == 0, "doctor finds no former address")


@pytest.mark.release
def test_rolled_back_host_returns_to_redundancy(hosts, tmp_path):
    first, _, third = grown(hosts, 3)
    seat = third.entry.seat
    third.kill()
    shutil.copytree(third.directory.path, tmp_path / "snapshot", ignore=SOCKETS)
    for _ in range(2):  # the balancer rejects a web server that has counted fewer starts than before
        third.start()
        wait_until_healthy(hosts)
        with first.client() as client:
            client.put({"/later": b"later"})
        third.kill()
    shutil.rmtree(third.directory.path)
    shutil.move(tmp_path / "snapshot", third.directory.path)
    third.start(wait=False).wait_for_log("tocommit")
    until(lambda: third.entry.seat not in (seat, None), "the member is replaced")
    wait_until_healthy(hosts)
    first.kill()
    with third.client(timeout_s=120) as client:
        assert client.get("/later") == b"later"
