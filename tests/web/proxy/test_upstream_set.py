"""The choice of an upstream and the schedule of its probes."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from dws.protocol.messages import DOWN, UP, UpstreamReport
from dws.web.proxy.upstream_set import PROBE_EVERY_S, RESTART_S, UpstreamSet
from patterns.pool import LATE, Fail, Probe, Send

HEALTHY, REFUSED = UpstreamReport(UP), UpstreamReport(DOWN, "refused")
STEPS = ["submit", "end", "fail", "pass", "wait"]


def healthy(servers):
    upstreams = UpstreamSet()
    upstreams.configure(servers, 0.0)
    assert upstreams.tick(0.0) == [Probe(it) for it in servers]
    for server in servers:
        upstreams.probed(server, HEALTHY, 0.0)
    return upstreams


def short_request(upstreams, now=1.0):
    [effect] = upstreams.submit("short", now)
    upstreams.ended("short", now)
    return effect.worker


def test_idle_upstreams_take_turns():
    upstreams = healthy("abc")
    assert [short_request(upstreams) for _ in range(6)] == [*"abcabc"]


def test_busy_upstream_is_passed_over():
    upstreams = healthy("abc")
    assert upstreams.submit("long", 1.0) == [Send("long", "a")]
    assert [short_request(upstreams) for _ in range(4)] == [*"bcbc"]


def test_failed_upstream_gets_no_request_until_a_probe_succeeds():
    upstreams = healthy("ab")
    upstreams.failed("a", REFUSED, 1.0)
    assert {short_request(upstreams) for _ in range(4)} == {"b"}
    assert (upstreams.wake_at(), upstreams.tick(1.2)) == (1.2, [Probe("a")])
    upstreams.probed("a", REFUSED, 1.2)
    assert (upstreams.wake_at(), upstreams.tick(2.2)) == (2.2, [Probe("a")])
    upstreams.probed("a", HEALTHY, 2.2)
    assert {short_request(upstreams, 3.0) for _ in range(2)} == {"a", "b"}
    assert upstreams.wake_at() == PROBE_EVERY_S


def test_request_waits_for_the_restart_of_the_only_upstream():
    upstreams = healthy("a")
    upstreams.failed("a", REFUSED, 1.0)
    assert upstreams.submit(1, 2.0) == []
    assert upstreams.tick(2.0) == [Probe("a")]
    assert upstreams.probed("a", HEALTHY, 3.0) == [Send(1, "a")]


def test_requests_fail_at_once_after_the_wait_for_a_restart():
    upstreams = healthy("a")
    upstreams.failed("a", REFUSED, 1.0)
    upstreams.submit(1, 2.0)
    assert upstreams.tick(1.0 + RESTART_S) == [Probe("a"), Fail(1, LATE)]
    assert upstreams.submit(2, 7.0) == [Fail(2, LATE)]


def test_change_keeps_the_health_of_an_upstream_that_stays():
    upstreams = healthy("ab")
    upstreams.failed("a", REFUSED, 1.0)
    upstreams.submit("long", 1.0)
    upstreams.configure("ac", 1.0)
    assert [it.state for it in upstreams.reports.values()] == ["down", "unknown"]
    assert {short_request(upstreams) for _ in range(3)} == {"c"}
    assert upstreams.probed("b", HEALTHY, 2.0) == []


@given(st.lists(st.tuples(st.sampled_from(STEPS), st.sampled_from("abc"))))
def test_each_request_goes_to_a_least_loaded_healthy_upstream_or_fails_in_time(steps):
    upstreams, now, down = healthy("abc"), 0.0, set()
    running, waiting = {}, {}
    for number, (step, server) in enumerate(steps):
        effects = []
        if step == "submit":
            waiting[number], effects = now, upstreams.submit(number, now)
        elif step == "end" and running:
            upstreams.ended(running.popitem()[0], now)
        elif step == "fail":
            down.add(server)
            upstreams.failed(server, REFUSED, now)
        elif step == "pass":
            down.discard(server)
            effects = upstreams.probed(server, HEALTHY, now)
        elif step == "wait":
            effects = upstreams.tick(now := now + 2.0)
        for effect in (it for it in effects if not isinstance(it, Probe)):
            del waiting[effect.request]
            if isinstance(effect, Send):
                loads = Counter(running.values())
                assert loads[effect.worker] == min(loads[it] for it in set("abc") - down)
                assert effect.worker not in down
                running[effect.request] = effect.worker
            else:
                assert len(down) == 3
        assert all(len(down) == 3 and now < since + RESTART_S for since in waiting.values())
