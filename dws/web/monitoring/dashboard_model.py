"""The dashboard's data model: rates, percentiles and five minutes of history, computed from cluster polls.

It does no I/O and takes times as arguments. Counters only increase while a node runs, so a decrease means
that the node restarted and counts from zero. The first sample from a node contributes nothing.
"""

import re
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from math import isfinite
from typing import Any, Final

from dws.doctor.rules.app_summary import AppSummary, summarize_apps
from dws.protocol.messages import (
    ALIVE,
    ClusterStatus,
    FrontEndStatus,
    NodeStatsAre,
    RecentChoice,
)
from dws.protocol.names import format_version, kind_of
from dws.protocol.response_times import BUCKETS, quantile, sum_histograms

HISTORY: Final = 300
"""The number of history points kept: five minutes at one point per second."""
#: Rates and charted percentiles are averaged over enough polls to cover this time. Servers report once a
#: second, so a single second may contain no report or two.
_WINDOW_S: Final = 2.5
#: The polls over which the percentiles shown as numbers are computed.
_LONG_WINDOW: Final = 10
_HOT_MAX: Final = 10
_CHOICES_MAX: Final = 8
_CANDIDATES_MAX: Final = 4
_SERVERS_MAX: Final = 100
_FRONT_ENDS_MAX: Final = 20
_APPS_MAX: Final = 50
_TEXT_MAX: Final = 160

Counts = list[int]

#: The values of one history point, in order. Unknown values are None.
FIELDS: Final = (
    "t", "served", "lookups", "redirects", "failed", "p50", "p95", "p99", "redirect_p50", "redirect_p99",
)  # fmt: skip


def increase(before: int | None, now: int) -> int:
    """Return the increase of a counter since its previous sample, allowing for a reset."""
    if before is None:
        return 0
    return now - before if now >= before else now


def increases(before: Sequence[int] | None, now: Sequence[int]) -> Counts:
    """Return each histogram bucket's increase. If any has decreased, the node restarted: return `now`."""
    if before is None or len(before) != len(now):
        return [0] * len(now)
    if any(new < old for old, new in zip(before, now, strict=True)):
        return list(now)
    return [new - old for old, new in zip(before, now, strict=True)]


class _AppCounts:
    def __init__(self) -> None:
        self.served = 0
        self.failed = 0
        self.response: Counts = [0] * BUCKETS


class _Interval:
    """The traffic between two consecutive polls of the cluster: request counts and response times."""

    def __init__(self, span_s: float) -> None:
        self.span_s = span_s
        self.served: dict[int, int] = {}
        self.failed = 0
        self.lookups = 0
        self.redirects = 0
        self.response: Counts = [0] * BUCKETS
        self.redirect_times: Counts = [0] * BUCKETS
        self.apps: dict[tuple[str, str], _AppCounts] = {}
        """The response counts of each hosted app, keyed by (URL prefix, name)."""


