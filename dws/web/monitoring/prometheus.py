"""Cluster statistics in the Prometheus text format.

Page names are never used as labels, because their number is unlimited. Each scrape builds a new registry from
fresh replies, so removed servers leave no stale series.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from math import isfinite
from typing import Any, Final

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
from dws.doctor.rules.etcd import spare_failures
from dws.protocol.etcd_states import MemberState
from dws.protocol.limits import RESPONSE_BOUNDS_S
from dws.protocol.messages import (
    ALIVE,
    AWAY,
    CONTESTED,
    DEAD,
    DRAINED,
    DRAINING,
    FOLLOWING,
    JOINING,
    LEADING,
    STOPPED,
    SUSPECT,
    UNHEALTHY,
    AppStatus,
    BalancerStatus,
    ClusterStatus,
    EtcdMemberStatus,
    FrontEndStatus,
    NodeStatsAre,
    ServerStatus,
    SilentPair,
)
from dws.tenancy.certificates import CertificateInfo
from dws.web.base.metrics.exposition import cumulative, render
from dws.web.monitoring.buckets import BucketSize
from dws.web.monitoring.counters import GatewayStats

CONTENT_TYPE: Final[str] = CONTENT_TYPE_LATEST
_STATES: Final = (ALIVE, SUSPECT, DEAD, JOINING, CONTESTED, DRAINING)
_BALANCER_STATES: Final = (LEADING, FOLLOWING, AWAY)
_APP_STATES: Final = (ALIVE, SUSPECT, DEAD, DRAINING, DRAINED)
_FRONT_END_STATES: Final = (ALIVE, UNHEALTHY, DEAD, JOINING, STOPPED)
_COPIES: Final = ("0", "1", "2", "3+")
#: The maximum number of event labels per node, so that a hostile peer cannot create unlimited series.
_EVENTS_MAX: Final = 200

#: Metric name, help text, field of ClusterStatus.
_CLUSTER_GAUGES: Final = (
    ("dws_epoch", "The balancer's generation number, which increases at each start.", "epoch"),
    ("dws_pages", "Number of visible pages.", "pages"),
    ("dws_visible_bytes", "Total size of all visible pages, not counting replicas.", "bytes_visible"),
    ("dws_kept_versions", "Number of replaced and removed versions that buckets keep.", "kept_versions"),
    ("dws_kept_bytes", "Total size of all kept versions, not counting replicas.", "kept_bytes"),
    ("dws_copies_wanted", "Default number of copies of each page.", "copies"),
    ("dws_open_batches", "Uploads and deletions that are not yet committed or aborted.", "open_batches"),
    ("dws_garbage_records", "Obsolete page copies that servers have yet to delete.", "garbage"),
    ("dws_balancer_uptime_seconds", "Time since the balancer started.", "uptime_s"),
)
_SERVER_GAUGES: Final = (
    ("dws_server_pages", "Number of page records stored on the server.", "pages"),
    ("dws_server_stored_bytes", "Bytes stored on the server.", "bytes_stored"),
    ("dws_server_metadata_bytes", "Disk space of dws's metadata beside the server.", "metadata_bytes"),
    ("dws_server_free_bytes", "Space available for uploads on the server.", "bytes_free"),
    ("dws_server_full_in_seconds", "Time until the server is full, if it is filling.", "full_in_s"),
    ("dws_server_inodes", "Inodes of the server's file system; 0 if unknown or unlimited.", "inodes"),
    ("dws_server_free_inodes", "Unused inodes of the server's file system.", "inodes_free"),
    ("dws_server_period_visits", "Visits so far in the current statistics period.", "visits"),
    ("dws_server_last_period_visits", "Visits in the previous statistics period.", "visits_last_period"),
    ("dws_server_waiting_requests", "Queued requests at the last heartbeat.", "waiting"),
    ("dws_server_service_seconds", "Time that the server needs to serve one page.", "service_s"),
    ("dws_server_probe_rtt_seconds", "Round-trip time of the balancer's probes.", "rtt_s"),
    ("dws_server_download_load_seconds", "Load score; reads prefer the lowest server.", "download_load_s"),
    ("dws_server_upload_load_ratio", "Load score for upload placement, relative to the mean.", "upload_load"),
    ("dws_server_cpu_ratio", "CPU usage as a fraction of one core.", "cpu_share"),
    ("dws_server_last_heartbeat_age_seconds", "Time since the last heartbeat.", "last_beat_age_s"),
)
_SERVER_COUNTERS: Final = (
    ("dws_server_served_pages", "Pages, or chunks of large pages, that the server sent.", "served"),
    ("dws_server_failed_requests", "Page requests that failed on the server.", "failed"),
    ("dws_server_sent_bytes", "Page bytes that the server sent.", "bytes_sent"),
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


def exposition(
    status: ClusterStatus | None,
    stats: Sequence[NodeStatsAre],
    gateway: str,
    redirects: GatewayStats,
    certificate_end_s: float | None = None,
    buckets: Sequence[BucketSize] = (),
    certificates: Sequence[CertificateInfo] = (),
    backups: BackupHealth | None = None,
) -> bytes:
    """Render all metrics as Prometheus text. `status` is None if the balancer did not reply."""
    text = "1 if the balancer responded to this scrape."
    families = [
        GaugeMetricFamily("dws_balancer_up", text, float(status is not None)),
        *_gateway_metrics(gateway, redirects),
        *(_status_metrics(status, stats) if status is not None else ()),
        *_site_metrics(stats),
        *_bucket_metrics(buckets),
        *_node_metrics(stats),
        _certificate_metric(stats, gateway, certificate_end_s),
        *_host_certificate_metrics(certificates),
        *(_backup_metrics(backups) if backups else ()),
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
    states = GaugeMetricFamily("dws_host_certificate_state", text, labels=["host", "state", "cause"])
    text = "Unix time at which the host name's certificate expires."
    expiries = GaugeMetricFamily("dws_host_certificate_expiry_timestamp_seconds", text, labels=["host"])
    for info in infos:
        states.add_metric([info.host, info.state.value, info.cause], 1)
        if info.certificate is not None:
            expiries.add_metric([info.host], info.certificate.not_after)
    yield from (states, expiries)


def _backup_metrics(health: BackupHealth) -> Iterator[Metric]:
    """Yield the state and the times of the backups. Metrics may be public, so they include no text."""
    text = "1 for the current state of the cluster's backups, 0 for the other states."
    states = GaugeMetricFamily("dws_backup_state", text, labels=["state"])
    _add_states(states, [], BackupState, health.state)
    yield states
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


def _status_metrics(status: ClusterStatus, stats: Sequence[NodeStatsAre]) -> Iterator[Metric]:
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
        processes = GaugeMetricFamily("dws_app_group_processes", text, labels=["prefix", "group"])
        for group in status.app_groups:
            processes.add_metric([group.prefix, group.name], group.processes)
        yield processes


def _certificate_metric(stats: Sequence[NodeStatsAre], gateway: str, gateway_end_s: float | None) -> Metric:
    text = "Unix time at which the node's HTTPS certificate expires."
    family = GaugeMetricFamily("dws_certificate_end_timestamp_seconds", text, labels=["node"])
    names = [*(each.name for each in stats), gateway]
    ends = [*(each.counters.get(_CERTIFICATE_END) for each in stats), gateway_end_s]
    for label, end_s in zip(_unique(names), ends, strict=True):
        if end_s is not None:
            family.add_metric([label], end_s)
    return family


def _gateway_metrics(gateway: str, redirects: GatewayStats) -> Iterator[Metric]:
    text = "Time that the gateway took to redirect or serve a page request, including the lookup."
    times = HistogramMetricFamily("dws_gateway_redirect_seconds", text, labels=["gateway"])
    _add_times(times, [gateway], redirects.counts, redirects.total_s)
    yield times
    text = "Page requests that the gateway failed to redirect or serve."
    failed = CounterMetricFamily("dws_gateway_failed_redirects", text, labels=["gateway"])
    failed.add_metric([gateway], redirects.failures)
    yield failed


def _cluster_metrics(status: ClusterStatus) -> Iterator[Metric]:
    about = {"id": status.cluster.hex(), "policy": status.policy}
    yield InfoMetricFamily("dws_cluster", "The cluster's ID and load balancing policy.", about)
    for name, text, field in _CLUSTER_GAUGES:
        yield GaugeMetricFamily(name, text, getattr(status, field))
    text = "Number of pages and kept versions, grouped by how many copies they have on live servers."
    copies = GaugeMetricFamily("dws_pages_by_copies", text, labels=["copies"])
    for label, count in zip(_COPIES, status.page_copies, strict=True):
        copies.add_metric([label], count)
    yield copies
    refused_bytes = max([status.refused_bytes, *(server.refused_bytes for server in status.servers)])
    text = "Size of an upload that was recently refused for lack of space, or 0."
    yield GaugeMetricFamily("dws_refused_upload_bytes", text, refused_bytes)
    open_orders = status.counters.get("orders open", 0)
    yield GaugeMetricFamily("dws_open_orders", "Replica copies and deletions in progress.", open_orders)
    yield CounterMetricFamily("dws_looked_up_names", "Page names looked up at the balancer.", status.lookups)
    text = "Jobs sent over PUSH/PULL that tell a web server to copy pages from another."
    yield CounterMetricFamily("dws_backup_jobs_sent", text, status.backup_jobs_sent)


def _placement_metrics(status: ClusterStatus) -> Iterator[Metric]:
    apart = status.separation
    lacking = sum(max(0, page.wanted - page.copies) for page in status.hot)
    for name, text, value in (
        ("dws_too_near_pages", "Pages whose copies should be spread over failure domains.", apart.too_near),
        ("dws_too_near_bytes", "Total size of the pages in dws_too_near_pages.", apart.too_near_bytes),
        ("dws_hot_pages", "Hot (heavily requested) pages, excluding private ones.", len(status.hot)),
        ("dws_hot_missing_copies", "Extra copies of hot pages that are not created yet.", lacking),
    ):
        yield GaugeMetricFamily(name, text, value)
    text = "Bytes copied to spread replicas over failure domains."
    yield CounterMetricFamily("dws_separated_bytes", text, apart.copied_bytes)


def _balancer_metrics(balancers: Sequence[BalancerStatus], log_error: str) -> Iterator[Metric]:
    """Yield a gauge for whether etcd rejects writes and, if it does not, the metrics of each balancer."""
    text = "1 if the balancers' shared log (etcd) rejects writes, so that no balancer can lead."
    yield GaugeMetricFamily("dws_shared_log_trouble", text, float(bool(log_error)))
    if log_error:
        return
    text = "1 for the balancer's current state, 0 for the other states."
    states = GaugeMetricFamily("dws_balancer_state", text, labels=["balancer", "state"])
    text = "Metadata changes in etcd that this balancer has not applied yet."
    behind = GaugeMetricFamily("dws_balancer_behind_entries", text, labels=["balancer"])
    text = "Time since the leading balancer last heard from this balancer."
    silence = GaugeMetricFamily("dws_balancer_last_heard_age_seconds", text, labels=["balancer"])
    # If two balancers have the same name, the reachable one gets the label without a suffix.
    balancers = sorted(balancers, key=lambda each: each.state == AWAY)
    for label, each in zip(_unique(each.name for each in balancers), balancers, strict=True):
        _add_states(states, [label], _BALANCER_STATES, each.state)
        behind.add_metric([label], each.behind)
        silence.add_metric([label], each.heard_age_s)
    yield from (states, behind, silence)


def _etcd_metrics(members: Sequence[EtcdMemberStatus]) -> Iterator[Metric]:
    text = "Number of further etcd members that can fail before the cluster stops."
    yield GaugeMetricFamily("dws_etcd_spare_members", text, spare_failures(members))
    text = "1 for the etcd member's current state, 0 for the other states."
    states = GaugeMetricFamily("dws_etcd_member_state", text, labels=["member", "state"])
    sizes = GaugeMetricFamily("dws_etcd_size_bytes", "Size of the member's database.", labels=["member"])
    quotas = GaugeMetricFamily("dws_etcd_quota_bytes", "Size at which the member is full.", labels=["member"])
    for label, each in zip(_unique(each.name for each in members), members, strict=True):
        _add_states(states, [label], MemberState, each.state)
        sizes.add_metric([label], each.size_bytes)
        if each.quota_bytes:
            quotas.add_metric([label], each.quota_bytes)
    yield from (states, sizes, quotas)


def _front_end_metrics(front_ends: Sequence[FrontEndStatus]) -> Iterator[Metric]:
    labels = ["front_end", "role", "machine", "url"]
    text = "1 for the current state of the gateway or console, 0 for the other states."
    states = GaugeMetricFamily("dws_front_end_state", text, labels=[*labels, "state"])
    versions = InfoMetricFamily("dws_front_end", "The dws version of the gateway or console.", labels=labels)
    for each in front_ends:
        names = [each.name, each.role, each.host, each.url]
        _add_states(states, names, _FRONT_END_STATES, each.health)
        versions.add_metric(names, {"version": each.dws_version})
    yield from (states, versions)


def _server_metrics(servers: Sequence[ServerStatus], stats: Sequence[NodeStatsAre]) -> Iterator[Metric]:
    named = list(zip(_unique(server.name for server in servers), servers, strict=True))
    states = GaugeMetricFamily(
        "dws_server_state", "1 for the server's current state, otherwise 0.", labels=["server", "state"]
    )
    places = InfoMetricFamily("dws_server", "The server's place (failure domain).", labels=["server"])
    for label, server in named:
        _add_states(states, [label], _STATES, server.state)
        places.add_metric([label], {"place": server.place})
    yield from (states, places)
    for name, text, field in _SERVER_GAUGES:
        gauge = GaugeMetricFamily(name, text, labels=["server"])
        for label, server in named:
            value = getattr(server, field)
            # A negative value means that the server is not eligible for selection, or is not filling.
            if isfinite(value) and value >= 0:
                gauge.add_metric([label], value)
        yield gauge
    for name, text, field in _SERVER_COUNTERS:
        counter = CounterMetricFamily(name, text, labels=["server"])
        for label, server in named:
            counter.add_metric([label], getattr(server, field))
        yield counter
    text = "The server's response time for page requests."
    times = HistogramMetricFamily("dws_server_response_seconds", text, labels=["server"])
    for label, each in zip(_unique(each.name for each in stats), stats, strict=True):
        _add_times(times, [label], each.response, each.counters.get("response s"))
    yield times


def _pair_metric(pairs: Sequence[SilentPair]) -> Metric:
    """Return the metric for pairs of servers that cannot reach each other. Healthy pairs (n²) are omitted."""
    text = "Time since the server got a reply from the other server, although the balancer reaches both."
    silence = GaugeMetricFamily("dws_pair_silence_seconds", text, labels=["server", "other"])
    for names, age_s in {(pair.server, pair.other): pair.age_s for pair in pairs}.items():
        silence.add_metric(names, age_s)
    return silence


def _app_metrics(apps: Sequence[AppStatus]) -> Iterator[Metric]:
    """Yield app metrics per process. A sum per app would decrease when a process exits, breaking counters."""
    labels = ["app", "prefix", "process"]
    # A restarted process may reuse the address of a dead one. The live process takes precedence.
    processes = {
        (each.name, each.prefix, each.endpoint): each
        for each in sorted(apps, key=lambda each: each.state != DEAD)
    }
    text = "1 for the app process's current state, 0 for the other states."
    states = GaugeMetricFamily("dws_app_state", text, labels=[*labels, "state"])
    text = "Time until the app process started its response."
    times = HistogramMetricFamily("dws_app_response_seconds", text, labels=labels)
    for names, each in processes.items():
        _add_states(states, names, _APP_STATES, each.state)
        _add_times(times, names, each.response, each.response_s)
    yield from (states, times)
    for kind, families in ((GaugeMetricFamily, _APP_GAUGES), (CounterMetricFamily, _APP_COUNTERS)):
        for name, text, field in families:
            family: Any = kind(name, text, labels=labels)
            for names, each in processes.items():
                family.add_metric(names, getattr(each, field))
            yield family


def _site_metrics(stats: Sequence[NodeStatsAre]) -> Iterator[Metric]:
    """Yield each site's traffic per web server. A sum would decrease when one restarts, breaking counters."""
    labels = ["site", "server"]
    text = "HTTP requests for the site's pages. Each is counted at one web server."
    requests = CounterMetricFamily("dws_site_requests", text, labels=labels)
    sent = CounterMetricFamily("dws_site_sent_bytes", "Response body bytes of those requests.", labels=labels)
    for server, each in zip(_unique(each.name for each in stats), stats, strict=True):
        for site, count, size_bytes in each.sites or ():
            requests.add_metric([site, server], count)
            sent.add_metric([site, server], size_bytes)
    yield from (requests, sent)


