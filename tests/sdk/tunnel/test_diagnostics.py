"""The commands that inspect a cluster, run with only a gateway's URL and an admin access key."""

import json
import socket
from urllib.request import Request, urlopen

import msgspec
import pytest

from dws.cli import exits
from dws.client.tunnel import GATEWAYS_BALANCER
from dws.doctor.reports import Answer, DoctorReport
from dws.protocol.urls import DOCTOR_REPORT
from tests.support.launcher.commands import finish, run_dws
from tests.support.waiting import until

slow = pytest.mark.slow


@pytest.mark.parametrize(
    "line",
    [
        "host invite", "host remove h2", "host ready", "host renumber 127.0.0.2", "host recover --yes",
        "config show", "config set copies=2", "config unset copies",
    ],
)  # fmt: skip
def test_command_that_needs_a_host_says_so_without_connecting(line):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        laptop = {"DWS_GATEWAY": f"http://127.0.0.1:{silent.getsockname()[1]}", "DWS_TOKEN": "any"}
        result = run_dws(*line.split(), env=laptop, check=False)
    assert result.exit_code == exits.NOT_ALLOWED and "hosts" in result.stderr


@slow
@pytest.mark.parametrize("line", ["doctor", "host ls"])
def test_report_is_the_same_as_on_the_host(shared_cluster, line):
    def stable(fields):
        return {name: value for name, value in fields.items() if not name.startswith(("bytes_", "text"))}

    def outcome(env):
        result = shared_cluster.command(*line.split(), "--json", env=env, check=False)
        return result.exit_code, json.loads(result.stdout, object_hook=stable)

    until(lambda: outcome(shared_cluster.laptop_environment) == outcome({}), "both reports are equal")


@slow
def test_data_directory_outranks_the_gateway(shared_cluster):
    laptop = shared_cluster.laptop_environment | {"DWS_TOKEN": "wrong"}
    assert shared_cluster.command("host", "ls", env=laptop, check=False).exit_code == exits.NOT_ALLOWED
    shared_cluster.command("host", "ls", "--data", shared_cluster.keys.parent, env=laptop)


@slow
@pytest.mark.parametrize("flags", [(), ("--json",)])
def test_trace_shows_the_gateway_instead_of_the_placeholder(shared_cluster, flags):
    cluster = shared_cluster
    arguments = ("trace", "put", __file__, "--to", f"/{cluster.bucket()}", *flags)
    shown = cluster.command(*arguments, env=cluster.laptop_environment).stdout
    assert cluster.gateway in shown and "ROUTER balancer" in shown and GATEWAYS_BALANCER not in shown


@slow
def test_revoked_key_ends_status_watch(shared_cluster):
    token = shared_cluster.admin.create_access_key("status-watcher", admin=True).token
    watch = shared_cluster.spawn("status", "-w", env=shared_cluster.laptop_environment | {"DWS_TOKEN": token})
    try:
        assert f"{shared_cluster.gateway}\n" in watch.stdout
        shared_cluster.admin.revoke_access_key("status-watcher")
        until(lambda: watch.poll() is not None, "the command has ended")
    finally:
        watch.kill()
    assert finish(watch, check=False).returncode == exits.NOT_ALLOWED


@slow
def test_key_that_is_revoked_during_the_checks_gets_no_report(shared_cluster):
    token = shared_cluster.admin.create_access_key("report-reader", admin=True).token
    request = Request(shared_cluster.gateway + DOCTOR_REPORT, headers={"Authorization": f"Bearer {token}"})
    with urlopen(request) as response:
        shared_cluster.admin.revoke_access_key("report-reader")
        answer = msgspec.json.decode(response.read(), type=Answer[DoctorReport])
    assert answer.report is None and answer.error.code == "not-allowed"
