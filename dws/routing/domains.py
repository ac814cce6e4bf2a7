"""Checks a change of a domain's record, and reviews it for hazards. There is no I/O."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import Final
from urllib.parse import unquote, urlsplit

from msgspec.structs import replace

from dws.access.password_settings import setting_for
from dws.access.path_patterns import Pattern
from dws.access.visibility import is_listable, published_at, visibility
from dws.errors import BadRequest, ErrorReason, Refused
from dws.hazards import ALLOW_LOSSES, Hazard, exposure
from dws.protocol.limits import PROXIES_MAX
from dws.routing.admission import parse_login
from dws.routing.rules import proxy_of, rule_proxies, split_upstream
from dws.routing.table import compile_table
from dws.routing.validation import blaming, checked_rules, takes_all
from dws.tenancy.config import ClusterConfig, PasswordSetting, top_folder
from dws.tenancy.passwords import overlap, password_prefix
from dws.tenancy.proxies import checked_proxy, checked_upstreams, pinned
from dws.tenancy.proxy_domains import check_names_free
from dws.tenancy.records import Domain, ProxyUpstream, Rule, SitePassword
from dws.tenancy.records.domains import ALIASES_MAX, CONSOLE_DOMAIN, split_domain
from dws.tenancy.validation import checked_host

#: A fixed response with such a status keeps visitors from what is behind it, as a block does.
_DENIALS: Final = (401, 403, 404, 410)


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


def rule_hazards(before: ClusterConfig, after: ClusterConfig, host: str) -> list[Hazard]:
    """Return what a change of one domain would expose. The domain may be missing in either configuration."""
    old, new, hazards = before.domains.get(host), after.domains.get(host), []
    rules = new.rules if new else ()
    # Without the domain, a rate limit has nothing left to protect.
    guarding = [it for it in old.rules if (it.has_guard if new else it.restricts)] if old else []
    guarding += (it for it in (old.rules if old and new else ()) if it.respond in _DENIALS)
    if lifted := sorted({f"{host}{it.path}" for it in guarding if not _is_kept(it, rules)}):
        text = "this would lift or weaken the guards of these paths"
        hazards.append(exposure(text, "keep their rules", lifted))
    if new and (exempt := [f"{host}{it.path}" for it in _new_exemptions(before, old, new)]):
        hazards.append(exposure("these paths would need no password", "leave out `no_password`", exempt))
    hazards += _second_passwords(before, after, [host])
    if moved := sorted(_names_losing_guards(before, after, old, new)):
        text = "another domain, which lacks their guards, would answer for these host names"
        hazards.append(exposure(text, "give it the same rules", moved))
    if new and new.prefix:
        hazards += bypass_hazards(before, after, new.prefix)
    if old and new and old.prefix and new.listings and not old.listings and _is_unlisted(after, new):
        text = f"listings would show everyone the names of the files in {new.prefix}"
        hazards.append(exposure(text, "first protect the domain with a password or a rule"))
    return hazards


def _is_kept(rule: Rule, rules: Sequence[Rule]) -> bool:
    """Return True if some `rules` stop every request that the guards of one rule stop."""
    if rule in rules:
        return True
    wider, users = [it for it in rules if it.has_guard and takes_all(it, rule)], set(rule.passwords)
    keeps: dict[str, Callable[[Rule], object]] = {
        "block": lambda it: False,
        "allow": lambda it: it.allow and _are_within(it.allow, rule.allow),
        "deny": lambda it: _are_within(rule.deny, it.deny),
        "forward_auth": lambda it: it.forward_auth == rule.forward_auth,
        # Visitors could supply a header that is no longer copied.
        "copy_headers": lambda it: set(it.copy_headers) >= set(rule.copy_headers),
        "rate_limit": lambda it: it.rate_limit,
        "passwords": lambda it: it.passwords and (it.path == rule.path or set(it.passwords) <= users),
    }
    if rule.respond in _DENIALS and not any(
        (it.block or it.respond >= 400) and takes_all(it, rule) for it in rules
    ):
        return False
    is_blocked = any(it.block for it in wider)
    return is_blocked or all(any(map(keep, wider)) for key, keep in keeps.items() if getattr(rule, key))


def _are_within(inner: Sequence[str], outer: Sequence[str]) -> bool:
    networks = [ip_network(it) for it in outer]
    return all(any(it[0] in other and it[-1] in other for other in networks) for it in map(ip_network, inner))


def _new_exemptions(config: ClusterConfig, old: Domain | None, new: Domain) -> Iterator[Rule]:
    """Yield the exemptions that are new or wider, or that now precede a password which they followed."""
    earlier, root = old.rules if old else (), password_prefix(new, "")
    if old and old.prefix != new.prefix and any(overlap(it, root) for it, _ in config.passwords):
        earlier = ()  # the new folder has passwords of its own
    for index, rule in enumerate(new.rules):
        above = (earlier[:at] for at, it in enumerate(earlier) if it.no_password and takes_all(it, rule))
        later = {it.path for it in new.rules[index:] if it.passwords}
        if rule.no_password and all(any(it.passwords and it.path in later for it in each) for each in above):
            yield rule


def first_password_hazards(config: ClusterConfig, prefix: str, user: str) -> list[Hazard]:
    """Return how the rules of domains would get in the way of a prefix's first user of `dws password`."""
    setting = PasswordSetting(prefix, {user: SitePassword(prefix, user)})
    after = config.changed(passwords=config.passwords | {(prefix, False): setting})
    # An admin knows its own exemptions, but not those that a key has added.
    keys = [it for it in config.keys.values() if it.domains]
    delegated = (it for it in config.domains.values() if any(key.may_apply(it.host) for key in keys))
    exempt = [
        f"{it.host}{rule.path}" for it in delegated for rule in it.rules
        if rule.no_password and _prefix_of(it, rule).startswith(prefix)
    ]  # fmt: skip
    text = "the password would not cover these paths, which an access key may have exempted"
    hazards = [exposure(text, "first remove their `no_password` rules", exempt)] if exempt else []
    return hazards + _second_passwords(config, after, config.domains)


