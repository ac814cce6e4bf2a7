"""Reviews a change of a domain's rules, aliases or folder for what it would expose. There is no I/O."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from ipaddress import ip_network
from itertools import product
from typing import Final, NamedTuple
from urllib.parse import unquote

from dws.access.password_settings import setting_for
from dws.access.path_patterns import Pattern
from dws.access.visibility import is_listable, published_at, visibility
from dws.errors import ErrorReason
from dws.hazards import ALLOW_LOSSES, Hazard, exposure
from dws.protocol.addresses import is_loopback
from dws.routing.proxies import proxies_of
from dws.routing.table import compile_table
from dws.routing.validation import MAINTENANCE_STATUS, takes_all
from dws.tenancy.config import ClusterConfig, PasswordSetting, top_folder
from dws.tenancy.passwords import is_folder_prefix, overlap, password_prefix, shown_prefix
from dws.tenancy.records import Domain, Proxy, Rule, SitePassword
from dws.tenancy.upstreams import UNIX, parse_upstream

#: A fixed response with such a status keeps visitors from what is behind it, as a block does.
_DENIALS: Final = (401, 403, 404, 410)


def rule_hazards(before: ClusterConfig, after: ClusterConfig, host: str) -> list[Hazard]:
    """Return what a change of one domain would expose. The domain may be missing in either configuration."""
    old, new, hazards = before.domains.get(host), after.domains.get(host), []
    rules = new.rules if new else ()
    # Without the domain, a rate limit has nothing left to protect.
    guarding = [it for it in old.rules if (it.has_guard if new else it.restricts)] if old else []
    weakened = [it for it in guarding if not _is_kept(it, rules)]
    weakened += _lifted_denials(old.rules, rules) if old and new else ()
    if lifted := sorted({f"{host}{it.path}" for it in weakened}):
        text = "this would lift or weaken the guards of these paths"
        hazards.append(exposure(text, "keep their rules", lifted))
    if new and (exempt := [f"{host}{it.path}" for it in _new_exemptions(before, old, new)]):
        hazards.append(exposure("these paths would need no password", "leave out `no_password`", exempt))
    hazards += _second_passwords(before, after, [host])
    if moved := sorted(_names_losing_guards(before, after, old, new)):
        text = "another domain, which lacks their guards, would answer for these host names"
        hazards.append(exposure(text, "give it the same rules", moved))
    if new and new.prefix:
        hazards += bypass_hazards(before, after, new.prefix, lifted)
    ways = _opened_upstreams(before, after, new) if new else ()
    if opened := sorted({f"{path} (at {way})" for path, way in ways if path not in lifted}):
        text = "a rule guards these paths, but anyone could reach their upstream at another address"
        hazards.append(exposure(text, "give that address the same guards", opened))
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
    is_blocked = any(it.block for it in wider)
    return is_blocked or all(any(map(keep, wider)) for key, keep in keeps.items() if getattr(rule, key))


def _lifted_denials(old: Sequence[Rule], new: Sequence[Rule]) -> Iterator[Rule]:
    """Yield the fixed refusals that are gone, or that a proxy has overtaken."""
    for index, rule in enumerate(old):
        if rule.respond not in _DENIALS or any(it.block and takes_all(it, rule) for it in new):
            continue
        at = next((at for at, it in enumerate(new) if it.respond in _DENIALS and takes_all(it, rule)), None)
        # A last rule for all paths is a default, and it is normal to add proxies above it.
        above = (it for it in new[:at] if it.proxy and rule.path != "/*")
        rivals = (it for it in above if overlap(*(f"{Pattern(each.path).folder}/" for each in (it, rule))))
        earlier = [it for it in old[:index] if it.proxy]
        if at is None or any(not any(takes_all(it, each) for it in earlier) for each in rivals):
            yield rule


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
    host = shown_prefix(prefix).partition("/")[0]
    nearby = _domains_around(config, prefix) if is_folder_prefix(prefix) else [config.domains.get(host)]
    domains = [it for it in nearby if it and it.rules]
    delegated = (it for it in domains if any(key.may_apply(it.host) for key in keys))
    exempt = [
        f"{it.host}{rule.path}" for it in delegated for rule in it.rules
        if rule.no_password and _prefix_of(it, rule).startswith(prefix)
    ]  # fmt: skip
    text = "the password would not cover these paths, which an access key may have exempted"
    hazards = [exposure(text, "first remove their `no_password` rules", exempt)] if exempt else []
    return hazards + _second_passwords(config, after, [it.host for it in domains])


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


def bypass_hazards(
    before: ClusterConfig, after: ClusterConfig, folder: str, lifted: Collection[str] = ()
) -> list[Hazard]:
    """Return a hazard if a change lets anyone read, at another address, files that a domain's rule guards.

    The paths in `lifted` have a hazard of their own.
    """
    nearby = [it for config in (before, after) for it in _domains_around(config, folder)]
    earlier, later = (set(_guarded_files(it, folder, nearby)) for it in (before, after))
    # The earlier guards count too, because a domain's new folder may have their files at other paths.
    guarded = ((path, name) for path, name in earlier | later if path not in lifted)
    ways = {(path, way) for path, name in guarded for way in _open_at(after, name)}
    if not (ways := ways - {(path, way) for path, name in earlier for way in _open_at(before, name)}):
        return []
    text = "a rule guards these paths, but anyone could read their files at another address"
    remedy = "keep the folder private, and give all its domains the same guards"
    return [exposure(text, remedy, sorted(f"{path} (at {way})" for path, way in ways))]


def _domains_around(config: ClusterConfig, folder: str) -> list[Domain]:
    by_folder = config.domains_by_folder
    tops = by_folder if folder == "/" else {top_folder(folder), ""}
    return [it for top in tops for it in by_folder.get(top, ())]


def _guarded_files(config: ClusterConfig, folder: str, nearby: list[Domain]) -> Iterator[tuple[str, str]]:
    """Yield each guarded path of the domains around a folder, with the name of a file that it covers."""
    for domain in (it for it in _domains_around(config, folder) if it.rules and overlap(it.prefix, folder)):
        root = domain.prefix[:-1]
        inner = (it.prefix[len(root) :] for it in nearby if it.prefix.startswith(domain.prefix))
        for path in _guarded_samples(domain, inner):
            rules, target = _reading(config, domain.host, path)
            yield from ((f"{domain.host}{it.path}", root + path) for it in rules if target is None)


def _guarded_samples(domain: Domain, folders: Iterable[str]) -> set[str]:
    """Return a path for each guard of a domain, and one in each of the `folders`. `-` stands for any file."""
    guarding = (it for it in domain.rules if it.restricts or it.respond in _DENIALS)
    return {unquote(it.path.replace("*", "-")) for it in guarding} | {f"{it}-" for it in folders}


def _opened_upstreams(before: ClusterConfig, after: ClusterConfig, new: Domain) -> Iterator[tuple[str, str]]:
    """Yield each guarded path of a proxy, with an address of a changed domain that opens its upstream."""
    if not (doors := proxies_of(after, new)):
        return
    earlier = proxies_of(before, old) if (old := before.domains.get(new.host)) else []
    for request, paths in _guarded_requests(before).items():
        if ways := _open_ways(after, doors, request):
            yield from product(paths, ways - _open_ways(before, earlier, request))


class _Request(NamedTuple):
    """A request as the `servers` of a proxy get it."""

    servers: frozenset[tuple[str, str]]
    method: str
    path: str


@lru_cache(1)
def _guarded_requests(config: ClusterConfig) -> dict[_Request, set[str]]:
    """Return samples of the requests that reach an upstream only through a guard, with the guards' paths."""
    found: dict[_Request, set[str]] = {}
    for domain in (it for it in config.domains.values() if it.is_guarded):
        folders = [f"{it.path}/" for it in proxies_of(config, domain)]
        methods = {"GET"}.union(*(it.methods for it in domain.rules))
        for path, method in product(_guarded_samples(domain, folders) if folders else (), methods):
            rules, proxy = _reading(config, domain.host, path, method, has_file=False)
            if rules and isinstance(proxy, Proxy):
                sent = proxy.base_path + (path.removeprefix(proxy.path) if proxy.strip_prefix else path)
                paths = found.setdefault(_Request(_servers_of(proxy), method, sent), set())
                paths.update(f"{domain.host}{it.path}" for it in rules)
    return found


