"""Cluster statistics in the Prometheus text format.

Page names are never used as labels, because their number is unlimited. Each scrape builds a new registry from
fresh replies, so removed servers leave no stale series.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import isfinite
from typing import Any, Final, TypeVar, cast

import psutil
from prometheus_client import CONTENT_TYPE_LATEST, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)

from dws.doctor.rules.backup_health import BackupHealth, BackupState
from dws.doctor.rules.balancers import spare_failures
from dws.protocol import messages
from dws.protocol.etcd_states import MemberState
from dws.protocol.limits import RESPONSE_BOUNDS_S
from dws.protocol.messages import ALIVE, DEAD, NodeStatsAre, ServerStatus
from dws.tenancy.certificates import CertificateInfo
from dws.web.base.metrics.exposition import cumulative, render
from dws.web.monitoring.counters import GatewayStats
from dws.web.monitoring.snapshot import BucketSize, StatsSnapshot

CONTENT_TYPE: Final[str] = CONTENT_TYPE_LATEST
_STATES: Final = (ALIVE, messages.SUSPECT, DEAD, messages.JOINING, messages.CONTESTED, messages.DRAINING)
_BALANCER_STATES: Final = (messages.LEADING, messages.FOLLOWING, messages.AWAY)
_APP_STATES: Final = (ALIVE, messages.SUSPECT, DEAD, messages.DRAINING, messages.DRAINED)
_FRONT_END_STATES: Final = (ALIVE, messages.UNHEALTHY, DEAD, messages.JOINING, messages.STOPPED)
_COPIES: Final = ("0", "1", "2", "3+")
#: The maximum number of event labels per node, so that a hostile peer cannot create unlimited series.
_EVENTS_MAX: Final = 200

#: Metric name, help text, field of ClusterStatus.
_CLUSTER_GAUGES: Final = (
    ("dws_epoch", "The balancer's generation number, which increases at each start.", "epoch"),
    ("dws_pages", "Number of visible files.", "pages"),
    ("dws_visible_bytes", "Total size of all visible files, not counting replicas.", "bytes_visible"),
    ("dws_kept_versions", "Number of replaced and removed versions that buckets keep.", "kept_versions"),
    ("dws_kept_bytes", "Total size of all kept versions, not counting replicas.", "kept_bytes"),
    ("dws_copies_wanted", "Default number of copies of each file.", "copies"),
    ("dws_open_batches", "Uploads and deletions that are not yet committed or aborted.", "open_batches"),
    ("dws_garbage_records", "Obsolete file copies that servers have yet to delete.", "garbage"),
    ("dws_balancer_uptime_seconds", "Time since the balancer started.", "uptime_s"),
)
_SERVER_GAUGES: Final = (
    ("dws_server_pages", "Number of file records stored on the server.", "pages"),
    ("dws_server_stored_bytes", "Bytes stored on the server.", "bytes_stored"),
    ("dws_server_metadata_bytes", "Disk space of dws's metadata beside the server.", "metadata_bytes"),
    ("dws_server_free_bytes", "Space available for uploads on the server.", "bytes_free"),
    ("dws_server_full_in_seconds", "Time until the server is full, if it is filling.", "full_in_s"),
    ("dws_server_inodes", "Inodes of the server's file system; 0 if unknown or unlimited.", "inodes"),
    ("dws_server_free_inodes", "Unused inodes of the server's file system.", "inodes_free"),
    ("dws_server_period_visits", "Visits so far in the current statistics period.", "visits"),
    ("dws_server_last_period_visits", "Visits in the previous statistics period.", "visits_last_period"),
    ("dws_server_waiting_requests", "Queued requests at the last heartbeat.", "waiting"),
    ("dws_server_service_seconds", "Time that the server needs to serve one file.", "service_s"),
    ("dws_server_probe_rtt_seconds", "Round-trip time of the balancer's probes.", "rtt_s"),
    ("dws_server_download_load_seconds", "Load score; reads prefer the lowest server.", "download_load_s"),
    ("dws_server_upload_load_ratio", "Load score for upload placement, relative to the mean.", "upload_load"),
    ("dws_server_cpu_ratio", "CPU usage as a fraction of one core.", "cpu_share"),
    ("dws_server_last_heartbeat_age_seconds", "Time since the last heartbeat.", "last_beat_age_s"),
)
_SERVER_COUNTERS: Final = (
    ("dws_server_served_pages", "Files, or chunks of large files, that the server sent.", "served"),
    ("dws_server_failed_requests", "File requests that failed on the server.", "failed"),
    ("dws_server_sent_bytes", "File bytes that the server sent.", "bytes_sent"),
)
#: Metric name, help text, field of AppStatus.
_APP_GAUGES: Final = (
    ("dws_app_busy_requests", "Requests in progress in the app process at its last heartbeat.", "busy"),
    ("dws_app_room_requests", "Concurrent requests that one HTTP process may send to this process.", "room"),
    ("dws_app_cpu_ratio", "CPU usage as a fraction of one core.", "cpu_share"),
    ("dws_app_last_heartbeat_age_seconds", "Time since the app process's last heartbeat.", "last_beat_age_s"),
)
_APP_COUNTERS: Final = (
    ("dws_app_failed_responses", "App responses with a status of 500 or higher.", "failed"),
    ("dws_app_sent_bytes", "Response body bytes that the app process sent.", "bytes_sent"),
)
#: Key of a node's counter → metric name, help text, factor to the base unit, True for a counter metric.
_PROCESS: Final = {
    "process cpu ms": ("dws_process_cpu_seconds", "CPU time used by the node's process.", 1e-3, True),
    "process resident bytes": ("dws_process_resident_memory_bytes", "Resident memory.", 1.0, False),
    "process open files": ("dws_process_open_fds", "Open file descriptors.", 1.0, False),
    "process open files at most": ("dws_process_max_fds", "Limit on open file descriptors.", 1.0, False),
    "clock offset ms": ("dws_clock_offset_seconds", "The node's clock minus the gateway's.", 1e-3, False),
}
_CERTIFICATE_END: Final = "certificate end s"
#: Node counters that are not exported as events: they have a metric of their own or are not counts.
_NOT_EVENTS: Final = frozenset(
    {"served", "failed", "bytes sent", "response s", "orders open", "catalog disk full", _CERTIFICATE_END,
     "archive missing", "key rotation misdated", *_PROCESS}
)  # fmt: skip


_T = TypeVar("_T")


def exposition(
    snapshot: StatsSnapshot | None,
    gateway: str,
    redirects: GatewayStats,
    certificate_end_s: float | None = None,
) -> bytes:
    """Render all metrics as Prometheus text. `snapshot` is None if the balancer did not reply."""
    text, stats = "1 if the balancer responded to this scrape.", snapshot.stats if snapshot else []
    families = [
        GaugeMetricFamily("dws_balancer_up", text, float(snapshot is not None)),
        *_gateway_metrics(gateway, redirects),
        *(_status_metrics(snapshot.status, stats) if snapshot else ()),
        *_site_metrics(stats),
        *_bucket_metrics(snapshot.buckets if snapshot else ()),
        *_node_metrics(stats),
        _certificate_metric(stats, gateway, certificate_end_s),
        *_host_certificate_metrics(snapshot.certificates if snapshot else ()),
        *(_backup_metrics(snapshot.backups) if snapshot and snapshot.backups else ()),
        *(
            ProcessCollector(registry=None).collect()
            if redirects.workers == 1
            else _worker_metrics(redirects)
        ),
    ]
    return render(families)


def _host_certificate_metrics(infos: Sequence[CertificateInfo]) -> Iterator[Metric]:
    """Yield the state and the expiry of the certificates that are stored in the cluster, by host name."""
    text = "1 for the current state of the host name's certificate, with the cause of any failure."
    states = {(it.host, it.state.value, it.cause): 1 for it in infos}
    yield _gauge("dws_host_certificate_state", text, ["host", "state", "cause"], states)
    text = "Unix time at which the host name's certificate expires."
    expiries = {(it.host,): it.certificate.not_after for it in infos if it.certificate is not None}
    yield _gauge("dws_host_certificate_expiry_timestamp_seconds", text, ["host"], expiries)


def _backup_metrics(health: BackupHealth) -> Iterator[Metric]:
    """Yield the state and the times of the backups. Metrics may be public, so they include no text."""
    text = "1 for the current state of the cluster's backups, 0 for the other states."
    yield _states("dws_backup_state", text, [], BackupState, {(): health.state})
    text = "1 if the cluster has a backup schedule. The other backup metrics then ignore manual backups."
    yield GaugeMetricFamily("dws_backup_scheduled", text, float(health.is_scheduled))
    for name, backup, run in (
        ("dws_backup_last_run_timestamp_seconds", "last backup", health.last),
        ("dws_backup_last_success_timestamp_seconds", "last successful backup", health.last_good),
    ):
        text = f"Unix time at which the {backup} ended, or 0."
        yield GaugeMetricFamily(name, text, run.finished_at if run else 0)


def _worker_metrics(stats: GatewayStats) -> Iterator[Metric]:
    """Yield the standard process metrics, summed over the gateway's parent process and all its workers.

    Open files are the maximum instead of the sum, because the limit applies to each process.
    """
    parent = psutil.Process(stats.main_pid or os.getppid())
    cpu_s = resident = virtual = files = 0.0
    for process in (parent, *parent.children(recursive=True)):
        with suppress(psutil.Error):  # the process has just exited
            # Include children that have exited, so that the counter never decreases.
            cpu_s += sum(process.cpu_times()[:4])
            memory = process.memory_info()
            resident += memory.rss
            virtual += memory.vms
            files = max(files, process.num_fds())
    yield CounterMetricFamily("process_cpu_seconds", "CPU time of all gateway processes.", cpu_s)
    for name, text, value in (
        ("process_resident_memory_bytes", "Resident memory of all gateway processes.", resident),
        ("process_virtual_memory_bytes", "Virtual memory of all gateway processes.", virtual),
        ("process_start_time_seconds", "Unix time at which the gateway started.", parent.create_time()),
        ("process_open_fds", "Highest number of open file descriptors in any gateway process.", files),
        ("process_max_fds", "Limit on open file descriptors per process.", os.sysconf("SC_OPEN_MAX")),
    ):
        yield GaugeMetricFamily(name, text, value)


def _status_metrics(status: messages.ClusterStatus, stats: Sequence[NodeStatsAre]) -> Iterator[Metric]:
    yield from _cluster_metrics(status)
    yield from _placement_metrics(status)
    if status.balancers:
        yield from _balancer_metrics(status.balancers, status.log)
    if status.etcd:
        yield from _etcd_metrics(status.etcd)
    yield from _front_end_metrics(status.front_ends)
    yield from _server_metrics(status.servers, stats)
    yield _pair_metric(status.pairs)
    if status.apps:
        yield from _app_metrics(status.apps)
    if status.app_groups:
        text = "Processes that serve the app group. At 0, its accounts get 503."
        processes = {(it.prefix, it.name): it.processes for it in status.app_groups}
        yield _gauge("dws_app_group_processes", text, ["prefix", "group"], processes)


def _certificate_metric(stats: Sequence[NodeStatsAre], gateway: str, gateway_end_s: float | None) -> Metric:
    text = "Unix time at which the node's HTTPS certificate expires."
    ends = _by_name(
        [*((it.name, it.counters.get(_CERTIFICATE_END)) for it in stats), (gateway, gateway_end_s)]
    )
    return _gauge("dws_certificate_end_timestamp_seconds", text, ["node"], ends)


def _gateway_metrics(gateway: str, redirects: GatewayStats) -> Iterator[Metric]:
    text = "Time that the gateway took to redirect or serve a file request, including the lookup."
    times = {(gateway,): (redirects.counts, redirects.total_s)}
    yield _histogram("dws_gateway_redirect_seconds", text, ["gateway"], times)
    text = "File requests that the gateway failed to redirect or serve."
    yield _counter("dws_gateway_failed_redirects", text, ["gateway"], {(gateway,): redirects.failures})


def _cluster_metrics(status: messages.ClusterStatus) -> Iterator[Metric]:
    about = {"id": status.cluster.hex(), "policy": status.policy}
    yield InfoMetricFamily("dws_cluster", "The cluster's ID and load balancing policy.", about)
    for name, text, field in _CLUSTER_GAUGES:
        yield GaugeMetricFamily(name, text, getattr(status, field))
    text = "Number of files and kept versions, grouped by how many copies they have on live servers."
    copies = {(label,): count for label, count in zip(_COPIES, status.page_copies, strict=True)}
    yield _gauge("dws_pages_by_copies", text, ["copies"], copies)
    refused_bytes = max([status.refused_bytes, *(server.refused_bytes for server in status.servers)])
    text = "Size of an upload that was recently refused for lack of space, or 0."
    yield GaugeMetricFamily("dws_refused_upload_bytes", text, refused_bytes)
    open_orders = status.counters.get("orders open", 0)
    yield GaugeMetricFamily("dws_open_orders", "Replica copies and deletions in progress.", open_orders)
    yield CounterMetricFamily("dws_looked_up_names", "File names looked up at the balancer.", status.lookups)
    text = "Jobs sent over PUSH/PULL that tell a web server to copy files from another."
    yield CounterMetricFamily("dws_backup_jobs_sent", text, status.backup_jobs_sent)


def _placement_metrics(status: messages.ClusterStatus) -> Iterator[Metric]:
    apart = status.separation
    lacking = sum(max(0, page.wanted - page.copies) for page in status.hot)
    for name, text, value in (
        ("dws_too_near_pages", "Files whose copies should be spread over failure domains.", apart.too_near),
        ("dws_too_near_bytes", "Total size of the files in dws_too_near_pages.", apart.too_near_bytes),
        ("dws_hot_pages", "Hot (heavily requested) files, excluding private ones.", len(status.hot)),
        ("dws_hot_missing_copies", "Extra copies of hot files that are not created yet.", lacking),
    ):
        yield GaugeMetricFamily(name, text, value)
    text = "Bytes copied to spread replicas over failure domains."
    yield CounterMetricFamily("dws_separated_bytes", text, apart.copied_bytes)


def _balancer_metrics(balancers: Sequence[messages.BalancerStatus], log_error: str) -> Iterator[Metric]:
    """Yield a gauge for whether etcd rejects writes and, if it does not, the metrics of each balancer."""
    text = "1 if the balancers' shared log (etcd) rejects writes, so that no balancer can lead."
    yield GaugeMetricFamily("dws_shared_log_trouble", text, float(bool(log_error)))
    if log_error:
        return
    # If two balancers have the same name, the reachable one gets the label without a suffix.
    named = _by_name((it.name, it) for it in sorted(balancers, key=lambda each: each.state == messages.AWAY))
    text = "1 for the balancer's current state, 0 for the other states."
    yield _states("dws_balancer_state", text, ["balancer"], _BALANCER_STATES, _column(named, "state"))
    text = "Metadata changes in etcd that this balancer has not applied yet."
    yield _gauge("dws_balancer_behind_entries", text, ["balancer"], _column(named, "behind"))
    text = "Time since the leading balancer last heard from this balancer."
    yield _gauge("dws_balancer_last_heard_age_seconds", text, ["balancer"], _column(named, "heard_age_s"))


def _etcd_metrics(members: Sequence[messages.EtcdMemberStatus]) -> Iterator[Metric]:
    text = "Number of further etcd members that can fail before the cluster stops."
    yield GaugeMetricFamily("dws_etcd_spare_members", text, spare_failures(members))
    named, labels = _by_name((it.name, it) for it in members), ["member"]
    text = "1 for the etcd member's current state, 0 for the other states."
    yield _states("dws_etcd_member_state", text, labels, MemberState, _column(named, "state"))
    yield _gauge(
        "dws_etcd_size_bytes", "Size of the member's database.", labels, _column(named, "size_bytes")
    )
    quotas = {names: it.quota_bytes for names, it in named.items() if it.quota_bytes}
    yield _gauge("dws_etcd_quota_bytes", "Size at which the member is full.", labels, quotas)


def _front_end_metrics(front_ends: Sequence[messages.FrontEndStatus]) -> Iterator[Metric]:
    labels = ["front_end", "role", "machine", "url"]
    named = {(it.name, it.role, it.host, it.url): it for it in front_ends}
    text = "1 for the current state of the gateway or console, 0 for the other states."
    yield _states("dws_front_end_state", text, labels, _FRONT_END_STATES, _column(named, "health"))
    versions = {names: {"version": it.dws_version} for names, it in named.items()}
    yield _info("dws_front_end", "The dws version of the gateway or console.", labels, versions)
    text = "1 for each domain, proxy, app or bucket whose requests fail at the front end."
    failing = {(it.name, each.kind, each.name): 1 for it in front_ends for each in it.failures}
    yield _gauge("dws_requests_failing", text, ["front_end", "kind", "name"], failing)


def _server_metrics(servers: Sequence[ServerStatus], stats: Sequence[NodeStatsAre]) -> Iterator[Metric]:
    named, labels = _by_name((it.name, it) for it in servers), ["server"]
    text = "1 for the server's current state, otherwise 0."
    yield _states("dws_server_state", text, labels, _STATES, _column(named, "state"))
    places = {names: {"place": it.place} for names, it in named.items()}
    yield _info("dws_server", "The server's place (failure domain).", labels, places)
    for name, text, field in _SERVER_GAUGES:
        # A negative value means that the server is not eligible for selection, or is not filling.
        values = {names: it for names, it in _column(named, field).items() if isfinite(it) and it >= 0}
        yield _gauge(name, text, labels, values)
    for name, text, field in _SERVER_COUNTERS:
        yield _counter(name, text, labels, _column(named, field))
    text = "The server's response time for file requests."
    times = _by_name((it.name, (it.response, it.counters.get("response s"))) for it in stats)
    yield _histogram("dws_server_response_seconds", text, labels, times)


def _pair_metric(pairs: Sequence[messages.SilentPair]) -> Metric:
    """Return the metric for pairs of servers that cannot reach each other. Healthy pairs (n²) are omitted."""
    text = "Time since the server got a reply from the other server, although the balancer reaches both."
    silence = {(pair.server, pair.other): pair.age_s for pair in pairs}
    return _gauge("dws_pair_silence_seconds", text, ["server", "other"], silence)


def _app_metrics(apps: Sequence[messages.AppStatus]) -> Iterator[Metric]:
    """Yield app metrics per process. A sum per app would decrease when a process exits, breaking counters."""
    labels = ["app", "prefix", "process"]
    # A restarted process may reuse the address of a dead one. The live process takes precedence.
    named = {(it.name, it.prefix, it.endpoint): it for it in sorted(apps, key=lambda it: it.state != DEAD)}
    text = "1 for the app process's current state, 0 for the other states."
    yield _states("dws_app_state", text, labels, _APP_STATES, _column(named, "state"))
    text = "Time until the app process started its response."
    times = {names: (it.response, it.response_s) for names, it in named.items()}
    yield _histogram("dws_app_response_seconds", text, labels, times)
    for family, table in ((_gauge, _APP_GAUGES), (_counter, _APP_COUNTERS)):
        for name, text, field in table:
            yield family(name, text, labels, _column(named, field))


def _site_metrics(stats: Sequence[NodeStatsAre]) -> Iterator[Metric]:
    """Yield each site's traffic per web server. A sum would decrease when one restarts, breaking counters."""
    labels, servers = ["site", "server"], _by_name((it.name, it.sites or ()) for it in stats)
    traffic = {(site, *server): totals for server, sites in servers.items() for site, *totals in sites}
    text = "HTTP requests for the site's files. Each is counted at one web server."
    yield _counter("dws_site_requests", text, labels, {names: it[0] for names, it in traffic.items()})
    text = "Response body bytes of those requests."
    yield _counter("dws_site_sent_bytes", text, labels, {names: it[1] for names, it in traffic.items()})


