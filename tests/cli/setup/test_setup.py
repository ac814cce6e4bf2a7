"""The settings that `dws setup` writes, and its refusals. tests/systemd/test_one_server.py runs it."""

import os
import socket
from pathlib import Path

import pytest
from click.testing import CliRunner

from dws.cli.setup import host_service, options, report, services, system
from dws.cli.setup.settings_file import DIRECTORY, Options, created, settings_of, with_options
from dws.cli.setup.toml_edit import values_of, with_value
from dws.errors import ConfigError, DwsError, TimedOut
from dws.host.agent.options import HostOptions
from patterns.address import Address
from tests.cli.fake_client import Run
from tests.doctor.rules.test_cluster import server, status

TEMPLATE = (Path(__file__).resolve().parents[3] / "deploy/systemd/dws.toml").read_text("utf-8")
HTTPS = Options(acme="ann@example.org")
OWN_BALANCER = "tcp://10.0.0.1:5600"


@pytest.fixture(autouse=True)
def not_root(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make sure that no test here sets up the host that runs it."""
    monkeypatch.setattr(os, "geteuid", lambda: 1000)


def first_run(flags: Options) -> str:
    return with_options(created(TEMPLATE, DIRECTORY.balancers_url, bool(flags.acme)), flags, OWN_BALANCER)


def listeners(text: str) -> set[tuple[str, int]]:
    units = (services.BALANCER, f"{services.WEBSERVER}one", services.GATEWAY)
    return {(it.host, it.port) for unit in units for it in services.listeners_of(unit, settings_of(text))}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("[a]\n# About b.\n#b = 1\n", "[a]\n# About b.\nb = 2\n"),
        ("[a]\n#b = 0\n  b=1\n", "[a]\n#b = 0\nb = 2\n"),
        ("#b = 1\n[a] # a table\nbb = 1\n[c]\nb = 1\n", "#b = 1\n[a] # a table\nb = 2\nbb = 1\n[c]\nb = 1\n"),
        ("b = 1", "b = 1\n\n[a]\nb = 2\n"),
    ],
)
def test_an_edit_changes_one_line(before: str, after: str) -> None:
    assert with_value(before, "a.b", 2) == after


@pytest.mark.parametrize("text", ["a = { b = 1 }\n", "a.b = 1\n", "[a]\nb = [\n1]\n"])
def test_config_edit_refuses_an_unsupported_toml_layout(text: str) -> None:
    with pytest.raises(ConfigError, match=r"cannot change a\.b"):
        with_value(text, "a.b", 2)


def test_only_https_opens_public_ports() -> None:
    internal = {("127.0.0.1", port) for port in (5600, 5601, 5602, 5610, 5611, 8080)}
    public, dashboard = {("::", 80), ("::", 443)}, {("127.0.0.1", 8090)}
    assert listeners(first_run(Options())) == internal | dashboard
    assert listeners(first_run(HTTPS)) == internal | public
    later = listeners(with_options(first_run(Options()), HTTPS, OWN_BALANCER))
    assert later == internal - {("127.0.0.1", 8080)} | public | dashboard


def test_a_private_address_moves_the_nodes_but_not_the_gateway() -> None:
    text = with_options(
        with_value(first_run(Options()), "balancer", None), Options(private_address="10.0.0.1"), OWN_BALANCER
    )
    assert values_of(text)["balancer"] == OWN_BALANCER
    assert {port for host, port in listeners(text) if host != "10.0.0.1"} == {8080, 8090}


def test_a_second_run_keeps_edits() -> None:
    edited = first_run(HTTPS).replace('bind = "::"', 'bind = "192.0.2.10"').replace('mode = "proxy"', "")
    assert with_options(edited, HTTPS, OWN_BALANCER) == edited
    with pytest.raises(ConfigError, match=r'sets serve\.gateway\.acme to "ann@example\.org"'):
        with_options(edited, Options(acme="bob@example.org"), OWN_BALANCER)


def test_disks_add_up_over_several_runs() -> None:
    first, second = Path("/mnt/a"), Path("/mnt/b")
    text = with_options(first_run(Options(disks=(first,))), Options(disks=(second, first, second)))
    assert settings_of(text).get("serve.disks") == (first, second)


def test_dns_records_never_name_a_private_address() -> None:
    [record] = report.dns_records(("dws.example.org",), ["127.0.0.1", "10.0.0.1", "fe80::1%eth0"])
    assert record.split(None, 2) == ["dws.example.org", "A", "(this host's public address)"]


def test_the_default_number_of_copies_is_not_written() -> None:
    """`dws put` would store it with each page, and a later change would then not apply to these pages."""
    text = first_run(HTTPS)
    assert "config.copies" not in values_of(with_options(text, Options(copies=2), OWN_BALANCER))
    assert values_of(with_options(text, Options(copies=3), OWN_BALANCER))["config.copies"] == 3


@pytest.mark.parametrize(
    ("typed", "endpoint"),
    [
        ("10.0.0.1", "tcp://10.0.0.1:5600"),
        ("2001:db8::10", "tcp://[2001:db8::10]:5600"),
        ("[2001:db8::10]:5700", "tcp://[2001:db8::10]:5700"),
        ("one.example.org:5700", "tcp://one.example.org:5700"),
        ("tcp://10.0.0.1:5600, 10.0.0.2", "tcp://10.0.0.1:5600,tcp://10.0.0.2:5600"),
    ],
)
def test_join_accepts_an_address_or_an_endpoint(typed: str, endpoint: str) -> None:
    assert options.checked_endpoints(typed) == endpoint


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["setup"], "must run as root"),
        (["setup", "--acme", "example.org"], "--acme: "),
        (["setup", "--acme", ""], "--acme"),
        (["setup", "--acme-directory", "http://ca.example.org"], "is not an HTTPS URL"),
        (["setup", "--private-address", "10.0.0.1/24"], "is not an IP address"),
        (["setup", "--private-address", "0.0.0.0"], "other hosts cannot connect"),
        (["setup", "--join", "http://10.0.0.1"], "--join: "),
        (["setup", "--name", "a/b"], "invalid host name"),
        (["setup", "--from-backup", "/mnt/backup", "--private-by-default"], "keeps its default visibility"),
        (["setup", "--join", ""], "--join is empty"),
        (["setup", "--hostname", "10.0.0.1"], "--hostname: "),
        (["setup", "--disk", "/tmp/disk"], "sandbox hides /tmp"),
        (["setup", "--disk", "/mnt/a,b"], "choose another"),
        (["setup", "--convert", "--copies", "2"], "--convert keeps the settings"),
        (["--keys", "mine", "setup"], "--keys does not apply"),
    ],
)
def test_setup_rejects_invalid_invocations_with_a_reason(
    run: Run, arguments: list[str], message: str
) -> None:
    result = run(*arguments)
    assert result.exit_code and message in result.stderr


def test_a_host_without_systemd_is_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(system, "_SYSTEMD_RUNS", tmp_path / "absent")
    with pytest.raises(DwsError, match="needs systemd"):
        system.check_host()


def test_a_port_in_use_is_reported_with_its_process() -> None:
    message = rf"in use by .+ \(process {os.getpid()}\)"
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(DwsError, match=message):
        services.check_ports(services.GATEWAY, [Address(*taken.getsockname())])


@pytest.mark.parametrize(
    ("flag", "answer", "expected"),
    [(None, None, False), (None, "\n", True), (None, "n\n", False), (True, None, True), (False, "\n", False)],
)
def test_only_a_terminal_gets_a_private_cluster_without_the_flag(flag, answer, expected, monkeypatch) -> None:
    monkeypatch.setattr(host_service, "is_interactive", lambda: answer is not None)
    with CliRunner().isolation(answer):
        assert host_service._wants_private(Options(is_private_by_default=flag), HostOptions()) is expected


@pytest.mark.parametrize("last_state", ["alive", "dead"])
def test_setup_waits_for_the_web_servers_of_other_hosts(last_state, client, statuses, monkeypatch) -> None:
    monkeypatch.setattr(services, "_POLL_S", 0.0)
    restarted, settled = (status(server(1), server(2, state)) for state in ("joining", last_state))
    statuses += [restarted, restarted, TimedOut("no answer"), settled]
    assert services.wait_until_ready([services.BALANCER], settings_of(""), client) == settled


def test_setup_reports_a_web_server_that_keeps_joining(client, statuses, monkeypatch) -> None:
    monkeypatch.setattr(services, "_JOINING_TIMEOUT_S", 0.0)
    statuses.append(joining := status(server(1), server(2, "joining")))
    assert services.wait_for_web_servers(client) == joining
