"""`dws keys rotate` and `dws host ls` on real hosts."""

import json

import pytest

pytestmark = pytest.mark.slow


def test_hosts_work_after_a_key_rotation_and_are_listed_without_a_leader(hosts, tmp_path):
    first = hosts.new().start()
    invitation = json.loads(first.invite("--json"))["invitation"]
    second = hosts.new().start("--join", invitation)
    second.wait_for_roster(lambda roster: roster.copies == 2, "two copies")
    assert invitation not in first.log + second.log

    old, link = first.directory.keys.read_text(), tmp_path / "link"
    link.symlink_to(second.directory.keys)
    second.command("keys", "rotate", "--for", "1s", "--keys", str(link))
    assert link.is_symlink() and first.directory.keys.read_text() == link.read_text() != old
    first.stop()

    balancer = first.entry.balancer.endpoint
    done = second.command("host", "ls", "--json", "-b", balancer, "--timeout", "1s", check=False)
    assert done.exit_code == 4 and len(done.stderr.splitlines()) == 1
    assert [host["health"] for host in json.loads(done.stdout)["hosts"]] == ["unreachable", "unknown"]

    first.start()
    with second.client() as client:
        client.put({"/page": b"stored on both hosts"}, copies=2)
