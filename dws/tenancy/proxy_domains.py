"""How proxies share a domain with a site and with passwords. No domain changes its purpose silently."""

import re
import shlex
from collections.abc import Iterator

from msgspec.structs import replace

from dws.errors import BadName, Refused
from dws.protocol.limits import PROXIES_MAX
from dws.protocol.names import folders_above
from dws.tenancy.config import ClusterConfig, top_folder
from dws.tenancy.passwords import checked_prefix
from dws.tenancy.proxies import checked_name
from dws.tenancy.records import ROOT, Domain, Proxy, SitePassword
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


def check_keeps_protection(config: ClusterConfig, removed: Domain, proxy: Proxy) -> None:
    """Raise Refused if a proxy without passwords would follow a removed domain whose folder has some."""
    if not removed.prefix or _has_passwords(config, proxy.host):
        return
    covered = password_prefix(removed, proxy.path)
    for prefix, previews in config.passwords:
        if prefix != ROOT and not previews and _overlap(prefix, covered):
            raise Refused(
                f"the passwords of {prefix} protected {proxy.host}, but would not protect the proxy; first"
                f" run `dws password set {shlex.quote(proxy.name)} USER`. If the proxy is meant to be public,"
                " remove that password after you have added the proxy"
            )


def _overlap(first: str, second: str) -> bool:
    """Return True if one of two prefixes contains the other."""
    return first.startswith(second) or second.startswith(first)


def check_no_upstream(host: str, prefix: str) -> None:
    """Raise BadName if the folder for a domain is really the address of a server."""
    if re.fullmatch(r"(?i)(https?://|unix:).*|[^/]*:\d+/?", address := prefix.strip()):
        command = shlex.join(["dws", "proxy", "add", host, address[:300]])
        raise BadName(
            f"{address[:80]!r} is a URL or a server's address, not a folder; to pass the requests to that"
            f" server, run `{command}`. To send visitors there, use --redirect-to"
        )


def check_may_get_folder(config: ClusterConfig, host: str, prefix: str) -> None:
    """Raise Refused if a domain that has only proxies cannot also serve the folder `prefix`."""
    quoted = shlex.quote(host)
    if any(not it.path for it in config.proxies.get(host, ())):
        advice = f"remove it first with `dws proxy rm {quoted}`"
        raise Refused(f"a proxy answers all requests for {host}; {advice}")
    if _has_passwords(config, host):
        raise Refused(
            f"the passwords of {host} would stop protecting its proxies, because a site has those of its"
            f" folder; set them below {prefix} with `dws password set`, then remove the old ones with"
            f" `dws password rm {quoted}[/PATH]`"
        )


def password_prefix(domain: Domain, path: str) -> str:
    """Return the prefix whose passwords protect a URL path, which has no trailing slash."""
    return f"{domain.prefix[:-1]}{path}/" if domain.prefix else domain_scope(domain.host, path)


def covers_proxy(config: ClusterConfig, prefix: str) -> bool:
    """Return True if a stored prefix covers a proxy, or a part of one."""
    proxies = (it for each in config.proxies.values() for it in each)
    return any(_overlap(prefix, password_prefix(config.domains[it.host], it.path)) for it in proxies)


def resolved_prefix(config: ClusterConfig, text: str, *, is_removal: bool = False) -> str:
    """Return the stored prefix for the target of a password: a folder, or HOST/PATH of a domain with proxies.

    A domain's passwords outlast its proxies, so they can still be changed, and removed from a site's domain.
    """
    host, path = _host_and_path(text)
    if not host or not (host in config.proxies or _has_passwords(config, host)):
        return checked_prefix(text)
    domain, scope = config.domains.get(host), domain_scope(host, path)
    if domain is None or (is_removal and (scope, False) in config.passwords):
        return scope
    return password_prefix(domain, path)


def check_target(text: str) -> None:
    """Raise BadName unless the target of a password could be a folder or the name of a proxy."""
    if not _host_and_path(text)[0]:
        checked_prefix(text)


def _host_and_path(text: str) -> tuple[str, str]:
    """Split `HOST/PATH` as the name of a proxy. Return two empty strings for any other text."""
    try:
        return checked_name(text)
    except BadName:
        return "", ""


def _has_passwords(config: ClusterConfig, host: str) -> bool:
    return any(it.startswith(domain_scope(host)) for it, _ in config.passwords)


def early_passwords(config: ClusterConfig, domain: Domain, proxy: Proxy) -> Iterator[SitePassword]:
    """Yield the passwords that were set for `HOST/PATH` while that still meant a folder, for the new proxy.

    A prefix that has passwords gets no further users, and a bucket's users never replace outer passwords.
    """
    for (prefix, previews), setting in config.passwords.items():
        host, path = _host_and_path(prefix[1:])
        if previews or host != domain.host:
            continue
        target = password_prefix(domain, path)
        is_meant = f"{path}/".startswith(f"{proxy.path}/") or domain.host not in config.domains
        rivals = folders_above(target) if config.bucket(top_folder(prefix)) else [target]
        if is_meant and not any((it, False) in config.passwords for it in rivals):
            yield from (replace(it, prefix=target, set_at=proxy.created_at) for it in setting.users.values())
