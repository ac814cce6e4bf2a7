"""`dws logs` against real processes."""

import json

import pytest

from dws.cli import exits
from dws.cli.diagnostics.logs import entry_line
from tests.logs.samples import request, warning
from tests.support.launcher.commands import finish
from tests.support.launcher.launch import launch
from tests.support.launcher.nodes import NodeCluster
from tests.support.waiting import until
from tests.web.console.api_client import fetch

slow = pytest.mark.slow


@pytest.mark.parametrize(
    ("entry", "line"),
    [
        (request(60, domain="s3.example", bucket="b", path="/b/k", key="app", reason="the secret is wrong"),
         "one  192.0.2.1  403 GET bucket=b /b/k key=app  the secret is wrong"),
        (request(60, 200, domain="shop.example"), "one  192.0.2.1  200 GET shop.example /"),
        (warning(60), "one  balancer warning: the disk is slow"),
    ],
)  # fmt: skip
def test_entry_is_one_line(entry, line):
    assert entry_line(entry) == f"1970-01-01 00:01:00 UTC  {line}"


def entries(cluster, *flags, **options):
    printed = cluster.command("logs", "--json", "-n", 1000, *flags, check=False, **options).stdout
    return [json.loads(line) for line in printed.splitlines()]


@slow
def test_laptop_sees_all_hosts_and_a_killed_gateway_loses_nothing(tmp_path):
    with launch(tmp_path, hosts=2) as cluster:
        first, second = cluster.hosts
        laptop, names = cluster.laptop_environment, [it.entry.name for it in cluster.hosts]
        for host in cluster.hosts:
            fetch(f"{host.url}/missing%1B")

        def has_both():
            found = entries(cluster, "--status", "404", env=laptop)
            return {it["host"] for it in found if it["path"] == "/missing%1B"} == set(names)

        until(has_both, "both hosts' requests are shown")
        second.nodes()["gateway"].kill()
        until(lambda: "was killed" in str(entries(cluster, env=laptop)), "the agent's warning is shown")
        assert has_both()

        second.kill()
        for env in (laptop, {}):
            result = cluster.command("logs", env=env, check=False)
            assert result.exit_code == exits.FAILED and "/missing%1B" in result.stdout
            assert f"the log of {names[1]} is missing" in result.stderr
        first.nodes()["balancer"].suspend()
        assert "/missing%1B" in cluster.command("logs", check=False).stdout


@slow
def test_follower_gets_new_entries_until_its_key_is_revoked(shared_cluster, tmp_path):
    cluster, bucket = shared_cluster, shared_cluster.bucket()
    token = cluster.admin.create_access_key("log-follower", write=[f"/{bucket}/"]).token
    fetch(f"{cluster.s3}/{bucket}/before")
    with (printed := tmp_path / "printed").open("w") as file:
        env = cluster.laptop_environment | {"DWS_TOKEN": token}
        follower = cluster.spawn("logs", "-f", env=env, stdout=file)
    try:
        until(lambda: f"/{bucket}/before" in printed.read_text(), "the earlier request is shown")
        fetch(f"{cluster.s3}/other/after")
        fetch(f"{cluster.s3}/{bucket}/after")
        until(lambda: f"/{bucket}/after" in printed.read_text(), "the later request is shown")
        assert len(printed.read_text().splitlines()) == 2
        cluster.admin.revoke_access_key("log-follower")
        until(lambda: follower.poll() is not None, "the command has ended")
    finally:
        follower.kill()
    assert finish(follower, check=False).returncode == exits.NOT_ALLOWED


@slow
@pytest.mark.parametrize("has_keys", [False, True])
def test_gateway_without_an_agent_keeps_the_log_of_its_workers(tmp_path, has_keys):
    with launch(tmp_path, layout=NodeCluster, webservers=1, keys=has_keys) as cluster:
        url = cluster.serve("gateway", "front", "--workers", 2)
        for number in range(20):
            fetch(f"{url}/missing-{number}")
        until(lambda: len(entries(cluster, "--status", "4xx")) == 20, "all requests are shown")