def _bucket_metrics(buckets: Sequence[BucketSize]) -> Iterator[Metric]:
    named, labels = {(it.name,): it for it in buckets}, ["bucket"]
    text = "Bytes that count towards the bucket's quota."
    yield _gauge("dws_bucket_size_bytes", text, labels, _column(named, "size_bytes"))
    quotas = {names: it.quota_bytes for names, it in named.items() if it.quota_bytes}
    yield _gauge("dws_bucket_quota_bytes", "The bucket's quota, if any.", labels, quotas)
    text = "Number of replaced and removed versions that the bucket keeps."
    yield _gauge("dws_bucket_kept_versions", text, labels, _column(named, "kept_versions"))
    text = "Size of the bucket's kept versions, which is part of dws_bucket_size_bytes."
    yield _gauge("dws_bucket_kept_bytes", text, labels, _column(named, "kept_bytes"))


def _node_metrics(stats: Sequence[NodeStatsAre]) -> Iterator[Metric]:
    named = _by_name((it.name, it.counters) for it in stats)
    for key, (name, text, factor, is_counter) in _PROCESS.items():
        values = {names: it[key] * factor for names, it in named.items() if key in it}
        yield (_counter if is_counter else _gauge)(name, text, ["node"], values)
    text = "Events counted by each node, such as refused requests, malformed frames and retries."
    events = CounterMetricFamily("dws_node_events", text, labels=["node", "event"])
    for names, counters in named.items():
        kinds = [key for key in counters if key not in _NOT_EVENTS]
        for key in kinds[:_EVENTS_MAX]:
            events.add_metric([*names, key], counters[key])
    yield events


