"""The rule for the upstreams of `dws serve proxy`."""

import pytest

from dws.doctor.rules.cluster import examine
from dws.doctor.rules.findings import Observations
from dws.protocol.messages import AppGroupStatus
from tests.doctor.rules.test_cluster import TAKEN, status
from tests.support.app_processes import app

DOWN, SOME_DOWN = ("problem", "app-down", "/shop/"), ("notice", "app-upstream-down", "/shop/")


def proxy(port, text="", **fields):
    return app(name=f"proxy-{port}", app=f"http://127.0.0.1:{port}", text=text, **fields)


def findings(apps, groups=()):
    told = status(apps=apps, app_groups=list(groups))
    return examine(Observations(told, told))


CASES = {
    "healthy upstreams": ([proxy(1), proxy(2)], []),
    "the only upstream is down": ([proxy(1, "refused")], [DOWN]),
    "all are down": ([proxy(1, "refused"), proxy(2, "timed out")], [DOWN]),
    "one of two is down": ([proxy(1, "refused"), proxy(2)], [SOME_DOWN]),
    "the healthy one has died": (
        [proxy(1, "refused"), proxy(2, state="dead")], [DOWN, ("problem", "app-dead", "proxy-2")],
    ),
    "a Python app has the prefix": ([app(), proxy(1, TAKEN)], [("problem", "app-unused", "proxy-1")]),
}  # fmt: skip


@pytest.mark.parametrize(("apps", "expected"), CASES.values(), ids=CASES)
def test_prefix_is_a_problem_only_without_a_healthy_upstream(apps, expected):
    assert [(it.level, it.code, it.where) for it in findings(apps)] == expected


def test_replica_of_a_group_is_a_notice_and_a_stranger_is_a_problem():
    apps = [proxy(1, group="a"), proxy(2, "refused", group="a"), proxy(3, "has no group")]
    found = findings(apps, [AppGroupStatus("/shop/", "a", "cookie:user", 1)])
    assert [it.code for it in found] == ["app-unused", "app-upstream-down"]
    assert "proxy-2 (http://127.0.0.1:2): refused" in found[1].text
