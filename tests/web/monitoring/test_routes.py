"""The figures' routes without a network: what they answer is kept, what they ask is answered at once."""

import asyncio
import base64
import hashlib
import re
from collections.abc import Callable, Coroutine
from typing import Any

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from dws.errors import Unreachable
from dws.protocol.messages import (
    AppStatus,
    BalancerStatus,
    ClusterStatus,
    FailureReport,
    FrontEndStatus,
    HotPage,
    NodeStats,
    NodeStatsAre,
    ServerStatus,
    SilentPair,
    Stat,
    Stated,
    Status,
)
from dws.protocol.response_times import BUCKETS
from dws.web.monitoring import routes
from dws.web.monitoring.routes import MonitoringRoutes, encode_event
from tests.support.app_processes import app

WITHIN_S = 30.0
HOSTILE = 'web"\n{}\\#2'


def server(number: int, name: str, state: str = "alive") -> ServerStatus:
    endpoint = "" if state == "dead" else f"tcp://{number}"
    return ServerStatus(
        number, name, state, endpoint, 1, 5, 100, 1000, 1, 2, 3 + number, 1, 0, 1e-4, 1e-3,
        -1.0 if state == "dead" else 1e-3, 1.0, 0.5, 77, 0.1, "", f"http://127.0.0.1:{number}",
    )  # fmt: skip


class Cluster:
    """In the place of LoopCalls."""

    def __init__(self) -> None:
        self.names = ["web-1", HOSTILE, HOSTILE]
        self.lost = False
        self.asked = 0
        self.tops: list[int] = []
        self.loop = asyncio.get_running_loop()
        self.balancers: list[BalancerStatus] = []
        self.log = ""
        self.apps: list[AppStatus] = []
        self.pairs: list[SilentPair] = []
        self.front_ends: list[FrontEndStatus] = []

    def ask(self, endpoint: str, message: Any, timeout_s: float) -> "asyncio.Future[Any]":
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if self.lost:
            answer.set_exception(Unreachable("no answer"))
        elif isinstance(message, Stat):
            answer.set_result(Stated([None] * len(message.names)))
        elif isinstance(message, Status):
            self.asked += 1
            servers = [server(n, name) for n, name in enumerate(self.names)] + [server(9, "gone", "dead")]
            counters = {"orders open": 4, "lookups": 9}
            answer.set_result(
                ClusterStatus(
                    b"c" * 16,
                    3,
                    1,
                    "least-load",
                    2,
                    7,
                    99,
                    [0, 1, 6, 0],
                    0,
                    0,
                    5.0,
                    20,
                    servers,
                    counters,
                    balancers=self.balancers,
                    log=self.log,
                    apps=self.apps,
                    pairs=self.pairs,
                    front_ends=self.front_ends,
                    hot=[HotPage("/a", 9, 1, 3, 4)],
                )
            )
        else:
            assert isinstance(message, NodeStats)
            self.tops.append(message.top)
            number = endpoint.removeprefix("tcp://")
            name = self.names[int(number)] if number.isdigit() else "balancer"
            response = [1] * BUCKETS if number.isdigit() else []
            counters = {"served": 5.0, "gate refused": 2.0}
            stats = NodeStatsAre(name, 30.0, 1.0, counters, [("/a", 1, 1)], [], response, [("/a", 1)])
            answer.set_result(stats)
        return answer


class Transport:
    def __init__(self) -> None:
        self.sent: list[bytes] = []

    async def send_bytes(self, data: bytes) -> None:
        self.sent.append(data)