def _family(
    kind: Callable[..., Any], name: str, text: str, labels: Sequence[str], values: Mapping[Any, object]
) -> Metric:
    """Return a metric with one series for each tuple of label values, unless its value is None."""
    family = kind(name, text, labels=labels)
    for names, value in values.items():
        if value is not None:
            family.add_metric(names, value)
    return cast(Metric, family)


_gauge: Final = partial(_family, GaugeMetricFamily)
_counter: Final = partial(_family, CounterMetricFamily)
_info: Final = partial(_family, InfoMetricFamily)


def _states(
    name: str, text: str, labels: Sequence[str], known: Iterable[str], current: Mapping[Any, str]
) -> Metric:
    """Return a gauge with one series per state, whose value is 1 for the current state and else 0."""
    values = {(*names, it): float(it == state) for names, state in current.items() for it in (*known, state)}
    return _gauge(name, text, [*labels, "state"], values)


def _histogram(
    name: str, text: str, labels: Sequence[str], times: Mapping[Any, tuple[Sequence[int], float | None]]
) -> Metric:
    """Return histograms of response times, except those from a version with other buckets."""
    family = HistogramMetricFamily(name, text, labels=labels)
    for names, (counts, total_s) in times.items():
        if len(counts) == len(RESPONSE_BOUNDS_S) + 1:
            family.add_metric(names, cumulative(RESPONSE_BOUNDS_S, counts), total_s)
    return family


def _column(named: Mapping[Any, object], field: str) -> dict[Any, Any]:
    return {names: getattr(it, field) for names, it in named.items()}


def _by_name(items: Iterable[tuple[str, _T]]) -> dict[tuple[str], _T]:
    """Add a suffix to duplicate names, because duplicate labels would invalidate the whole scrape."""
    named: dict[tuple[str], _T] = {}
    for name, item in items:
        label, number = name, 2
        while (label,) in named:
            label, number = f"{name} #{number}", number + 1
        named[(label,)] = item
    return named
