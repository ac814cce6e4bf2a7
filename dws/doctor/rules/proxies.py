"""The `dws doctor` rules for the proxies of domains. They present the gateways' verdicts."""

import shlex
from collections.abc import Iterator

from dws.doctor.rules.findings import Finding, notice, problem
from dws.protocol.messages import DOWN, FORBIDDEN, ClusterStatus
from dws.routing.rules import RuleProxy, rule_proxies
from dws.tenancy.config import ClusterConfig
from dws.tenancy.proxy_health import ProxyInfo, UpstreamInfo, proxy_info, proxy_infos
from dws.tenancy.records import Proxy


def proxy_findings(config: ClusterConfig, status: ClusterStatus) -> Iterator[Finding]:
    """Yield a problem for each proxy that some gateway cannot serve, and notices for lesser faults."""
    of_rules = (proxy_info(it, status) for it in rule_proxies(config.domains.values()))
    for info in (*proxy_infos(config, status), *{it.name: it for it in of_rules}.values()):
        if failing := [it for it in info.upstreams if it.state in (DOWN, FORBIDDEN)]:
            yield _unhealthy(info, failing)
    for proxy in config.in_use(Proxy):
        if proxy.host not in config.proxies:
            text = f"the proxy has no effect, because its domain {proxy.host} was removed or replaced"
            add = shlex.join(["dws", "proxy", "add", proxy.name, *(it.url for it in proxy.upstreams)])
            remedy = f"add it again with `{add}`, or remove it: dws proxy rm {shlex.quote(proxy.name)}"
            yield notice("proxy-unused", proxy.name, text, remedy)


def _unhealthy(info: ProxyInfo, failing: list[UpstreamInfo]) -> Finding:
    causes = "; ".join(f"{it.upstream.label} ({it.text or it.state})" for it in failing)
    change = f"dws proxy set {shlex.quote(info.name)} UPSTREAM"
    if isinstance(info.proxy, RuleProxy):
        change = f"change the rule of {info.proxy.host}, and run `dws apply`"
    if all(it.state == FORBIDDEN for it in failing):
        remedy = f"dws refuses that address, so give the application's own: {change}"
    else:
        remedy = (
            "check that the application runs and that the gateways can reach it; it is used again as soon as"
            f" it responds. If it has moved: {change}"
        )
    if not info.is_down:
        text = f"the proxy cannot use {len(failing)} of its {len(info.upstreams)} upstreams: {causes}"
        return notice("proxy-degraded", info.name, text, remedy)
    gateways = f"gateway{'s' * (len(info.down_at) > 1)} {', '.join(sorted(info.down_at))}"
    text = f"the proxy has no healthy upstream, so its requests fail at the {gateways}: {causes}"
    return problem("proxy-down", info.name, text, remedy)
