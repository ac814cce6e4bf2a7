"""What `dws doctor` says about gateways and consoles."""

from dws.doctor.rules.cluster import Observations, examine
from dws.protocol.messages import FailureReport, FrontEndStatus
from tests.doctor.rules.test_cluster import found, status


def gateway(state: str, url: str = "http://a", trouble: str = "") -> FrontEndStatus:
    return FrontEndStatus("gateway", "gateway", "host-1", url, {}, "0.8.0", state, 9.0, trouble)


def test_verdicts_of_all_gateways_give_one_problem_for_each_subject() -> None:
    one, two = gateway("alive"), gateway("alive", "http://b")
    one.failures = (FailureReport("writes", "photos", "why"), FailureReport("proxy", "a.test", "why"))
    two.failures = (FailureReport("writes", "photos", "why"), FailureReport("app", "/shop/", "why"))
    expected = [("problem", "writes-failing", "photos"), ("problem", "app-failing", "/shop/")]
    assert found(status(front_ends=[one, two])) == expected


def test_dead_front_end_is_a_problem_and_a_stopped_one_a_notice() -> None:
    seen = status(front_ends=[gateway(state) for state in ("alive", "joining", "dead", "stopped")])
    assert found(seen) == [
        ("problem", "front-end-dead", "gateway"), ("notice", "front-end-stopped", "gateway"),
    ]  # fmt: skip


def test_failed_health_check_must_appear_in_both_samples() -> None:
    failing = status(front_ends=[gateway("alive", trouble="no leader")])
    assert found(failing) == [("problem", "front-end-unhealthy", "gateway")]
    assert found(failing, before=status(front_ends=[gateway("alive")])) == []


def test_remedy_names_the_url_if_the_name_is_shared() -> None:
    seen = status(front_ends=[gateway("alive"), gateway("dead", "http://b")])
    assert examine(Observations(seen, seen))[0].next.endswith("dws node forget http://b")
