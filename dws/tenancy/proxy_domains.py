"""How proxies share a domain with a site and with passwords. No domain changes its purpose silently."""

import shlex
from collections.abc import Iterator

from msgspec.structs import replace

from dws.errors import Refused
from dws.protocol.limits import PROXIES_MAX
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import host_and_path
from dws.tenancy.records import Domain, Proxy, SitePassword
from dws.tenancy.records.proxies import domain_scope


def domain_for(config: ClusterConfig, proxy: Proxy) -> Domain:
    """Return the existing or new domain of a new proxy. Raises Refused if the proxy would displace a site."""
    if (count := sum(map(len, config.proxies.values()))) >= PROXIES_MAX:
        raise Refused(
            f"the cluster has {count} proxies (limit: {PROXIES_MAX}); remove one with `dws proxy rm`"
        )
    host, domain = shlex.quote(proxy.host), config.domain_of(proxy.host)
    if domain and domain.host == proxy.host:
        if domain.is_for_proxies or (domain.prefix and proxy.path):
            return domain
        advice = f"to replace it, first run `dws domain rm {host}`"
        if others := config.proxies.get(domain.host):
            advice += f", which also removes the proxies {', '.join(it.name for it in others)}"
        if domain.prefix and any(_overlap(it, domain.prefix) for it, _ in config.passwords):
            advice += (
                f". The passwords of its folder do not move: set new ones with `dws password set {host}`"
            )
        if domain.prefix:
            advice += f". To keep the site, give the proxy a path, such as {proxy.host}/app"
        raise Refused(f"the domain {proxy.host} already leads to {domain.target}; {advice}")
    if domain and proxy.path and (domain.prefix or domain.is_for_proxies):
        to = f"--to {shlex.quote(domain.prefix)}"
        command = f"domain add {host} {to}" if domain.prefix else f"proxy add {host} UPSTREAM"
        raise Refused(
            f"{proxy.host} is served by the wildcard {domain.host}, which would stop serving its other paths;"
            f" first give it a domain of its own with `dws {command}`"
        )
    return Domain(proxy.host, created_at=proxy.created_at, is_for_proxies=True)


def _overlap(first: str, second: str) -> bool:
    return first.startswith(second) or second.startswith(first)


def check_may_get_folder(config: ClusterConfig, host: str, prefix: str) -> None:
    """Raise Refused if a domain that has only proxies cannot also serve the folder `prefix`."""
    quoted = shlex.quote(host)
    if any(not it.path for it in config.proxies.get(host, ())):
        advice = f"remove it first with `dws proxy rm {quoted}`"
        raise Refused(f"a proxy answers all requests for {host}; {advice}")
    if any(it.startswith(domain_scope(host)) for it, _ in config.passwords):
        raise Refused(
            f"the passwords of {host} would stop protecting its proxies, because a site has those of its"
            f" folder; set them below {prefix} with `dws password set`, then remove the old ones with"
            f" `dws password rm {quoted}[/PATH]`"
        )


def password_prefix(domain: Domain, path: str) -> str:
    """Return the prefix whose passwords protect a URL path, which has no trailing slash."""
    return f"{domain.prefix[:-1]}{path}/" if domain.prefix else domain_scope(domain.host, path)


def early_passwords(config: ClusterConfig, domain: Domain, proxy: Proxy) -> Iterator[SitePassword]:
    """Yield the passwords that were set for `HOST/PATH` while that still meant a folder, for the new proxy.

    A prefix that has passwords of its own gets no further users.
    """
    for (prefix, previews), setting in config.passwords.items():
        host, path = host_and_path(prefix[1:])
        if previews or host != domain.host:
            continue
        target = password_prefix(domain, path)
        is_meant = f"{path}/".startswith(f"{proxy.path}/") or domain.host not in config.domains
        if is_meant and (target, False) not in config.passwords:
            yield from (replace(it, prefix=target, set_at=proxy.created_at) for it in setting.users.values())
