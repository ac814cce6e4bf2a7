"""Real hosts leave a cluster, by removal and by failure, until one is left."""

import pytest

from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.timeout(900)
def test_pages_survive_the_removal_of_the_leader_and_a_lost_majority(hosts):
    pages = {f"/docs/{number}": b"%d" % number for number in range(12)}
    first = hosts.new().start("--name", "a", "--set", "dead_s=4", wait=False)
    # A script invites the next host without waiting for the first one's nodes.
    until(first.directory.balancers_file.exists, "the cluster is founded")
    second, third = hosts.join(first, "--name", "b"), hosts.join(first, "--name", "c")
    with first.client() as client:
        for name, content in pages.items():
            client.put({name: content})
    first.wait_until_highly_available()

    removal = first.command("host", "remove", "a")
    assert "a is removed" in removal.stdout and "not highly available" in removal.stderr
    assert first.process.wait(120) == 7

    third.kill()
    recover = ("host", "recover", "--yes", "--data", str(second.directory.path))
    assert "stop this host first" in second.command(*recover, check=False).stderr
    second.stop()
    assert "dws host remove c" in second.command(*recover).stdout
    second.start()
    assert "falls to 1" in second.command("host", "remove", "c").stderr
    with second.client() as client:
        client.put({"/docs/new": b"new"})
        assert {name: client.get(name) for name in pages} == pages
        assert [server.name for server in client.status().servers] == ["b"]

    assert third.start(wait=False).process.wait(120) == 7
