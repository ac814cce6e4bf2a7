"""The choice of an upstream and the schedule of its probes."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from dws.protocol.messages import DOWN, UP, UpstreamReport
from dws.web.proxy.upstream_set import PROBE_EVERY_S, RESTART_S, UpstreamSet

HEALTHY, REFUSED = UpstreamReport(UP), UpstreamReport(DOWN, "refused")
STEPS = ["submit", "end", "fail", "pass", "wait"]


def healthy(servers):
    upstreams = UpstreamSet()
    upstreams.configure(servers, 0.0)
    assert upstreams.due_probes(0.0) == [*servers]
    for server in servers:
        upstreams.probed(server, HEALTHY, 0.0)
    return upstreams


def short_request(upstreams):
    upstreams.ended(server := upstreams.choose())
    return server


def test_idle_upstreams_take_turns():
    upstreams = healthy("abc")
    assert [short_request(upstreams) for _ in range(6)] == [*"abcabc"]


def test_busy_upstream_is_passed_over():
    upstreams = healthy("abc")
    assert upstreams.choose() == "a"
    assert [short_request(upstreams) for _ in range(4)] == [*"bcbc"]


def test_failed_upstream_gets_no_request_until_a_probe_succeeds():
    upstreams = healthy("ab")
    upstreams.failed("a", REFUSED, 1.0)
    assert {short_request(upstreams) for _ in range(4)} == {"b"}
    assert (upstreams.wake_at(), upstreams.due_probes(1.2)) == (1.2, ["a"])
    upstreams.probed("a", REFUSED, 1.2)
    assert (upstreams.wake_at(), upstreams.due_probes(2.2)) == (2.2, ["a"])
    upstreams.probed("a", HEALTHY, 2.2)
    assert {short_request(upstreams) for _ in range(2)} == {"a", "b"}
    assert upstreams.wake_at() == PROBE_EVERY_S


def test_request_waits_for_the_restart_of_the_only_upstream():
    upstreams = healthy("a")
    upstreams.failed("a", REFUSED, 1.0)
    assert (upstreams.choose(), upstreams.awaits_restart(2.0)) == (None, True)
    assert upstreams.due_probes(2.0) == ["a"]
    upstreams.probed("a", HEALTHY, 3.0)
    assert (upstreams.awaits_restart(3.0), upstreams.choose()) == (False, "a")


def test_requests_fail_at_once_after_the_wait_for_a_restart():
    upstreams = healthy("a")
    upstreams.failed("a", REFUSED, 1.0)
    upstreams.probed("a", REFUSED, 2.0)
    assert (upstreams.choose(), upstreams.awaits_restart(1.0 + RESTART_S)) == (None, False)


def test_repeated_request_avoids_the_upstreams_that_dropped_it():
    upstreams = healthy("ab")
    assert [upstreams.choose(it) for it in ("a", "a", "ab")] == ["b", "b", None]


def test_change_keeps_the_health_of_an_upstream_that_stays():
    upstreams = healthy("ab")
    upstreams.failed("a", REFUSED, 1.0)
    upstreams.choose()
    upstreams.configure("ac", 1.0)
    assert [it.state for it in upstreams.reports.values()] == ["down", "unknown"]
    assert {short_request(upstreams) for _ in range(3)} == {"c"}
    upstreams.ended("b")
    upstreams.probed("b", HEALTHY, 2.0)
    assert (upstreams.usable(), upstreams.due_probes(99.0)) == (["c"], ["a", "c"])


@given(st.lists(st.tuples(st.sampled_from(STEPS), st.sampled_from("abc"))))
def test_each_request_goes_to_a_least_loaded_healthy_upstream_or_fails_in_time(steps):
    upstreams, now, down = healthy("abc"), 0.0, set()
    running, up_at = [], now
    for step, server in steps:
        up_at = now if len(down) < 3 else up_at
        if step == "submit" and len(down) == 3:
            assert (upstreams.choose(), upstreams.awaits_restart(now)) == (None, now < up_at + RESTART_S)
        elif step == "submit":
            loads, chosen = Counter(running), upstreams.choose()
            assert chosen not in down and loads[chosen] == min(loads[it] for it in set("abc") - down)
            running.append(chosen)
        elif step == "end" and running:
            upstreams.ended(running.pop())
        elif step == "fail":
            down.add(server)
            upstreams.failed(server, REFUSED, now)
        elif step == "pass":
            down.discard(server)
            upstreams.probed(server, HEALTHY, now)
        elif step == "wait":
            now += 2.0