def _bucket_metrics(buckets: Sequence[BucketSize]) -> Iterator[Metric]:
    text = "Bytes that count towards the bucket's quota."
    sizes = GaugeMetricFamily("dws_bucket_size_bytes", text, labels=["bucket"])
    quotas = GaugeMetricFamily("dws_bucket_quota_bytes", "The bucket's quota, if any.", labels=["bucket"])
    text = "Number of replaced and removed versions that the bucket keeps."
    versions = GaugeMetricFamily("dws_bucket_kept_versions", text, labels=["bucket"])
    text = "Size of the bucket's kept versions, which is part of dws_bucket_size_bytes."
    kept = GaugeMetricFamily("dws_bucket_kept_bytes", text, labels=["bucket"])
    for bucket in buckets:
        versions.add_metric([bucket.name], bucket.kept_versions)
        kept.add_metric([bucket.name], bucket.kept_bytes)
        sizes.add_metric([bucket.name], bucket.size_bytes)
        if bucket.quota_bytes:
            quotas.add_metric([bucket.name], bucket.quota_bytes)
    yield from (sizes, quotas, versions, kept)


def _node_metrics(stats: Sequence[NodeStatsAre]) -> Iterator[Metric]:
    named = list(zip(_unique(each.name for each in stats), stats, strict=True))
    for key, (name, text, factor, is_counter) in _PROCESS.items():
        family: Any = (CounterMetricFamily if is_counter else GaugeMetricFamily)(name, text, labels=["node"])
        for label, each in named:
            if key in each.counters:
                family.add_metric([label], each.counters[key] * factor)
        yield family
    text = "Events counted by each node, such as refused requests, malformed frames and retries."
    events = CounterMetricFamily("dws_node_events", text, labels=["node", "event"])
    for label, each in named:
        kinds = [key for key in each.counters if key not in _NOT_EVENTS]
        for key in kinds[:_EVENTS_MAX]:
            events.add_metric([label, key], each.counters[key])
    yield events


def _add_states(family: GaugeMetricFamily, labels: Sequence[str], known: Iterable[str], current: str) -> None:
    """Add one series per state, with the value 1 for the current state and 0 for the others."""
    for state in dict.fromkeys([*known, current]):
        family.add_metric([*labels, state], float(state == current))


def _add_times(
    family: HistogramMetricFamily, labels: Sequence[str], counts: Sequence[int], total_s: float | None
) -> None:
    """Add a histogram of response times, unless it is from a version with other buckets."""
    if len(counts) == len(RESPONSE_BOUNDS_S) + 1:
        family.add_metric(labels, cumulative(RESPONSE_BOUNDS_S, counts), total_s)


def _unique(names: Iterable[str]) -> list[str]:
    """Add a suffix to duplicate names, because duplicate labels would invalidate the whole scrape."""
    labels: dict[str, None] = {}
    for name in names:
        label, number = name, 2
        while label in labels:
            label, number = f"{name} #{number}", number + 1
        labels[label] = None
    return list(labels)
