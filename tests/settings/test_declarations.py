"""A declaration alone carries a setting from the command line to the node that uses it."""

from pathlib import Path

import pytest

from docs.generator.settings import COMMAND, PAGE, settings_page
from dws.apps.node import AppNodeSettings
from dws.cli.nodes.node_settings import resolve
from dws.cli.nodes.serve import serve
from dws.cli.program import program
from dws.cli.session import Session
from dws.nodes.balancer import BalancerSettings
from dws.nodes.endpoint_process import HttpSettings
from dws.nodes.webserver import WebServerSettings
from dws.settings.declarations import CLUSTER, declared_for
from dws.settings.resolution import SETTINGS, Settings
from dws.supervisor.options import ClusterOptions
from dws.supervisor.wanted import Situation, wanted_nodes
from dws.web.certificates.settings import HttpsSettings
from dws.web.console.settings import ConsoleSettings
from dws.web.gateway.process import CombinedSettings
from dws.web.s3.process import S3GatewaySettings
from tests.support.command_line import root_context

ACCESS_LOG = {"trust_proxy", "access_log_site", "access_log_host", "access_log_format"}
#: For each role: its settings structures, and the settings that its command handles in another way.
RECEIVERS = {
    "balancer": ([BalancerSettings], {"record_max"}),
    "webserver": ([WebServerSettings, HttpSettings], {"record_max", "http_port", *ACCESS_LOG}),
    "gateway": ([CombinedSettings, HttpsSettings], ACCESS_LOG),
    "s3": ([S3GatewaySettings, HttpsSettings], ACCESS_LOG),
    "console": ([ConsoleSettings, HttpsSettings], {"public_urls", *ACCESS_LOG}),
    "app": ([AppNodeSettings], {"data"}),
}
SHARED = {
    "no_http2": True, "no_keys": True,
    "log_level": "debug", "mode": "proxy", "max_stale_s": 1.5, "listings": True, "access_log": "-",
    "tls_cert": Path("my cert.pem"), "tls_key": Path("key.pem"), "access_log_format": "json",
    "trust_proxy": ("10.0.0.0/8", "127.0.0.1/32"), "access_log_site": True, "access_log_host": True,
    "public_urls": ("https://a.test", "https://b.test"), "s3_hosts": ("s3.a.test", "s3.b.test"),
    "s3_domains": ("s3.a.test",), "s3_region": "eu-1",
    "sites": {"a.test": "/a,b", "b.test": ""}, "cache_bytes": 2**30, "dashboard": "[::1]:8080",
    "console_hosts": ("console.test",),
    "acme": "ann@a.test", "acme_directory": "https://ca.test/dir", "acme_ca": Path("ca.pem"),
    "is_https": True, "redirect_port": -1,
}  # fmt: skip


@pytest.mark.parametrize("role", RECEIVERS)
def test_every_declared_setting_has_a_field_that_receives_it(role: str) -> None:
    structures, handled = RECEIVERS[role]
    fields = {field for structure in structures for field in structure.__struct_fields__}
    checked_at_start = {"log_level"} if role == "console" else {"log_level", "no_keys"}
    assert {setting.field for setting in declared_for(role)} - fields == handled | checked_at_start


@pytest.mark.parametrize("role", ["balancer", "webserver", "gateway", "s3", "console"])
def test_a_node_gets_the_values_that_the_cluster_was_given(role: str) -> None:
    assert SHARED.keys() == {setting.field for setting in declared_for(CLUSTER)}
    session = Session()
    session.settings = Settings({}, {})
    # Only the first front end gets the redirect port.
    port = {"s3": "s3_port", "console": "console_port"}.get(role, "http_port")
    options = ClusterOptions(data=Path(), node_settings=SHARED, **{port: 0})
    situation = Situation(options=options, endpoints={"balancer": "tcp://127.0.0.1:1"})
    _, *flags = next(it.arguments for it in wanted_nodes(situation) if it.role == role)
    serve.commands[role].make_context(role, flags, root_context(program), obj=session)
    values = resolve(session, role)
    # In such a cluster, S3 and the console are processes of their own.
    used = {setting.field for setting in declared_for(role) if setting.api in ("", role)}
    expected = {field: value for field, value in SHARED.items() if field in used}
    assert expected and expected.items() <= values.items()


def test_the_generated_reference_lists_every_variable() -> None:
    page = settings_page()
    assert [it.key for it in SETTINGS.values() if f"`{it.variable}`" not in page] == []


def test_the_committed_reference_matches_the_declarations() -> None:
    assert PAGE.read_text("utf-8") == settings_page(), f"{PAGE.name} is outdated. Run `{COMMAND}`."
