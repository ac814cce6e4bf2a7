import asyncio
from types import SimpleNamespace

from dws.host.link.messages import GetLog
from dws.host.logs.collector import LogCollector
from dws.logs.entries import Counts
from dws.logs.query import Query
from dws.protocol.urls import LOGS
from dws.runtime.processes import AccessLogSettings
from dws.tenancy.config import ClusterConfig
from dws.web.base.log_recorder import BATCH_MAX, BATCH_S, GROUP_MAX, RequestRecorder, recorder_of
from dws.web.base.results import Results
from dws.web.server.request_fields import HeaderFields
from dws.web.server.trusted_proxies import TrustedProxies
from patterns.zeromq.sockets import make_context
from tests.support.waiting import until


def exchange(path="/", key="", site=""):
    return SimpleNamespace(
        path=path, raw_path=path, query_string="token=secret", method="GET", site=site, bucket="", key=key,
        headers=HeaderFields({"host": "Shop.example:80", "x-forwarded-for": "192.0.2.7"}),
        connection=SimpleNamespace(host="127.0.0.1"), is_forwarded=False, is_for_app=False, proxy="",
        app_prefix="", is_fault=False,
    )  # fmt: skip


def published(responses, refusals=0):
    """Return the first batch that the collector takes, after it has refused some."""

    async def run():
        batches, answers = asyncio.Queue(), iter([False] * refusals)

        def publish(batch):
            if is_taken := next(answers, True):
                batches.put_nowait(batch)
            return is_taken

        recorder = RequestRecorder(
            "one", TrustedProxies(["127.0.0.0/8"]), publish, Results(ClusterConfig, dict)
        )
        for request, status in responses:
            recorder.record(request, status, "")
        return await batches.get()

    return asyncio.run(run())


def test_flood_is_only_counted_and_leaves_room_for_other_errors():
    batch = published([*[(exchange(), 404), (exchange(), 200)] * 1000, (exchange(key="app"), 404)])
    assert len(batch.entries) == 2 * GROUP_MAX + 1
    assert batch.omitted == Counts(1000 - GROUP_MAX, 1000 - GROUP_MAX)
    last = batch.entries[-1]
    assert (last.key, last.address, last.domain) == ("app", "192.0.2.7", "shop.example")
    assert last.path == "/?token=REDACTED"


def test_scan_of_many_sites_leaves_room_for_other_errors():
    scan = [(exchange(site=f"/{number}/"), 404) for number in range(BATCH_MAX)]
    assert published([*scan, (exchange(), 502)]).entries[-1].status == 502


def test_batch_is_bounded_with_any_number_of_keys():
    batch = published((exchange(key=f"key-{number}"), 403) for number in range(BATCH_MAX + 5))
    assert (len(batch.entries), batch.omitted) == (BATCH_MAX, Counts(5))


def test_entries_wait_for_a_slow_collector():
    batch = published([(exchange(), 403), *[(exchange(), 200)] * (GROUP_MAX + 1)], refusals=2)
    assert (Counts.of(batch.entries), batch.omitted) == (Counts(1, GROUP_MAX), Counts(0, 1))


def test_entries_reach_a_collector_that_starts_later(tmp_path):
    collector, settings = LogCollector(), SimpleNamespace(name="one", access_log=AccessLogSettings())

    async def run(link):
        with recorder_of(link, settings, str(tmp_path), Results(ClusterConfig, dict)) as recorder:
            recorder.record(exchange("/early"), 403, "")
            await asyncio.sleep(2 * BATCH_S)  # The first attempt to publish finds no collector.
            with collector.subscribed(str(tmp_path), None):
                return await asyncio.to_thread(
                    until, lambda: collector.read(GetLog(Query())).excerpt.entries, "the entry arrives", 30
                )

    with make_context() as context:
        [entry] = asyncio.run(run(SimpleNamespace(calls=SimpleNamespace(context=context), keyring=None)))
    assert entry.path.startswith("/early")


def test_only_refused_reads_of_the_log_are_recorded():
    batch = published([(exchange(LOGS, "admin"), 200), (exchange(LOGS), 401)])
    assert ([it.status for it in batch.entries], batch.omitted) == ([401], Counts())
