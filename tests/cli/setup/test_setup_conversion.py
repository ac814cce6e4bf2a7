"""What `dws setup --convert` keeps and refuses. tests/systemd/test_conversion.py runs it."""

import pytest

from dws.cli.setup import conversion
from dws.cli.setup.host_plan import service_options
from dws.cli.setup.settings_file import Options, settings_of, variables_of, with_options
from dws.cli.setup.system import BALANCER, GATEWAY
from dws.errors import Refused
from dws.host.agent.options import HostOptions
from dws.host.agent.wanted import gateway_settings
from dws.host.roster import Host, Roster

SECOND = Host(id="2", name="two", address="10.0.0.2")
ACME = '[serve.gateway]\nacme = "ann@example.org"\n'


def converted_text(text: str, *units: str, environment: str = "") -> str:
    old = settings_of(text, variables_of(environment))
    return conversion.converted_settings(text, old, units, conversion.disks_of({"one": old}))


def converted(text: str, *units: str) -> HostOptions:
    return service_options(converted_text(text, *units), "")


def test_gateway_keeps_its_mode_and_its_address() -> None:
    assert converted("", GATEWAY).nodes["gateway"]["mode"] == "redirect"
    host = converted(f'[serve]\nbind = "10.0.0.2"\n{ACME}', GATEWAY)
    assert gateway_settings(host, host.shared)["bind"] == "10.0.0.2"


def test_only_the_front_ends_that_ran_keep_running() -> None:
    nodes = converted("[serve.console]\nport = 9001\n", BALANCER, "dws-s3").nodes
    assert set(nodes) == {"balancer", "webserver", "s3"} and nodes["s3"]["port"] == 9000


def test_acme_adds_a_gateway_to_a_converted_web_server() -> None:
    text = with_options(converted_text(""), Options(acme="ann@example.org"))
    assert "gateway" in service_options(text, "").nodes


def test_web_servers_without_fixed_ports_get_free_ones() -> None:
    disks = conversion.disks_of({"a": settings_of(""), "b": settings_of("[serve.webserver]\nport = 5610")})
    assert [(disk.port, disk.jobs_port) for disk in disks] == [(5611, 5612), (5610, 5613)]


def test_variable_that_would_change_its_meaning_is_refused() -> None:
    with pytest.raises(Refused, match="DWS_HTTP_PORT"):
        converted_text("", environment='DWS_HTTP_PORT="8081"\n')


def test_web_server_with_its_own_quota_is_refused() -> None:
    with pytest.raises(Refused, match=r"in config\.quota_bytes, but"):
        conversion.check_own_settings(
            "b.toml", '[config]\nquota_bytes = "1GiB"\n[serve.webserver]\nport = 1', ""
        )


@pytest.mark.parametrize(
    ("text", "shared", "differing"),
    [
        ("[config]\nprivate = []", {"config.private": "/internal/"}, "config.private"),
        ("[config]\ncopies = 1", {}, "config.copies"),
        (ACME, {}, "serve.acme"),
        ("", {"serve.acme": "ann@example.org"}, "serve.acme"),
    ],
)
def test_further_host_cannot_change_shared_settings(text: str, shared: dict, differing: str) -> None:
    roster = Roster(id="r", hosts=(Host(id="1", name="one", address="10.0.0.1"),), copies=2, settings=shared)
    with pytest.raises(Refused, match=differing):
        conversion.check_further(SECOND, converted(text, GATEWAY), roster)
