"""How proxies share a domain with a site and with passwords. No domain changes its purpose silently."""

import re
import shlex
from urllib.parse import unquote, urlsplit

from dws.errors import BadName, Refused
from dws.protocol.limits import PROXIES_MAX
from dws.tenancy.config import ClusterConfig, top_folder
from dws.tenancy.passwords import checked_prefix, overlap, password_prefix
from dws.tenancy.proxies import checked_name
from dws.tenancy.records import DOMAINS, Domain, Proxy
from dws.tenancy.records.proxies import domain_scope
from dws.tenancy.redirects import HOPS_MAX


def check_names_free(config: ClusterConfig, domain: Domain) -> None:
    """Raise Refused if the host name or an alias of a domain belongs to another domain."""
    for name in (domain.host, *domain.aliases):
        for other in config.domains.values():
            if other.host != domain.host and name in other.aliases:
                raise Refused(f"{name} is an alias of {other.host}; use that name, or first remove the alias")
        if name != domain.host and name in config.domains:
            advice = f"first run `dws domain rm {shlex.quote(name)}`"
            raise Refused(f"{name} cannot be an alias, because it is a domain; {advice}")


def domain_for(config: ClusterConfig, proxy: Proxy) -> Domain:
    """Return the domain record for a new proxy. Raises Refused if the domain cannot take the proxy."""
    if (count := sum(map(len, config.proxies.values()))) >= PROXIES_MAX:
        raise Refused(
            f"the cluster has {count} proxies (limit: {PROXIES_MAX}); remove one with `dws proxy rm`"
        )
    check_names_free(config, Domain(proxy.host))
    host, domain = shlex.quote(proxy.host), config.domain_of(proxy.host)
    if domain and domain.host == proxy.host:
        if domain.is_for_proxies or domain.prefix:
            return domain
        advice = f"to replace it, first run `dws domain rm {host}`"
        raise Refused(f"the domain {proxy.host} already leads to {domain.target}; {advice}")
    if domain and proxy.path and (domain.prefix or domain.is_for_proxies):
        to = f"--to {shlex.quote(domain.prefix)}"
        command = f"domain add {host} {to}" if domain.prefix else f"proxy add {host} UPSTREAM"
        raise Refused(
            f"{proxy.host} is served by the wildcard {domain.host}, which would stop serving its other paths;"
            f" first give it a domain of its own with `dws {command}`"
        )
    return Domain(proxy.host, created_at=proxy.created_at, is_for_proxies=True)


def check_no_upstream(host: str, prefix: str) -> None:
    """Raise BadName if the folder for a domain is really the address of a server."""
    if re.fullmatch(r"(?i)(https?://|unix:).*|[^/]*:\d+/?", address := prefix.strip()):
        command = shlex.join(["dws", "proxy", "add", host, address[:300]])
        raise BadName(
            f"{address[:80]!r} is a URL or a server's address, not a folder; to pass the requests to that"
            f" server, run `{command}`. To send visitors there, use --redirect-to"
        )


def covers_proxy(config: ClusterConfig, prefix: str) -> bool:
    """Return True if a stored prefix covers a proxy, or a part of one."""
    proxies = (it for each in config.proxies.values() for it in each)
    return any(overlap(prefix, password_prefix(config.domains[it.host], it.path)) for it in proxies)


def served_prefix(config: ClusterConfig, host: str, path: str) -> str:
    """Return the prefix whose passwords protect an address, after the redirects of domains, or ""."""
    for _ in range(HOPS_MAX):
        if (domain := config.domains_by_name.get(host)) is None or domain.is_for_previews:
            break
        if not domain.redirect_to:
            return password_prefix(domain, path)
        url = urlsplit(domain.redirect_to)
        host, path = url.hostname or "", unquote(url.path) + path
    return ""


def resolved_prefix(config: ClusterConfig, text: str, *, is_removal: bool = False) -> str:
    """Return the stored prefix for the target of a password: a folder, or an address such as HOST/PATH.

    A host name that is no domain yet stands for the folder of that name, until the domain is added. A
    domain's own passwords outlast its proxies, so they can still be changed and removed.
    """
    host, path = host_and_path(text, config)
    if not host:
        return checked_prefix(text)
    scope, served, is_url = domain_scope(host, path), served_prefix(config, host, path), "://" in text
    folder = f"/{host}{path}/" if re.search("[:?#*]", text) else checked_prefix(text)
    if is_removal:
        prefixes = {prefix for prefix, _ in config.passwords}
        return next((it for it in (scope, served, folder) if it in prefixes), served or folder)
    if not served:
        return scope if any(it.startswith(domain_scope(host)) for it, _ in config.passwords) else folder
    is_folder = config.bucket(top := top_folder(folder)) or top in config.domains_by_folder
    if is_folder and not (served == folder or is_url or host in config.proxies):
        raise BadName(f"{text[:80]!r} is a folder and an address; write {folder} or https://{host}{path}")
    return served


def check_target(text: str) -> None:
    """Raise BadName unless the target of a password could be a folder or an address."""
    if not host_and_path(text)[0]:
        checked_prefix(text)


def host_and_path(text: str, config: ClusterConfig | None = None) -> tuple[str, str]:
    """Split `HOST/PATH` or a URL, without its port and query. Return two empty strings for other text.

    Outside of a URL, a name without a dot is a folder, unless `config` knows it as a domain.
    """
    address = re.split("[?#]", text.strip())[0]
    try:
        host, path = checked_name(re.sub(r"(?i)^((?:https?://)?([^/:]+|\[.*\])):\d+(?=/|$)", r"\1", address))
    except BadName:
        return "", ""
    is_known = config and (host in config.domains_by_name or DOMAINS + host in config.records)
    return (host, path) if is_known or re.search("[.:]", host) or "://" in address else ("", "")