class Proto:
    stream = None

    def __init__(self, method: str, query: str) -> None:
        self.method, self.query_string = method, query
        self.status = 0
        self.headers: dict[str, str] = {}
        self.body = b""
        self.transport = Transport()
        self.gone: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def response_bytes(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.status, self.headers, self.body = status, dict(headers), body

    def response_str(self, status: int, headers: list[tuple[str, str]], body: str) -> None:
        self.response_bytes(status, headers, body.encode())

    def response_empty(self, status: int, headers: list[tuple[str, str]]) -> None:
        self.response_bytes(status, headers, b"")

    def response_stream(self, status: int, headers: list[tuple[str, str]]) -> Transport:
        self.response_bytes(status, headers, b"")
        return self.transport

    def is_awaited(self) -> bool:
        return not self.gone.done()

    async def client_disconnect(self) -> None:
        await self.gone


Story = Callable[[MonitoringRoutes, Cluster], Coroutine[Any, Any, None]]


def play(story: Story) -> None:
    async def run() -> None:
        cluster = Cluster()
        shown = MonitoringRoutes(cluster, "tcp://b", "gateway")  # type: ignore[arg-type]
        try:
            await story(shown, cluster)
        finally:
            shown.close()
            await asyncio.sleep(0)

    asyncio.run(run())


async def get(shown: MonitoringRoutes, path: str, method: str = "GET", query: str = "") -> Proto:
    proto = Proto(method, query)
    assert await shown.handle(path, proto)
    return proto


def events(sent: list[bytes]) -> list[tuple[str, Any]]:
    """As the standard parses a stream: (event, data)."""
    found = []
    for block in b"".join(sent).decode().split("\n\n"):
        fields = dict(line.split(": ", 1) for line in block.splitlines() if line and not line.startswith(":"))
        if "data" in fields:
            found.append((fields["event"], msgspec.json.decode(fields["data"])))
    return found


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(WITHIN_S):
        while not condition():
            await asyncio.sleep(0.01)


async def samples(shown: MonitoringRoutes) -> dict[tuple[str, ...], float]:
    shown._snapshot = None
    scraped = await get(shown, "/_dws/metrics")
    families = text_string_to_metric_families(scraped.body.decode())
    return {(s.name, *s.labels.values()): s.value for each in families for s in each.samples}


def test_routes_skip_other_paths_refuse_post_and_add_a_missing_slash() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        assert not await shown.handle("/_dws/why/a", Proto("GET", ""))
        assert (await get(shown, "/_dws/status", "POST")).status == 405
        moved = await get(shown, "/_dws")
        assert (moved.status, moved.headers["location"]) == (302, "/_dws/")

    play(story)


def test_dashboard_allows_only_its_own_inline_script() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        page = await get(shown, "/_dws/")
        policy = page.headers["content-security-policy"]
        assert "default-src 'none'" in policy and "unsafe" not in policy
        [script] = re.findall(rb"<script>(.*?)</script>", page.body, re.DOTALL)
        assert base64.b64encode(hashlib.sha256(script).digest()).decode() in policy
        for markup in (b"innerHTML", b"outerHTML", b"insertAdjacentHTML", b"document.write", b"eval("):
            assert markup not in page.body, "names would be markup"
        for loaded in re.findall(rb'(?:src|href)="(?!data:|/_dws/|#)([^"]*)"', page.body):
            pytest.fail(f"loaded from elsewhere: {loaded!r}")
        assert b" style=" not in page.body and b" onclick=" not in page.body

    play(story)


def test_metrics_parse_and_name_no_pages() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        shown.redirects.observe(0.0004)
        shown.redirects.observe(99.0)
        shown.redirects.failed()
        scraped = await get(shown, "/_dws/metrics")
        assert scraped.headers["content-type"].startswith("text/plain; version=")
        families = {each.name: each for each in text_string_to_metric_families(scraped.body.decode())}
        samples = {(s.name, *s.labels.values()): s.value for each in families.values() for s in each.samples}
        assert len(samples) == sum(len(each.samples) for each in families.values()), "no sample twice"
        for family in families.values():
            assert (
                family.name.startswith(("dws_", "process_"))
                and family.documentation
                and family.type != "unknown"
            )
            for sample in family.samples:
                assert family.type != "counter" or sample.name.endswith("_total")
                assert "/a" not in sample.labels.values()
        assert samples["dws_balancer_up",] == 1
        assert samples["dws_gateway_redirect_seconds_count", "gateway"] == 2
        assert samples["dws_gateway_redirect_seconds_bucket", "gateway", "0.0005"] == 1
        assert samples["dws_gateway_failed_redirects_total", "gateway"] == 1
        assert samples["dws_server_served_pages_total", HOSTILE] == 4
        assert samples["dws_server_served_pages_total", HOSTILE + " #2"] == 5, "two servers of one name"
        assert samples["dws_server_state", "gone", "dead"] == 1
        assert ("dws_server_download_load_seconds", "gone") not in samples
        assert samples["dws_server_response_seconds_bucket", "+Inf", "web-1"] == BUCKETS
        assert samples["dws_node_events_total", "gate refused", "balancer"] == 2
        assert samples["dws_pages_by_copies", "2"] == 6
        assert "process_cpu_seconds" in families

    play(story)


def test_metrics_report_the_state_and_lag_of_each_balancer() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        assert ("dws_shared_log_trouble",) not in await samples(shown), "there is but one"
        cluster.balancers = [
            BalancerStatus("b-1", "tcp://b-1", "leading"), BalancerStatus("b-2", "tcp://b-2", "away", 9, 77.0)
        ]  # fmt: skip
        told = await samples(shown)
        assert told["dws_shared_log_trouble",] == 0
        assert told["dws_balancer_state", "b-1", "leading"] == told["dws_balancer_state", "b-2", "away"] == 1
        assert told["dws_balancer_state", "b-2", "leading"] == 0
        assert told["dws_balancer_behind_entries", "b-2"] == 9
        assert told["dws_balancer_last_heard_age_seconds", "b-2"] == 77
        cluster.balancers.insert(1, BalancerStatus("b-1", "tcp://b-9", "away", 5, 99.0))
        told = await samples(shown)
        assert (
            told["dws_balancer_state", "b-1", "leading"] == told["dws_balancer_state", "b-1 #2", "away"] == 1
        )
        cluster.log = "no majority of etcd answers"
        told = await samples(shown)
        assert told["dws_shared_log_trouble",] == 1 and ("dws_balancer_behind_entries", "b-2") not in told

    play(story)


def test_metrics_report_server_pairs_that_cannot_reach_each_other() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        cluster.pairs = [SilentPair("web-1", "web-2", 12.5)]
        scraped = await get(shown, "/_dws/metrics")
        assert b'dws_pair_silence_seconds{other="web-2",server="web-1"} 12.5' in scraped.body

    play(story)


def test_metrics_report_the_state_and_traffic_of_each_app_process() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        assert not [name for name, *_ in await samples(shown) if name.startswith("dws_app_")]
        # It has the address of the one that died before it, and the other one tells no histogram.
        other = {"name": HOSTILE, "endpoint": "tcp://b:1", "response": []}
        cluster.apps = [
            app(busy=3, failed=2, endpoint="tcp://a:1"),
            app("dead", endpoint="tcp://a:1"),
            app(**other),
        ]
        told = await samples(shown)
        process = ("shop-1", "/shop/", "tcp://a:1")
        assert told["dws_app_state", *process, "alive"] == 1 and told["dws_app_state", *process, "dead"] == 0
        assert told["dws_app_busy_requests", *process] == 3
        assert told["dws_app_failed_responses_total", *process] == 2
        assert told["dws_app_response_seconds_count", *process] == 100
        assert told["dws_app_response_seconds_sum", *process] == 0.2
        assert told["dws_app_sent_bytes_total", HOSTILE, "/shop/", "tcp://b:1"] == 5000
        assert ("dws_app_response_seconds_count", HOSTILE, "/shop/", "tcp://b:1") not in told

    play(story)


def test_status_hides_apps_under_private_prefixes() -> None:
    async def run() -> None:
        cluster = Cluster()
        cluster.apps = [app(), app(name="ledger", prefix="/internal/ledger/")]
        hides = lambda name: name.startswith("/internal/")  # noqa: E731
        shown = MonitoringRoutes(cluster, "tcp://b", "gateway", hides)  # type: ignore[arg-type]
        body = (await get(shown, "/_dws/status")).body
        shown.close()
        assert b"shop-1" in body and b"ledger" not in body

    asyncio.run(run())


@pytest.mark.parametrize("path", ["/_dws/status", "/_dws/metrics"])
def test_failing_bucket_is_named_unless_it_is_private(path: str) -> None:
    async def run() -> None:
        cluster = Cluster()
        failures = tuple(FailureReport("writes", name, "") for name in ("ledger", "photos"))
        cluster.front_ends = [FrontEndStatus("one", "gateway", "", "", {}, "", "alive", 0, failures=failures)]
        shown = MonitoringRoutes(cluster, "tcp://b", "gateway", "/ledger/".__eq__)  # type: ignore[arg-type]
        body = (await get(shown, path)).body
        shown.close()
        assert b"photos" in body and b"(private)" in body and b"ledger" not in body

    asyncio.run(run())


@pytest.mark.parametrize("is_private", [False, True])
def test_hot_pages_are_named_unless_they_are_private(is_private: bool) -> None:
    async def run() -> None:
        shown = MonitoringRoutes(Cluster(), "tcp://b", "gateway", lambda name: is_private)  # type: ignore[arg-type]
        told, scraped = await get(shown, "/_dws/status"), await get(shown, "/_dws/metrics")
        shown.close()
        assert (b'"/a"' in told.body) != is_private
        assert (b"dws_hot_missing_copies 1.0" in scraped.body) != is_private

    asyncio.run(run())


def test_unreachable_balancer_shows_in_metrics_and_status_returns_503() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        cluster.lost = True
        scraped = await get(shown, "/_dws/metrics")
        assert scraped.status == 200 and b"dws_balancer_up 0.0" in scraped.body
        told = await get(shown, "/_dws/status")
        assert told.status == 503 and msgspec.json.decode(told.body)["error"] == "no answer"

    play(story)


def test_concurrent_status_requests_share_one_balancer_query() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        told = await asyncio.gather(*(get(shown, "/_dws/status") for _ in range(20)))
        assert cluster.asked == 1
        body = msgspec.json.decode(told[0].body)
        assert body["cluster"]["pages"] == 7 and len(body["nodes"]) == 4

    play(story)


def test_event_is_encoded_in_the_server_sent_events_format() -> None:
    assert encode_event("feed", 7, b'{"a":"b\\nc"}') == b'event: feed\nid: 7\ndata: {"a":"b\\nc"}\n\n'


def test_event_stream_sends_the_history_and_then_live_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "_POLL_S", 0.05)

    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        proto = Proto("GET", "since=0.5")
        stream = asyncio.create_task(shown.handle("/_dws/events", proto))
        await until(lambda: len(proto.transport.sent) >= 3)
        assert proto.headers["content-type"].startswith("text/event-stream")
        told = events(proto.transport.sent)
        assert [kind for kind, _ in told[:3]] == ["history", "feed", "feed"]
        assert told[1][1]["servers"][1]["name"] == HOSTILE
        cluster.lost = True
        await until(lambda: events(proto.transport.sent)[-1][1]["error"] == "no answer")
        proto.gone.set_result(None)
        await asyncio.wait_for(stream, WITHIN_S)
        since = shown.model.points[-1][0]
        [(kind, history), *_] = await first_events(shown, f"since={since}")
        assert kind == "history" and all(point[0] > since for point in history["points"])

    async def first_events(shown: MonitoringRoutes, query: str) -> list[tuple[str, Any]]:
        proto = Proto("GET", query)
        stream = asyncio.create_task(shown.handle("/_dws/events", proto))
        await until(lambda: len(proto.transport.sent) >= 1)
        proto.gone.set_result(None)
        await asyncio.wait_for(stream, WITHIN_S)
        return events(proto.transport.sent)

    play(story)


