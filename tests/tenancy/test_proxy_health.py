"""The gateways' reports on a proxy are merged into one state."""

from types import SimpleNamespace

import pytest

from dws.protocol.messages import FrontEndStatus, ProxyReport, UpstreamReport
from dws.tenancy.proxy_health import proxy_info, proxy_infos
from dws.tenancy.records import Proxy, ProxyUpstream

PROXY = Proxy("git.test", "", (ProxyUpstream("http://a:1"), ProxyUpstream("http://b:1")), changed_at=2.0)


def gateway(name, states, *, changed_at=2.0, state="alive", service="gateway"):
    upstreams = tuple(UpstreamReport(it, "refused" * (it == "down")) for it in states.split())
    reports = (ProxyReport(PROXY.name, changed_at, upstreams),)
    return FrontEndStatus(name, service, "", "", {service: ""}, "0.7.0", state, 0.0, proxies=reports)


def status_of(*gateways):
    return SimpleNamespace(front_ends=gateways)


@pytest.mark.parametrize(
    ("gateways", "states", "state", "is_settled"),
    [
        ([], "unknown unknown", "unknown", True),
        ([gateway("one", "up up")], "up up", "up", True),
        ([gateway("one", "up down")], "up down", "degraded", True),
        ([gateway("one", "down unknown")], "down unknown", "degraded", False),
        ([gateway("one", "down forbidden")], "down forbidden", "down", True),
        ([gateway("one", "up up"), gateway("two", "down down")], "down down", "down", False),
        ([gateway("one", "up down"), gateway("two", "down up")], "down down", "degraded", False),
        ([gateway("one", "up up"), gateway("two", "unknown up")], "up up", "up", False),
        ([gateway("one", "down down", changed_at=1.0)], "unknown unknown", "unknown", False),
        ([gateway("one", "up forbidden"), gateway("two", "up down")], "up forbidden", "degraded", True),
        ([gateway("one", "down")], "unknown unknown", "unknown", False),
        ([gateway("one", "up up"), gateway("two", "down down", state="dead")], "up up", "up", True),
        ([gateway("one", "up up"), gateway("two", "", service="s3")], "up up", "up", True),
    ],
)
def test_only_current_reports_of_running_gateways_count(gateways, states, state, is_settled):
    info = proxy_info(PROXY, status_of(*gateways))
    assert [it.state for it in info.upstreams] == states.split()
    assert (info.state, info.is_down, info.is_settled) == (state, state == "down", is_settled)


@pytest.mark.parametrize(("states", "state"), [("down up up", "degraded"), ("up up down", "down")])
def test_proxy_is_down_if_a_whole_group_is(states, state):
    upstreams = tuple(ProxyUpstream(f"http://a:{port}", group=it) for port, it in enumerate("aab", 1))
    proxy = Proxy("git.test", "", upstreams, changed_at=2.0, hash_by="ip")
    assert proxy_info(proxy, status_of(gateway("one", states))).state == state


def test_text_names_the_gateways_only_if_they_disagree():
    info = proxy_info(PROXY, status_of(gateway("one", "up down"), gateway("two", "down down")))
    assert [it.text for it in info.upstreams] == ["up from one; down from two (refused)", "refused"]
    assert info.down_at == ("two",)


def test_traffic_of_all_web_servers_is_added_up():
    traffic = [(PROXY.scope, 1, 10), (PROXY.scope, 2, 20), (f"{PROXY.scope}api/", 4, 40)]
    [info] = proxy_infos([PROXY], status_of(), traffic)
    assert (info.document["requests"], info.document["sent_bytes"]) == (3, 30)
