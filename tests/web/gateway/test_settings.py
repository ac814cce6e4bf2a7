"""The names of a gateway that also serves S3 and the console, and the options that it refuses."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest
from click.testing import CliRunner
from msgspec.structs import asdict

from dws.cli.hosts.run import _gateway_urls
from dws.cli.program import program
from dws.protocol.limits import GIB, MIB
from dws.runtime.memory_budget import budget_for
from dws.web.gateway.process import CombinedSettings, bulk_rules
from dws.web.server.workers import Opening


def settings(**given):
    return CombinedSettings(name="g", balancer="", bind="::", advertise="", port=443, keys=Path("k"), **given)


def test_urls_omit_the_default_port():
    assert settings(hostname="a.test").names.urls(443, True)["console"] == "https://console.a.test"
    assert settings(hostname="localhost").names.urls(443, False)["s3"] == "http://s3.localhost:443"


@pytest.mark.parametrize("field", ["s3_hosts", "s3_domains", "console_hosts"])
def test_given_name_adds_to_the_default_ones(field):
    before, after = settings(hostname="a.test"), settings(hostname="a.test", **{field: ("b.test",)})
    assert set(after.reserved_hosts) >= {*before.reserved_hosts, "b.test"}
    assert set(after.certificate_hosts) == {*before.certificate_hosts, "b.test"}


def test_hostname_adds_to_the_names_below_localhost():
    before, after = settings(hostname="localhost"), settings(hostname="a.test")
    assert {"s3.localhost", "*.s3.localhost", "console.localhost"} < set(after.reserved_hosts)
    assert set(before.optional_hosts) < set(after.optional_hosts)


def test_site_may_take_a_default_name_from_a_front_end_that_has_another():
    given = settings(hostname="a.test", console_hosts=("ui.test",), sites={"console.a.test": "/www"})
    assert given.names.console == ("ui.test", "console.localhost")


@pytest.mark.parametrize(
    "given",
    [{"s3_domains": ("b.test",)}, {"s3_port": 9000}, {"console_port": 1, "console_hosts": ("b.test",)}],
)
def test_host_prints_only_names_that_get_a_certificate(given):
    gateway = settings(hostname="a.test", **given)
    urls = _gateway_urls("https://machine:443", asdict(gateway) | {"acme_directory": ""})
    assert {urlsplit(url).hostname for url in urls.values()} <= set(gateway.certificate_hosts)


def test_name_of_an_extra_port_stays_free_for_a_site():
    given = settings(hostname="localhost", s3_port=9000, s3_hosts=("www.test",), sites={"www.test": "/www"})
    assert "www.test" not in given.reserved_hosts
    assert set(given.certificate_hosts) == {"www.test"}


@pytest.mark.parametrize(
    ("given", "opening", "ports"),
    [
        ({}, Opening("s3.a.test"), []),
        ({"s3_port": 1, "console_port": 2}, Opening(), ["s3", "console"]),
        ({"s3_port": 1, "hostname": "a.test"}, Opening("s3.a.test", "/health"), []),
        ({"hostname": "a.test"}, Opening(), []),
        ({"hostname": "a.test"}, Opening("www.a.test"), []),
        ({"hostname": "a.test"}, Opening("photos.s3.a.test"), [""]),
        ({"hostname": "a.test"}, Opening("console.a.test"), [""]),
        ({"hostname": "a.test"}, Opening("a.test"), [""]),
        ({"hostname": "a.test", "public_urls": ("https://a.test",)}, Opening("a.test"), []),
        ({"hostname": "localhost"}, Opening("localhost"), []),
        ({"hostname": "localhost"}, Opening("s3.localhost"), [""]),
    ],
)
def test_bulk_work_is_recognized_by_port_and_name(given, opening, ports):
    assert [label for label, is_bulk in bulk_rules(settings(**given)).items() if is_bulk(opening)] == ports


@pytest.mark.parametrize(
    ("given", "cache_mib"),
    [({}, 256), ({"s3_port": 1}, 128), ({"s3_port": 1, "workers": 2}, 64), ({"cache_bytes": GIB}, 1024)],
)
def test_default_cache_is_divided_among_all_processes(monkeypatch, given, cache_mib):
    monkeypatch.setattr("dws.web.base.settings.own_budget", lambda processes: budget_for(2 * GIB, processes))
    assert settings(**given).cache_bytes == cache_mib * MIB


def test_plain_gateway_orders_no_certificates_for_other_front_ends():
    assert settings(s3_hosts=("s3.test",), console_hosts=("ui.test",)).certificate_hosts == ()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--hostname a.test", "require a cluster with keys"),
        ("--console-port 0", "require a cluster with keys"),
        ("--hostname 127.0.0.1", "is an IP address"),
        ("--s3-region eu", "requires --hostname or --s3-port"),
        ("--s3-port 0 --console-hostname a.test", "requires --hostname or --console-port"),
        ("--keys k --hostname a.test --console-hostname A.test.", "both the sites and the console"),
        ("--keys k --hostname a.test --s3-domain console.a.test", "both S3 and the console"),
        ("--keys k --hostname a.test --mode proxy --site s3.a.test=/a", "both the sites and S3"),
    ],
)
def test_contradicting_options_are_refused(flags, message):
    result = CliRunner().invoke(program, ["serve", "gateway", *flags.split()], env={"DWS_CONFIG": ""})
    assert result.exit_code != 0
    assert message in result.stderr