def test_event_streams_are_limited_in_number_and_duration(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "SUBSCRIBERS_MAX", 2)
    monkeypatch.setattr(routes, "STREAM_MAX_S", 0.2)

    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        streams = [asyncio.create_task(get(shown, "/_dws/events")) for _ in range(2)]
        await asyncio.sleep(0)
        refused = await get(shown, "/_dws/events")
        assert refused.status == 503 and refused.headers["retry-after"]
        for proto in await asyncio.wait_for(asyncio.gather(*streams), WITHIN_S):
            assert events(proto.transport.sent)[-1][0] == "again"
        taken = await asyncio.wait_for(get(shown, "/_dws/events"), WITHIN_S)
        assert taken.status == 200, "there is room again"

    play(story)


def test_event_stream_requests_a_reconnect_at_its_byte_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "STREAM_MAX_BYTES", 10)

    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        proto = await asyncio.wait_for(get(shown, "/_dws/events"), WITHIN_S)
        assert [kind for kind, _ in events(proto.transport.sent)] == ["history", "again"]

    play(story)


def test_closing_ends_every_stream() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        stream = asyncio.create_task(get(shown, "/_dws/events"))
        await until(lambda: cluster.asked > 0)
        shown.close()
        await asyncio.wait_for(stream, WITHIN_S)
        assert (await get(shown, "/_dws/events")).status == 503

    play(story)


