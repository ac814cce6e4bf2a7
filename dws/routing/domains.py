"""Checks a domain's record, and completes it for storage. There is no I/O."""

from collections.abc import Mapping, Sequence
from urllib.parse import urlsplit

from msgspec.structs import replace

from dws.errors import BadRequest, Refused
from dws.protocol.limits import PROXIES_MAX
from dws.routing.admission import parse_login
from dws.routing.rules import proxy_of, rule_proxies, split_upstream
from dws.routing.validation import blaming, checked_rules
from dws.tenancy.config import ClusterConfig
from dws.tenancy.proxies import checked_proxy, checked_upstreams, pinned
from dws.tenancy.proxy_domains import check_names_free
from dws.tenancy.records import Domain, ProxyUpstream, Rule
from dws.tenancy.records.domains import ALIASES_MAX, CONSOLE_DOMAIN, OFF, split_domain
from dws.tenancy.validation import checked_host, checked_source


def checked_domain(config: ClusterConfig, domain: Domain, host_ids: Mapping[str, str]) -> Domain:
    """Return a domain as it is stored, with its upstreams assigned to hosts. `config` has its earlier record.

    Raises RuleError, BadRequest or Refused.
    """
    aliases = tuple(dict.fromkeys(it for it in map(checked_host, domain.aliases) if it != domain.host))
    if len(aliases) > ALIASES_MAX:
        raise BadRequest(f"{domain.host} has {len(aliases)} aliases (limit: {ALIASES_MAX}); use a wildcard")
    if aliases and domain.is_for_previews:
        raise BadRequest("a preview domain cannot have aliases; add another preview domain")
    if domain.listings and not domain.prefix:
        raise BadRequest(f"{domain.host} has no folder to list; give it a site, or leave out the listings")
    if urlsplit(domain.redirect_to).hostname in aliases:
        raise BadRequest(f"{domain.host} cannot redirect to its own alias")
    if domain.host == CONSOLE_DOMAIN and (
        not domain.is_for_proxies or any(it.has_action or it.has_headers for it in domain.rules)
    ):
        raise BadRequest(f"{CONSOLE_DOMAIN} stands for the console, so it can have only rules with guards")
    if domain.host == CONSOLE_DOMAIN and any(it.passwords for it in domain.rules):
        raise BadRequest("the console needs the Authorization header itself; use `allow` or `forward_auth`")
    _check_certificate(domain := replace(domain, certificate=checked_source(domain.certificate)))
    old = config.domains.get(domain.host)
    rules = tuple(
        _with_hosts(domain.host, index, rule, old.rules if old else (), host_ids)
        for index, rule in enumerate(checked_rules(domain.rules))
    )
    domain = replace(domain, aliases=aliases, rules=rules)
    if domain != old:
        check_names_free(config, domain)
        split_domain(domain)
        if rule_proxies([domain]):
            of_rules = rule_proxies((config.domains | {domain.host: domain}).values())
            if (count := len(of_rules) + sum(map(len, config.proxies.values()))) > PROXIES_MAX:
                raise Refused(f"the cluster would have {count} proxies (limit: {PROXIES_MAX}); remove some")
    return domain


def _check_certificate(domain: Domain) -> None:
    if domain.certificate and domain.host == CONSOLE_DOMAIN:
        raise BadRequest(f"{CONSOLE_DOMAIN} stands for the console, so it has no certificate to choose")
    if domain.certificate == OFF and domain.is_for_previews:
        raise BadRequest("the links to previews are secrets, so a preview domain cannot turn HTTPS off")
    if domain.certificate == OFF and domain.hsts_s:
        raise BadRequest(f"{domain.host} cannot have both HSTS and plain HTTP; choose one of them")


def _with_hosts(host: str, index: int, rule: Rule, earlier: Sequence[Rule], ids: Mapping[str, str]) -> Rule:
    """Return a rule with the hosts of its upstreams. A known upstream keeps its host, even if it is down."""

    def assigned(addresses: Sequence[str]) -> tuple[ProxyUpstream, ...]:
        parsed, alike = checked_upstreams(addresses, host), (it for it in earlier if it.on == rule.on)
        urls = {it.url for it in parsed}
        known = [up for it in alike for up in it.upstreams + it.login_upstreams if up.url in urls]
        try:
            return pinned(parsed, ids, () if urls == {it.url for it in known} else rule.on, earlier=known)
        except Refused as error:
            raise ValueError(str(error).replace("--on HOST", "--on").replace("--on", "`on`")) from None

    with blaming(index, "on" if rule.on else "forward_auth"):
        logins = assigned([parse_login(rule.forward_auth)[0].url]) if rule.forward_auth else ()
    with blaming(index, "proxy"):
        upstreams = assigned([split_upstream(it)[0] for it in rule.proxy])
        rule = replace(rule, upstreams=upstreams, login_upstreams=logins)
        if rule.proxy:
            checked_proxy(proxy_of(host, rule))
    return rule