class DashboardModel:
    """`url_of` returns the address at which visitors get a file, or "" to show only the file's name."""

    def __init__(self, gateway: str, url_of: Callable[[str], str] = lambda name: "") -> None:
        self.gateway = gateway
        self._url_of = url_of
        self.points: deque[list[Any]] = deque(maxlen=HISTORY)
        """The chart history, oldest first: one list of metric values per poll, in the order of FIELDS."""
        self.status: ClusterStatus | None = None
        self.taken_at = 0.0
        self.error = ""
        self._steps: deque[_Interval] = deque(maxlen=_LONG_WINDOW)
        self._served: dict[tuple[int, int], tuple[int, int]] = {}  # (number, incarnation) → served, failed
        self._lookups: tuple[int, int] | None = None  # epoch, names looked up
        self._redirects: tuple[int, int, Counts] | None = None
        self._apps: dict[tuple[str, str], tuple[int, int, Counts]] = {}  # (endpoint, name) → its counts
        self._response: dict[str, Counts] = {}
        self._hot: dict[str, NodeStatsAre] = {}

    def add_poll(
        self,
        status: ClusterStatus,
        stats: Iterable[NodeStatsAre],
        redirects: Sequence[int],
        failed_redirects: int,
        now: float,
    ) -> None:
        """Add the cluster status from one poll to the dashboard history. `stats` may omit some servers."""
        step = _Interval(max(1e-3, now - self.taken_at) if self.status else 0.0)
        self._count_servers(status, step)
        self._count_apps(status, step)
        looked_up = self._lookups[1] if self._lookups and self._lookups[0] == status.epoch else None
        step.lookups = increase(looked_up, status.lookups)
        self._lookups = (status.epoch, status.lookups)
        self._count_redirects(redirects, failed_redirects, step)
        for each in stats:
            step.response = sum_histograms(
                [step.response, increases(self._response.get(each.name), each.response)]
            )
            self._response[each.name] = list(each.response)
            if each.hot or each.hot_last:
                self._hot[each.name] = each
        present = {server.name for server in status.servers}
        self._response = {name: counts for name, counts in self._response.items() if name in present}
        self._hot = {name: each for name, each in self._hot.items() if name in present}
        self.status, self.taken_at, self.error = status, now, ""
        if step.span_s:
            self._steps.append(step)
            self.points.append([round(now, 1), *self._figures(self._recent())])

    def add_failure(self, error: str, now: float) -> None:
        """Record a failed poll of the cluster as a gap in the dashboard's charts."""
        self.error = error[:_TEXT_MAX]
        self._steps.clear()
        self.points.append([round(now, 1), *[None] * (len(FIELDS) - 1)])

    def _count_servers(self, status: ClusterStatus, step: _Interval) -> None:
        counted = {}
        for server in status.servers:
            run_id = (server.number, server.incarnation)
            served, failed = self._served.get(run_id, (None, None))
            step.served[server.number] = increase(served, server.served)
            step.failed += increase(failed, server.failed)
            counted[run_id] = (server.served, server.failed)
        self._served = counted

    def _count_apps(self, status: ClusterStatus, step: _Interval) -> None:
        counted = {}
        for each in status.apps:
            served, failed, response = self._apps.get((each.endpoint, each.name), (None, None, None))
            counts = step.apps.setdefault((each.prefix, each.name), _AppCounts())
            counts.served += increase(served, each.served)
            counts.failed += increase(failed, each.failed)
            counts.response = sum_histograms([counts.response, increases(response, each.response)])
            counted[each.endpoint, each.name] = (each.served, each.failed, each.response)
        self._apps = counted

    def _count_redirects(self, redirects: Sequence[int], failed: int, step: _Interval) -> None:
        total = sum(redirects)
        before = self._redirects or (None, None, None)
        step.redirects = increase(before[0], total)
        step.failed += increase(before[1], failed)
        step.redirect_times = increases(before[2], redirects)
        self._redirects = (total, failed, list(redirects))

    def _recent(self) -> list[_Interval]:
        """Return the fewest of the latest intervals that cover _WINDOW_S."""
        steps = list(self._steps)
        while sum(step.span_s for step in steps[1:]) >= _WINDOW_S:
            del steps[0]
        return steps

    def _figures(self, timed: Sequence[_Interval]) -> list[float | None]:
        """Return the values of FIELDS after the time: the current rates, and the percentiles of `timed`."""
        response = sum_histograms(step.response for step in timed)
        redirect = sum_histograms(step.redirect_times for step in timed)
        times = [quantile(response, share) for share in (0.5, 0.95, 0.99)]
        times += [quantile(redirect, share) for share in (0.5, 0.99)]
        return [*self._rates(self._recent()), *map(_rounded, times)]

    @staticmethod
    def _rates(steps: Sequence[_Interval]) -> list[float]:
        """Return per-second rates: pages served, page lookups at the balancer, redirects and failures."""
        span_s = sum(step.span_s for step in steps) or 1.0
        totals = (
            sum(sum(step.served.values()) for step in steps),
            sum(step.lookups for step in steps),
            sum(step.redirects for step in steps),
            sum(step.failed for step in steps),
        )
        return [round(total / span_s, 2) for total in totals]

    def feed(self, now: float, servers_max: int = _SERVERS_MAX, rows_max: int = _HOT_MAX) -> dict[str, Any]:
        """Return the JSON-ready cluster summary for one live update of the dashboard, with long texts cut."""
        status = self.status
        base = {
            "gateway": _truncate(self.gateway),
            "error": self.error,
            "point": self.points[-1] if self.points else None,
        }
        if status is None:
            return base | {"age": None}
        choices = [each for each in status.choices if kind_of(each.name).is_listed]
        failures = [it for each in status.front_ends for it in each.failures]
        return base | {
            "age": round(max(0.0, now - self.taken_at), 1),
            "cluster": self._cluster(status),
            "now": dict(zip(FIELDS[1:], self._figures(self._steps), strict=True)),
            "servers": self._servers(status, servers_max),
            "servers_total": len(status.servers),
            **self._app_rows(status, min(servers_max, _APPS_MAX)),
            "front_ends": _front_ends(status.front_ends, min(servers_max, _FRONT_ENDS_MAX)),
            "failing": [_truncate(f"{it.name}: {it.text}") for it in failures[:rows_max]],
            "front_ends_total": len(status.front_ends),
            "choices": [_choice(each) for each in choices[: min(_CHOICES_MAX, rows_max)]],
            "hot": self.hot()[:rows_max],
        }

    @staticmethod
    def _cluster(status: ClusterStatus) -> dict[str, Any]:
        return {
            "id": status.cluster.hex()[:8],
            "epoch": status.epoch,
            "policy": _truncate(status.policy),
            "copies": status.copies,
            "pages": status.pages,
            "bytes": status.bytes_visible,
            "kept_versions": status.kept_versions,
            "kept_bytes": status.kept_bytes,
            "page_copies": list(status.page_copies),
            "open_batches": status.open_batches,
            "orders": status.counters.get("orders open", 0),
            "garbage": status.garbage,
            "too_near": status.separation.too_near,
            "too_near_left": _rounded(status.separation.left_s) if status.separation.left_s >= 0 else None,
            "too_near_waits": _truncate(status.separation.text),
            "hot_pages": len(status.hot),
            "uptime": round(status.uptime_s),
            "states": Counter(_truncate(server.state) for server in status.servers),
            "balancers": [
                {
                    "name": _truncate(each.name),
                    "at": _truncate(each.endpoint),
                    "state": _truncate(each.state),
                    "behind": each.behind,
                    "silent": _rounded(each.heard_age_s),
                }
                for each in status.balancers
            ],
            "log": _truncate(status.log),
        }

    def _servers(self, status: ClusterStatus, servers_max: int) -> list[dict[str, Any]]:
        """Return the dashboard's server table. If too long, keep unhealthy servers, then the busiest."""
        steps = list(self._steps)
        short = self._recent()
        span_s = sum(step.span_s for step in short) or 1.0
        recent = {s.number: sum(step.served.get(s.number, 0) for step in short) for s in status.servers}
        longer = {s.number: sum(step.served.get(s.number, 0) for step in steps) for s in status.servers}
        total = sum(longer.values())
        silent = {pair.server: f"no reply from {pair.other}" for pair in status.pairs}
        servers = status.servers
        if len(servers) > servers_max:
            servers = sorted(servers, key=lambda s: (s.state == "alive", -longer[s.number]))[:servers_max]
        return [
            {
                "name": _truncate(server.name),
                "state": _truncate(server.state),
                "place": _truncate(server.place),
                "http": server.http_endpoint if len(server.http_endpoint) <= 2 * _TEXT_MAX else "",
                "load": _rounded(server.download_load_s) if 0 <= server.download_load_s < 1e6 else None,
                "rate": round(recent[server.number] / span_s, 2),
                "share": round(longer[server.number] / total, 4) if total else None,
                "stored": server.bytes_stored,
                "metadata": server.metadata_bytes,
                "free": server.bytes_free,
                "pages": server.pages,
                "waiting": server.waiting,
                "cpu": round(server.cpu_share, 3) if isfinite(server.cpu_share) else 0,
                "silent": round(server.last_beat_age_s, 1) if isfinite(server.last_beat_age_s) else None,
                "note": _truncate("; ".join(filter(None, (silent.get(server.name), server.note)))),
            }
            for server in sorted(servers, key=lambda s: (_by_name(s.name), s.number))
        ]

    def _app_rows(self, status: ClusterStatus, apps_max: int) -> dict[str, Any]:
        """Return the dashboard's app table. If it is too long, keep unhealthy apps, then the busiest."""
        apps = summarize_apps(status.apps)
        listed = apps
        if len(apps) > apps_max:
            listed = sorted(apps, key=lambda app: (list(app.states) == [ALIVE], -app.busy))[:apps_max]
        return {"apps": [self._app(app) for app in listed], "apps_total": len(apps)}

    def _app(self, app: AppSummary) -> dict[str, Any]:
        nothing = _AppCounts()
        steps = [step.apps.get((app.prefix, app.name), nothing) for step in self._steps]
        recent = self._recent()
        span_s = sum(step.span_s for step in recent) or 1.0
        latest = steps[len(steps) - len(recent) :]
        response = sum_histograms(each.response for each in steps)
        return {
            "name": _truncate(app.name),
            "app": _truncate(app.app),
            "prefix": _truncate(app.prefix),
            "states": {_truncate(state): count for state, count in app.states.items()},
            "busy": app.busy,
            "room": app.room,
            "rate": round(sum(each.served for each in latest) / span_s, 2),
            "failed": round(sum(each.failed for each in latest) / span_s, 2),
            "p50": _rounded(quantile(response, 0.5)),
            "p99": _rounded(quantile(response, 0.99)),
            "cpu": round(app.cpu_share, 3) if isfinite(app.cpu_share) else 0,
            "note": _truncate(app.text),
        }

    def hot(self) -> list[dict[str, Any]]:
        """Return the cluster's most requested files in the last two statistics periods.

        Pages whose traffic earns them extra replicas come first, with current and target copy counts.
        """
        copies = {page.name: (page.copies, page.wanted) for page in self.status.hot} if self.status else {}
        visits, sent_bytes, servers = Counter[str](), Counter[str](), Counter[str]()
        for each in self._hot.values():
            pages = [*each.hot, *each.hot_last]
            servers.update({name for name, _, _ in pages})
            for name, count, size_bytes in pages:
                visits[name] += count
                sent_bytes[name] += size_bytes
        files = (name for name in {*copies, *visits} if kind_of(name).is_listed)
        ranked = sorted(files, key=lambda name: (name not in copies, -visits[name], name))
        return [
            {"name": _truncate(it), "visits": visits[it], "bytes": sent_bytes[it], "servers": servers[it]}
            | ({"copies": copies[it]} if it in copies else {})
            | ({"url": _truncate(url)} if (url := self._url_of(it)) else {})
            for it in ranked[:_HOT_MAX]
        ]