def _second_passwords(before: ClusterConfig, after: ClusterConfig, hosts: Collection[str]) -> list[Hazard]:
    """Return a hazard if a rule and `dws password` begin to ask for different users at the same path."""

    def conflicts(config: ClusterConfig) -> set[str]:
        domains = filter(None, map(config.domains.get, hosts))
        return {
            f"{it.host}{rule.path}" for it in domains for rule in it.rules if rule.passwords
            for (prefix, previews), setting in config.passwords.items() if not previews
            if overlap(prefix, _prefix_of(it, rule)) and setting.users.keys().isdisjoint(rule.passwords)
        }  # fmt: skip

    text = "visitors cannot send both the password of these rules and that of `dws password`"
    paths = sorted(conflicts(after) - conflicts(before))
    return [Hazard(ErrorReason.OUTAGE, text, paths, "keep one of the two", ALLOW_LOSSES)] if paths else []


def _prefix_of(domain: Domain, rule: Rule) -> str:
    return password_prefix(domain, Pattern(rule.path).folder)


def _names_losing_guards(
    before: ClusterConfig, after: ClusterConfig, old: Domain | None, new: Domain | None
) -> Iterator[str]:
    """Yield the host names that pass to another domain with the same files but without their guards."""
    for name in {name for it in (old, new) if it for name in (it.host, *it.aliases)}:
        was, now = before.domain_of(name), after.domain_of(name)
        if was and now and was.host != now.host and not now.redirect_to:
            is_same_site = not (was.prefix and now.prefix) or overlap(was.prefix, now.prefix)
            if is_same_site and not all(_is_kept(it, now.rules) for it in was.rules if it.restricts):
                yield name


def bypass_hazards(before: ClusterConfig, after: ClusterConfig, folder: str) -> list[Hazard]:
    """Return a hazard if a change lets anyone read, at another address, files that a domain's rule guards."""
    found = set(_bypasses(after, folder))
    if not (found and (new := sorted(found.difference(_bypasses(before, folder))))):
        return []
    text = "a rule guards these paths, but anyone could read their files at another address"
    return [exposure(text, "keep the folder private, and give all its domains the same guards", new)]


def _bypasses(config: ClusterConfig, folder: str) -> Iterator[str]:
    """Yield each guarded path of the domains around a folder, with an address that does not guard it."""
    by_folder = config.domains_by_folder
    tops = by_folder if folder == "/" else {top_folder(folder), ""}
    nearby = [it for top in tops for it in by_folder.get(top, ())]
    for domain in (it for it in nearby if it.rules and overlap(it.prefix, folder)):
        root = domain.prefix[:-1]
        # `-` stands for any file: one that a rule names, or one in the folder of another domain.
        paths = {unquote(it.path.replace("*", "-")) for it in domain.rules if it.restricts}
        paths |= {f"{it.prefix[len(root) :]}-" for it in nearby if it.prefix.startswith(domain.prefix)}
        for path in paths:
            rules, is_file = _reading(config, domain.host, path)
            for way in _open_at(config, root + path) if rules and is_file else ():
                yield from (f"{domain.host}{it.path} (at {way})" for it in rules)


def _open_at(config: ClusterConfig, name: str) -> Iterator[str]:
    """Yield the addresses at which anyone can read a page."""
    if setting_for(config, name):
        return
    if visibility(config, name).is_open:
        yield "the gateway's own address"
    for domain in (config.domains[it] for it in published_at(config, name)):
        if _reading(config, domain.host, name[len(domain.prefix) - 1 :]) == ([], True):
            yield domain.host


def _reading(config: ClusterConfig, host: str, path: str) -> tuple[list[Rule], bool]:
    """Return the rules that restrict a plain GET of a path, and whether the site's files answer it."""
    table = compile_table(config, host, ())
    unmet = table.rules.unmet("GET", host, lambda name: ())
    has_action = any(it.rule.has_action for it, _ in table.rules.matching(path, unmet))
    rules = [it.rule for it in table.rules.guarding([path], unmet) if it.rule.restricts]
    return rules, not (has_action or table.backend_at(path))


def _is_unlisted(config: ClusterConfig, domain: Domain) -> bool:
    """Return True if anyone can visit a domain, but nobody could list its folder so far."""
    is_protected = setting_for(config, domain.prefix) or _reading(config, domain.host, "/")[0]
    return not (is_protected or is_listable(config, domain.prefix))
