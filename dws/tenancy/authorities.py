"""The rules that decide which authority certifies a host name, and whether it can. There is no I/O."""

from ipaddress import ip_address
from typing import Final

from dws.errors import Refused
from dws.primitives.printable import shell_word
from dws.protocol.messages import ClusterStatus, HttpsOffer
from dws.tenancy.config import ClusterConfig, wildcard_for
from dws.tenancy.records.domains import ACME, CONSOLE_DOMAIN, INTERNAL, OFF, Domain
from patterns.address import is_ip

#: The top-level domains that are reserved, or that ICANN does not delegate because private networks use them.
_PRIVATE_ENDINGS: Final = frozenset({
    "arpa", "corp", "example", "home", "internal", "intranet", "invalid", "lan", "local", "localdomain",
    "localhost", "private", "test",
})  # fmt: skip


def is_private_name(host: str) -> bool:
    """Return True if no public authority certifies a normalized host name or address."""
    if is_ip(host):
        return not ip_address(host).is_global
    return "." not in host or host.rpartition(".")[2] in _PRIVATE_ENDINGS


def source_of(host: str, chosen: str, offer: HttpsOffer) -> str:
    """Return ACME, INTERNAL or OFF for a host name. `chosen` is its domain's `certificate`, or ""."""
    return chosen or (INTERNAL if is_private_name(host) and not offer.has_other_authority else ACME)


def choice_of(config: ClusterConfig, host: str) -> str:
    """Return the `certificate` of the domain or the preview domain to which a host name belongs, or ""."""
    domain = config.domain_of(host)
    return domain.certificate if domain and (host in config.domains_by_name or domain.is_for_previews) else ""


def obstacle(config: ClusterConfig, host: str, chosen: str, offer: HttpsOffer) -> tuple[str, str] | None:
    """Return the reason and the remedy if a gateway with this offer will not serve a name as it is chosen."""
    source, is_wildcard = source_of(host, chosen, offer), host.startswith("*.")
    if source == OFF:
        return None if offer.plain_port else ("the gateway has no port for plain HTTP", "set `redirect_port`")
    if not offer.has_store:
        return "a cluster without keys stores no certificates", "give it keys; see `dws keys --help`"
    if is_wildcard and host.count(".") == 1:
        return "clients accept no wildcard directly below a top-level domain", f"use '*.apps{host[1:]}'"
    if source == INTERNAL:
        # Clients that trust the operator's own certificate may not trust the cluster's root.
        is_served = offer.has_files and not chosen and host not in config.certificates
        return ("the gateway's `tls_cert` serves it", use_internal(config, host)) if is_served else None
    if not offer.orders:
        reason, remedy = "no gateway orders certificates", "run `dws setup --acme EMAIL` or `dws cert attach`"
    elif is_private_name(host) and not offer.has_other_authority:
        reason, remedy = "Let's Encrypt does not certify private names", "set `acme_directory`"
    elif is_wildcard and not config.dns_provider_of(host):
        reason = "a wildcard needs a DNS provider"
        remedy = f"run `dws cert dns add {host[2:]} PROVIDER` or `dws cert attach {shell_word(host)} CHAIN`"
    else:
        return None
    return reason, f"{remedy}, or {use_internal(config, host)}"


def use_internal(config: ClusterConfig, host: str) -> str:
    """Return how to give a host name a certificate from the cluster's own authority."""
    if domain := config.domains_by_name.get(host):
        return f"run `dws domain set {shell_word(domain.host)} --certificate internal`"
    return "add the domain with `--certificate internal`"


def offer_of(status: ClusterStatus) -> HttpsOffer | None:
    """Return the offer of the running front end that can do the most, or None if none serves HTTPS."""
    offers = (it.https for it in status.front_ends if it.https and not it.is_down)
    return max(offers, key=lambda it: (it.orders, it.has_store, it.plain_port), default=None)


def check_certifiable(config: ClusterConfig, domain: Domain, status: ClusterStatus) -> None:
    """Raise Refused if a new name of a domain, or a new choice of its certificate, could never work."""
    old, chosen, offer = config.domains.get(domain.host), domain.certificate, offer_of(status)
    known = (old.host, *old.aliases) if old and old.certificate == chosen else ()
    for host in (it for it in (domain.host, *domain.aliases) if it not in (*known, CONSOLE_DOMAIN)):
        covering = (config.certificates.get(it) for it in (host, wildcard_for(host)))
        attached, problem = next((it.host for it in covering if it and not it.directory), ""), None
        if attached:
            if chosen in (ACME, INTERNAL):
                problem = "an attached certificate covers it", f"run `dws cert rm {shell_word(attached)}`"
        elif offer is None:
            if chosen in (ACME, INTERNAL) and any(not it.is_down for it in status.front_ends):
                problem = "no gateway serves HTTPS", "turn on the setting `acme` or `https`"
        # Otherwise the operator attaches a certificate later, or each preview gets its own.
        elif chosen or not (offer.has_files or (source_of(host, "", offer) == ACME and not offer.orders)):
            is_ordered_singly = domain.is_for_previews and source_of(host, chosen, offer) == ACME
            problem = obstacle(config, host.replace("*", "a") if is_ordered_singly else host, chosen, offer)
        if problem:
            what = "be served over plain HTTP" if chosen == OFF else "get a certificate"
            raise Refused(f"{host} cannot {what}, because {problem[0]}; {problem[1]}")
