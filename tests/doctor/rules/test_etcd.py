"""What `dws doctor` and `dws status` say about the members of etcd."""

from typing import Any

import pytest

from dws.doctor.rules.balancers import etcd_findings, etcd_summary
from dws.protocol.messages import EtcdMemberStatus
from tests.doctor.rules.test_cluster import found, status


def member(state: str = "healthy", **fields: Any) -> EtcdMemberStatus:
    return EtcdMemberStatus(id="1f", name="m", endpoint="http://192.0.2.1:2379", state=state, **fields)


@pytest.mark.parametrize(
    ("healthy", "other", "expected"),
    [
        (2, member(), []),
        (2, member("down"), ["problem etcd-member-down", "problem etcd-no-spare"]),
        (2, member("stuck"), ["problem etcd-member-stuck", "problem etcd-no-spare"]),
        (4, member("down"), ["problem etcd-member-down"]),
        (2, member("unknown"), ["notice etcd-member-unknown"]),
        (0, member(), ["notice etcd-no-spare"]),
        (2, member(is_learner=True), ["notice etcd-learner", "notice etcd-no-spare"]),
        (3, member("down", is_learner=True), ["notice etcd-learner"]),
        (2, member(size_bytes=81, quota_bytes=100), ["problem etcd-nearly-full"]),
        (2, member(size_bytes=81), []),
    ],
)
def test_doctor_reports_etcd_members(healthy: int, other: EtcdMemberStatus, expected: list[str]) -> None:
    findings = found(status(etcd=[member()] * healthy + [other]))
    assert [f"{level} {code}" for level, code, _ in findings] == expected


def test_remedy_depends_on_whether_dws_manages_etcd() -> None:
    assert "etcdctl member remove 1f" in next(etcd_findings([member("down")])).next
    assert "dws host remove" in next(etcd_findings([member("down", is_managed=True)])).next


def test_etcd_summary_reports_how_many_members_can_fail() -> None:
    assert etcd_summary([member()] * 3).endswith("m healthy; 1 can fail")
    line = etcd_summary([member(), member(), member("down")])
    assert line.endswith("m down; one more failure stops the cluster")