def _servers_of(proxy: Proxy) -> frozenset[tuple[str, str]]:
    """Return the host and the address of each upstream, whatever its group and its spelling of loopback."""
    addresses = ((it.host_id, parse_upstream(it.url)) for it in proxy.upstreams)
    return frozenset(
        (host, it.url if it.scheme == UNIX else f"{'' if is_loopback(it.host) else it.host}:{it.port}")
        for host, it in addresses
    )


def _open_ways(config: ClusterConfig, doors: list[Proxy], request: _Request) -> set[str]:
    """Return the addresses at which anyone can make one of the `doors` send a request."""
    ways = set()
    for door in (it for it in doors if request.path.startswith(f"{it.base_path}/")):
        if request.servers & _servers_of(door):
            path = door.path * door.strip_prefix + request.path.removeprefix(door.base_path)
            has_password = setting_for(config, password_prefix(config.domains[door.host], path))
            rules, target = _reading(config, door.host, path, request.method, has_file=False)
            if not (has_password or rules) and isinstance(target, Proxy) and target.key == door.key:
                ways.add(door.host + path.removesuffix("-"))
    return ways


def _open_at(config: ClusterConfig, name: str) -> Iterator[str]:
    """Yield the addresses at which anyone can read a page."""
    if setting_for(config, name):
        return
    if visibility(config, name).is_open:
        yield "the gateway's own address"
    for domain in (config.domains[it] for it in published_at(config, name)):
        if serves_file(config, domain, name):
            yield domain.host


def serves_file(config: ClusterConfig, domain: Domain, name: str) -> bool:
    """Return True if no rule and no proxy keeps a domain from answering with a page of its folder."""
    return _reading(config, domain.host, name[len(domain.prefix) - 1 :]) == ([], None)


def _reading(
    config: ClusterConfig, host: str, path: str, method: str = "GET", *, has_file: bool = True
) -> tuple[list[Rule], Proxy | Rule | None]:
    """Return the rules that restrict a request without headers, and what answers it in place of a file.

    A fixed refusal counts as a restriction of the answer that would follow. Without `has_file`, the request
    also reaches a proxy that stands behind the site.
    """
    table = compile_table(config, host, ())
    unmet = table.rules.unmet(method, host, lambda name: ())
    rules = [it.rule for it in table.rules.guarding([path], unmet) if it.rule.restricts]
    backend = table.backend_at(path) or (None if table.has_folder and has_file else table.root_backend)
    for found, _ in table.rules.matching(path, unmet):
        if backend and backend.precedes == found.source:
            break
        if found.rule.respond in _DENIALS:
            rules.append(found.rule)
        elif found.rule.has_action and found.rule.respond != MAINTENANCE_STATUS:
            return rules, found.proxy or found.rule
    return rules, backend.proxy if backend else None


def _is_unlisted(config: ClusterConfig, domain: Domain) -> bool:
    """Return True if anyone can visit a domain, but nobody could list its folder so far."""
    is_protected = setting_for(config, domain.prefix) or _reading(config, domain.host, "/")[0]
    return not (is_protected or is_listable(config, domain.prefix))
