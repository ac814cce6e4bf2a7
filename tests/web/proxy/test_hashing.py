"""Sticky sessions and groups in the relay, with upstreams that each test plays."""

import asyncio
from itertools import count

import pytest
from msgspec.structs import replace

from dws.tenancy.app_groups import owner_of
from dws.tenancy.records import ProxyUpstream
from dws.web.proxy import relay as relay_module
from dws.web.proxy import upstream_set
from dws.web.proxy.connection import NotConnected, UpstreamError
from dws.web.server.headers import HttpError
from tests.web.proxy.test_relay import EMPTY, OK, SWITCH, Visitor, staged, timing, until  # noqa: F401

TWO, THREE = ("east", "west"), ("east", "north", "west")
EVENTS = OK + b"Content-Type: text/event-stream\r\n\r\n"


def target_of(in_two, in_three):
    """Return the URL of an account that has these owners among two and among three groups."""
    accounts = (b"%d" % it for it in count())
    found = next(it for it in accounts if (owner_of(it, TWO), owner_of(it, THREE)) == (in_two, in_three))
    return f"/?user={found.decode()}"


EAST, WEST, MOVING = target_of("east", "east"), target_of("west", "west"), target_of("east", "north")


def set_groups(relay, **upstreams):
    grouped = tuple(ProxyUpstream(it.url, group=group) for group, it in upstreams.items())
    relay.configure(replace(relay.proxy, upstreams=grouped, hash_by="query:user"))


async def server_of(relay, upstreams, target):
    visitor = Visitor(relay, target=target)
    await until(lambda: any(it.requests.qsize() for it in upstreams))
    [upstream] = [it for it in upstreams if it.requests.qsize()]
    await upstream.answer(EMPTY.replace(OK, OK + b"Connection: close\r\n"))
    await visitor.done
    return upstream


@staged
async def test_only_the_sessions_of_a_failed_upstream_move_and_they_return(stage):
    late, *others = upstreams = [stage.upstream(), *[await stage.upstream().start() for _ in range(2)]]
    relay, targets = stage.relay(*upstreams, hash_by="query:user"), [f"/?user={it}" for it in range(60)]
    before = [await server_of(relay, upstreams, it) for it in targets]
    assert set(before) == set(others)
    await late.start()
    await until(lambda: relay.reports()[0].state == "up")
    after = [await server_of(relay, upstreams, it) for it in targets]
    assert late in after and all(new in (old, late) for old, new in zip(before, after, strict=True))
    # Another gateway agrees, whatever the order of the upstreams.
    other = stage.relay(*reversed(upstreams), hash_by="query:user")
    assert [await server_of(other, upstreams, it) for it in targets] == after


@staged
async def test_account_waits_for_its_own_group_and_no_other_serves_it(stage):
    east, west = stage.upstream(), await stage.upstream().start()
    set_groups(relay := stage.relay(west), east=east, west=west)
    waiting = Visitor(relay, target=EAST)
    await until(lambda: relay.reports()[0].state == "down")
    assert [await server_of(relay, [west], it) for it in (WEST, "/")] == [west, west]
    await east.start()
    await east.answer(EMPTY)
    await waiting.done


@staged
async def test_account_gets_503_if_its_group_stays_down_and_400_if_it_is_ambiguous(stage, monkeypatch):
    monkeypatch.setattr(upstream_set, "RESTART_S", 0.05)
    east, west = stage.upstream(), await stage.upstream().start()
    set_groups(relay := stage.relay(west), east=east, west=west)
    with pytest.raises(NotConnected, match=r"available \(east=[^;]*$") as outage:
        await Visitor(relay, target=EAST).done
    with pytest.raises(HttpError, match="conflicting values for query:user") as conflict:
        await Visitor(relay, target=f"{EAST}&{WEST[2:]}").done
    assert (outage.value.status, conflict.value.status, west.requests.qsize()) == (503, 400, 0)


@pytest.mark.parametrize(("method", "head"), [("GET", SWITCH), ("GET", EVENTS), ("POST", EVENTS)])
@staged
async def test_new_group_ends_only_the_streams_of_the_accounts_that_it_takes(
    stage, monkeypatch, method, head
):
    monkeypatch.setattr(relay_module, "MOVED_GRACE_S", 0.05)
    east, north, west = [await stage.upstream().start() for _ in THREE]
    set_groups(relay := stage.relay(east), east=east, west=west)
    streams = []
    for target in (EAST, "/", MOVING):
        streams.append(Visitor(relay, method, target, upgrade="tcp" if head == SWITCH else ""))
        await until(lambda: east.requests.qsize() or west.requests.qsize())
        await (east if east.requests.qsize() else west).answer(head)
        await until(lambda: streams[-1].status)
    set_groups(relay, east=east, north=north, west=west)
    [outcome] = await asyncio.gather(streams.pop().done, return_exceptions=True)
    # A client that cannot reconnect must not take the stream for complete.
    assert isinstance(outcome, UpstreamError) == (method == "POST")
    for visitor in streams:
        assert not visitor.done.done()
        visitor.done.cancel()


@pytest.mark.parametrize(("health_path", "target"), [("", b"/v1/api/"), ("/health", b"/health")])
@staged
async def test_probe_has_the_base_path_of_the_home_page_and_fills_placeholders(stage, health_path, target):
    upstream = await stage.upstream().start()
    settings = {"path": "/api", "base_path": "/v1", "request_headers": {"x-site": "{host}"}}
    proxy = replace(stage.relay(upstream).proxy, host="a.test", health_path=health_path, **settings)
    probing = asyncio.ensure_future(relay_module.probe(proxy, *proxy.upstreams, stage.connect, asks=True))
    head, _, writer = await upstream.requests.get()
    writer.write(EMPTY)
    await probing
    assert head.startswith(b"GET " + target + b" ") and b"X-Site: a.test\r\n" in head