def test_closing_ends_an_event_stream_during_a_send() -> None:
    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        class Closing(Transport):
            async def send_bytes(self, data: bytes) -> None:
                shown.close()

        proto = Proto("GET", "")
        proto.transport = Closing()
        await asyncio.wait_for(shown.handle("/_dws/events", proto), WITHIN_S)

    play(story)


def test_first_dashboard_opens_with_the_history_from_before(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "_POLL_S", 0.01)
    monkeypatch.setattr(routes, "_UNWATCHED_POLL_S", 0.03)

    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        shown.start()
        await until(lambda: cluster.asked >= 4)
        assert set(cluster.tops) == {0}, "servers do not sort their pages for nobody"
        proto = Proto("GET", "")
        stream = asyncio.create_task(shown.handle("/_dws/events", proto))
        await until(lambda: any(cluster.tops))
        proto.gone.set_result(None)
        await stream
        [(kind, history), *_] = events(proto.transport.sent)
        assert kind == "history" and len(history["points"]) >= 2

    play(story)


def test_polls_are_rare_until_a_dashboard_is_opened(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(routes, "_POLL_S", 0.01)
    monkeypatch.setattr(routes, "_UNWATCHED_POLL_S", 3600.0)

    async def story(shown: MonitoringRoutes, cluster: Cluster) -> None:
        shown.start()
        await until(lambda: cluster.asked == 1)
        await asyncio.sleep(0.1)
        assert cluster.asked == 1
        proto = Proto("GET", "")
        stream = asyncio.create_task(shown.handle("/_dws/events", proto))
        await until(lambda: cluster.asked >= 4)
        proto.gone.set_result(None)
        await stream

    play(story)