def _front_ends(front_ends: list[FrontEndStatus], rows_max: int) -> list[dict[str, Any]]:
    """Return the dashboard's table of gateways and consoles, with the unhealthy ones first."""
    return [
        {
            "name": _truncate(each.name),
            "at": _truncate(f"{each.url} on {each.host}"),
            "state": _truncate(each.health),
            "note": _truncate(each.trouble),
            "serves": _truncate(", ".join(each.services)),
            "version": _truncate(each.dws_version),
            "silent": _rounded(each.last_beat_age_s),
        }
        for each in sorted(front_ends, key=lambda each: each.health == ALIVE)[:rows_max]
    ]


def _choice(choice: RecentChoice) -> dict[str, Any]:
    return {
        "age": round(choice.age_s, 1),
        "name": _truncate(choice.name),
        "version": format_version(choice.version),
        "chosen": _truncate(choice.chosen),
        "candidates": [
            (_truncate(name), _rounded(load)) for name, load in choice.candidates[:_CANDIDATES_MAX]
        ],
        "reason": _truncate(choice.reason),
    }


def _by_name(name: str) -> list[tuple[str, int]]:
    """Return a natural sort key, so that web-2 sorts before web-10."""
    parts = re.findall(r"([^0-9]*)([0-9]{0,18})", name[:_TEXT_MAX])
    return [(text, int(digits or 0)) for text, digits in parts]


def _truncate(text: str) -> str:
    return text if len(text) <= _TEXT_MAX else text[: _TEXT_MAX - 1] + "…"


def _rounded(seconds: float | None) -> float | None:
    """Round to four significant digits, which keeps events small."""
    if seconds is None or not isfinite(seconds):
        return None
    return float(f"{seconds:.4g}")
