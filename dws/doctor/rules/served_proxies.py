"""The `dws doctor` rule for the upstreams of `dws serve proxy`."""

from collections.abc import Iterator

from dws.doctor.rules.findings import Finding, notice, problem
from dws.protocol.messages import DEAD, AppStatus, ClusterStatus, is_upstream


def failing_proxies(status: ClusterStatus) -> list[AppStatus]:
    """Return the proxy processes whose upstream is down, except those that conflict with another app."""
    live = [it for it in status.apps if it.state != DEAD and not it.draining]
    taken = {(it.prefix, it.group) for it in live if not (it.text or is_upstream(it.app))}
    groups = {(it.prefix, it.name) for it in status.app_groups}
    grouped = {prefix for prefix, _ in groups}

    def has_place(it: AppStatus) -> bool:
        is_known = (it.prefix, it.group) in groups if it.group else it.prefix not in grouped
        return is_known and (it.prefix, it.group) not in taken

    return [it for it in live if it.text and is_upstream(it.app) and has_place(it)]


def served_proxy_findings(status: ClusterStatus) -> Iterator[Finding]:
    """Yield one finding for each prefix with failing upstreams. It is a problem if no other one serves."""
    serving = {it.prefix for it in status.apps if it.state != DEAD and not (it.text or it.draining)}
    causes: dict[str, set[str]] = {}
    for it in failing_proxies(status):
        causes.setdefault(it.prefix, set()).add(f"{it.name} ({it.app}): {it.text}")
    remedy = "start the application, or read its log; it gets requests again as soon as it responds"
    for prefix, texts in sorted(causes.items()):
        cause = "; ".join(sorted(texts))
        if prefix in serving:
            yield notice("app-upstream-down", prefix, f"some of its upstreams are down: {cause}", remedy)
        else:
            yield problem("app-down", prefix, f"has no healthy upstream, so requests fail: {cause}", remedy)
