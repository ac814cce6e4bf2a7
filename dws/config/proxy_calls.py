"""The client methods for proxies, whether a rule or a record of their own stores them."""

import re
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from urllib.parse import unquote

from blake3 import blake3
from msgspec.structs import replace

from dws.config.change import Change, World, removed
from dws.config.changing import Done, change, read_world, tried
from dws.config.domain_calls import check_same_certificate
from dws.config.entries import entry, proxy_entry
from dws.errors import BadRequest, Conflict, NotConfigured, Refused
from dws.hazards import Consent
from dws.primitives.pasted import checked_text
from dws.protocol.limits import ERROR_PAGE_MAX_BYTES, PROXY_TIMEOUT_S
from dws.routing.proxies import (
    all_proxies,
    as_rule,
    proxies_of,
    replaces,
    unreachable,
    with_proxy,
    with_rule_headers,
    without_proxy,
)
from dws.routing.rules import MAINTENANCE_STATUS, rule_source
from dws.routing.validation import checked_domain, takes_all
from dws.sdk.site_calls import SiteCalls
from dws.tenancy import proxies
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import shown_prefix
from dws.tenancy.proxies import HeaderRules, domain_for
from dws.tenancy.proxy_health import ProxyInfo
from dws.tenancy.records import Domain, Proxy, ProxyUpstream, SitePassword
from dws.tenancy.records.proxies import error_page_of
from dws.tenancy.upstreams import Upstream


class ProxyCalls(SiteCalls):
    """A proxy's `name` is its address, `HOST` or `HOST/PATH`, as `proxies` lists it."""

    async def add_proxy(
        self, name: str, upstreams: Sequence[str], *, on: Sequence[str] = (), health_path: str = "",
        timeout_s: float = PROXY_TIMEOUT_S, strip_prefix: bool = False, compress: bool = True,
        body_max_bytes: int = 0, request_headers: HeaderRules | None = None,
        response_headers: HeaderRules | None = None, verify_tls: bool = True, error_page: bytes = b"",
        tls_name: str = "", default_host: str = "", by: str = "", allow_public: bool = False,
        health_body: str = "", certificate: str = "", hash_by: str = "",
    ) -> ProxyInfo:  # fmt: skip
        """Pass the requests for a domain, or for a path of it, to HTTP servers. A new domain is added too.

        Returns what the gateways found when they tried the upstreams, after 8 s at most. An upstream that is
        down is no error. Raises Refused if the name is taken, or if dws refuses an upstream's address.
        Without a path, a proxy on a site's domain gets the requests that no file or rule answers.

        Args:
            upstreams: Addresses such as `localhost:3000`, `https://10.0.0.7` or `unix:/run/app.sock`.
            on: The names of the hosts that run the upstreams. With several hosts, a local address needs it.
            health_path: The path that is requested every 5 s. By default, a probe only connects.
            health_body: Text that the first 64 KiB of a healthy response contain, as whole words.
            timeout_s: How long an upstream may take to start its response.
            strip_prefix: Remove PATH from the URL that an upstream gets.
            body_max_bytes: The size limit for request bodies, or 0 for none.
            request_headers: The headers to set. None as a value removes a header. `response_headers` does
                the same for responses.
            error_page: The HTML, in UTF-8, that visitors get when no upstream answers.
            tls_name: The name in the certificates of `https://` upstreams, if their addresses lack it.
            default_host: The name of the host of local addresses, if `on` is empty.
            allow_public: Do not raise Unsafe if the domain would lose a password or publish private files.
            certificate: The source of a new domain's certificate, as in `set_domain`.
            hash_by: What keeps a visitor at one upstream or group: `cookie:NAME`, `header:NAME`,
                `query:NAME` or `ip`. An upstream is in a group if it is written as `GROUP=ADDRESS`.
        """
        host, path = proxies.checked_name(name)
        parsed = proxies.checked_upstreams(upstreams, host)
        proxies.check_error_page(error_page)
        world = await read_world(self, _awaited_hosts(parsed, on, default_host))
        config = world.config
        pinned = proxies.pinned(parsed, proxies.host_ids(world.status), on, default_host)
        request, response = (proxies.checked_headers(it or {}) for it in (request_headers, response_headers))
        proxy = Proxy(
            host, path, pinned, health_path, timeout_s, strip_prefix, compress, body_max_bytes, request,
            response, verify_tls, bool(error_page), world.now, world.now, tls_name=tls_name,
            health_body=health_body, base_path=parsed[0].base_path if parsed else "", hash_by=hash_by,
        )  # fmt: skip
        proxy = proxies.checked_proxy(proxy)
        if known := config.domains.get(host):
            check_same_certificate(known, certificate)
            if existing := _with_same_address(config, known, proxy):
                _check_same_settings(config, existing, proxy, error_page)
                # Encrypted values cannot be compared, so they are stored again.
                return await self.set_proxy(existing.name, request_headers=request_headers, by=by)
            _check_no_maintenance(known, proxy)
        domain = domain_for(config, proxy)
        if known is None:
            domain = checked_domain(config, replace(domain, certificate=certificate), {})
        # Even an unchanged domain is written, so that its concurrent removal is a conflict.
        changes = [Change.to(config, domain, is_implied=True), Change.to(config, proxy, content=error_page)]
        done = await change(self, world, changes, by, Consent.of(allow_public=allow_public))
        return replace(await self._info(done, proxy), notices=_notices(config, domain, done))

    async def set_proxy(
        self, name: str, upstreams: Sequence[str] | None = None, *, add: Sequence[str] = (),
        remove: Sequence[str] = (), on: Sequence[str] = (), health_path: str | None = None,
        timeout_s: float | None = None, strip_prefix: bool | None = None, compress: bool | None = None,
        body_max_bytes: int | None = None, request_headers: HeaderRules | None = None,
        response_headers: HeaderRules | None = None, forget_headers: Sequence[str] = (),
        verify_tls: bool | None = None, error_page: bytes | None = None, tls_name: str | None = None,
        default_host: str = "", by: str = "", health_body: str | None = None,
        hash_by: str | None = None, allow_public: bool = False,
    ) -> ProxyInfo:  # fmt: skip
        """Change the given settings of a proxy. See `add_proxy`. Raises NotFound.

        Args:
            upstreams: Replaces all upstreams. `add` and `remove` change single ones.
            on: The hosts of those upstreams, by default the proxy's present ones. Without any upstream, the
                existing ones move to these hosts.
            request_headers: Rules that are added to the existing ones, as are `response_headers`.
            forget_headers: The headers whose rules end, in both directions.
            error_page: The new error page. An empty one restores the default.
            health_body: An empty text ends the check of the body, as does an empty `health_path`.
        """
        if upstreams is not None and (add or remove):
            raise BadRequest("either give all upstreams, or add and remove single ones")
        host = split_name(name)[0]
        parsed = proxies.checked_upstreams(upstreams or add, host)
        world = await read_world(self, _awaited_hosts(parsed, on, default_host))
        proxy = before = _named(world.config, name)
        if on and upstreams is None and not (add or remove):
            parsed = proxies.checked_upstreams(upstreams := proxies.upstream_texts(before), host)
        if parsed and upstreams is None and parsed[0].base_path != before.base_path:
            raise BadRequest("the upstreams have different paths; give all of them the same path")
        proxy = proxies.without_upstreams(proxy, proxies.checked_upstreams(remove, host), on)
        proxy = proxies.without_header_rules(proxy, forget_headers)
        added = proxies.pinned(parsed, proxies.host_ids(world.status), on, default_host, before.upstreams)
        groups = {it.group for it in proxy.upstreams + added}
        if ended := {it.group for it in before.upstreams if it.group} - groups:
            advice = "to give its accounts to the other groups, list all the upstreams that remain"
            raise Refused(f"the group {min(ended)} would have no upstream; {advice}")
        proxies.check_error_page(error_page or b"")
        options = {
            "upstreams": (proxy.upstreams if upstreams is None else ()) + added, "health_path": health_path,
            "timeout_s": timeout_s, "strip_prefix": strip_prefix, "compress": compress,
            "body_max_bytes": body_max_bytes, "verify_tls": verify_tls, "tls_name": tls_name,
            "has_error_page": None if error_page is None else bool(error_page), "hash_by": hash_by,
            "health_body": "" if health_path == "" and health_body is None else health_body,
            "base_path": parsed[0].base_path if parsed else None,
            "request_headers": proxy.request_headers | proxies.checked_headers(request_headers or {}),
            "response_headers": proxy.response_headers | proxies.checked_headers(response_headers or {}),
        }  # fmt: skip
        proxy = proxies.checked_proxy(replace(proxy, **{k: v for k, v in options.items() if v is not None}))
        changes = _changes_for(world, proxy, error_page)
        done = await change(self, world, changes, by, Consent.of(allow_public=allow_public))
        return await self._info(done, proxy)

    async def move_proxies(self, old_host: str, new_host: str, *, by: str = "") -> list[ProxyInfo]:
        """Assign all upstreams and login services of one host to another, and return the changed proxies.

        The old host may be down, or removed already. Raises NotFound if it has no upstream.
        """
        world = await read_world(self, [new_host])
        config, ids = world.config, proxies.host_ids(world.status)

        def moved(upstreams: tuple[ProxyUpstream, ...]) -> tuple[ProxyUpstream, ...]:
            host_id = proxies.id_of_host(ids, new_host)
            at_new = (
                replace(it, host_id=host_id, host_name=new_host) if it.host_name == old_host else it
                for it in upstreams
            )
            return tuple(dict.fromkeys(at_new))

        changes: list[Change] = []
        for domain in config.domains.values():
            rules = tuple(
                replace(
                    it, upstreams=moved(it.upstreams), login_upstreams=moved(it.login_upstreams),
                    on=tuple(dict.fromkeys(new_host if name == old_host else name for name in it.on)),
                )
                for it in domain.rules
            )  # fmt: skip
            if rules != domain.rules:
                logged = entry("proxy set", domain.host, f"from {old_host} to {new_host}")
                changes.append(Change.to(config, replace(domain, rules=rules), entry=logged))
            hidden = {it.key for it, _ in unreachable(config, domain)}
            own = (it for it in config.proxies.get(domain.host, ()) if it.key not in hidden)
            wanted = (Change.to(config, replace(it, upstreams=moved(it.upstreams))) for it in own)
            changes += (it for it in wanted if it.has_effect)
        if not changes:
            raise NotConfigured(f"no upstream is to be moved from {old_host[:80]!r}; see `dws proxy ls`")
        return (await change(self, world, changes, by)).proxies

    async def remove_proxy(self, name: str, *, by: str = "", allow_public: bool = False) -> Proxy:
        """Remove and return a proxy. Raises NotFound. The guards in its rule stay.

        A domain ends with its last proxy, unless it has a folder, rules or aliases. Raises Unsafe if the
        domain would then serve private files at that path, unless `allow_public` is set.
        """
        config = (world := await read_world(self)).config
        proxy, changes = _named(config, name, is_removal=True), []
        if not proxy.rule_number:
            changes.append(Change.to(config, removed(proxy, world.now)))
        if domain := config.domains.get(proxy.host):
            rules = (
                without_proxy(it) if at == proxy.rule_number else it for at, it in enumerate(domain.rules, 1)
            )
            domain = replace(domain, rules=tuple(filter(None, rules)))
            has_others = any(it.key != proxy.key for it in config.proxies.get(proxy.host, ()))
            if domain.is_for_proxies and not (domain.rules or domain.aliases or has_others):
                domain = removed(domain, world.now)
            logged = None if changes else proxy_entry("rm", proxy)
            changes.append(Change.to(config, domain, is_implied=bool(changes), entry=logged))
        # The proxy's host may be the one that is down.
        await change(self, world, changes, by, Consent.of(allow_public=allow_public), awaits_hosts=False)
        return proxy

    async def proxies(self) -> list[ProxyInfo]:
        """Return all proxies by name, with their health and traffic. `sites` says if counts are missing."""
        return await self._proxy_infos(await self.internal.config(), "/")

    async def _info(self, done: Done, proxy: Proxy) -> ProxyInfo:
        """Return a proxy as it is stored now, with what the gateways have found."""
        config = await self.internal.config()
        if (stored := next((it for it in all_proxies(config) if it.key == proxy.key), None)) is None:
            raise Conflict(f"another client has just removed the proxy {proxy.name}")
        [info] = [it for it in done.proxies if it.proxy.key == proxy.key] or await tried(self, [stored])
        return replace(info, proxy=with_rule_headers(config, stored))


def read_error_page(file: Path) -> bytes:
    """Return a file in UTF-8 or UTF-16 as UTF-8. Raises BadRequest."""
    try:
        with file.open("rb") as stream:
            data = stream.read(4 * ERROR_PAGE_MAX_BYTES)
        # The rest of a larger file is not needed to refuse it.
        data = data if len(data) == 4 * ERROR_PAGE_MAX_BYTES else checked_text(data, file).encode()
    except OSError as error:
        raise BadRequest(f"cannot read the error page {file}: {error.strerror}") from None
    except ValueError as error:
        raise BadRequest(str(error)) from None
    if not data:
        raise BadRequest(f"the error page {file} is empty")
    proxies.check_error_page(data)
    return data


def _awaited_hosts(upstreams: Sequence[Upstream], on: Sequence[str], default: str) -> Sequence[str] | None:
    if not (on or any(it.is_local for it in upstreams)):
        return None
    return on or ([default] if default else [])


def split_name(name: str) -> tuple[str, str]:
    """Return the host and the label in the name of a proxy, which may have a pattern or a number."""
    address, _, number = re.sub(r"(?i)^https?://", "", name.strip()).partition("#")
    host, slash, path = address.partition("/")
    path = unquote(slash + path).removesuffix("/*").rstrip("/")
    return proxies.checked_name(host)[0], path + ("" if number in ("", "1") else f"#{number}")


def _named(config: ClusterConfig, name: str, *, is_removal: bool = False) -> Proxy:
    """Return the proxy with a name, as its owner sees it. Raises NotFound."""
    host, label = split_name(name)
    candidates = proxies_of(config, domain) if (domain := config.domains.get(host)) else []
    # An earlier release could leave a proxy without its domain.
    candidates += config.in_use(Proxy) if is_removal else ()
    if (proxy := next((it for it in candidates if it.name == host + label), None)) is None:
        raise NotConfigured(f"no such proxy: {host}{label}; see `dws proxy ls`")
    return with_rule_headers(config, proxy)


def _with_same_address(config: ClusterConfig, domain: Domain, new: Proxy) -> Proxy | None:
    """Return the proxy that already gets all requests for a new proxy's address."""
    for proxy in proxies_of(config, domain):
        if proxy.key == new.key or (proxy.rule_number and replaces(domain.rules[proxy.rule_number - 1], new)):
            return with_rule_headers(config, proxy)
    return None


def _check_same_settings(config: ClusterConfig, existing: Proxy, new: Proxy, error_page: bytes) -> None:
    def settings(proxy: Proxy) -> tuple[object, ...]:
        headers = {name: value is None for name, value in proxy.request_headers.items()}
        return proxy.upstreams, headers, proxy.response_headers, sorted(proxies.describe_options(proxy))

    has_page = not error_page or blake3(error_page).digest() == config.stored(existing.error_page_name).digest
    if settings(existing) != settings(new) or not has_page:
        advice = "change it with `dws proxy set`"
        raise Refused(f"the proxy {existing.name} already exists with other settings; {advice}")


def _check_no_maintenance(domain: Domain, proxy: Proxy) -> None:
    """Raise Refused if a maintenance page would hide a new proxy.

    Only a command is refused. The author of a file sees the page and the proxy together.
    """
    takers = (it for it in enumerate(domain.rules) if it[1].has_action and takes_all(it[1], as_rule(proxy)))
    for index, rule in islice(takers, 1):
        if rule.respond == MAINTENANCE_STATUS:
            source = rule_source(domain.host, index, rule)
            raise Refused(f"the maintenance page of {source} would hide the proxy; first remove that rule")


def _changes_for(world: World, proxy: Proxy, error_page: bytes | None) -> list[Change]:
    """Return the changes that store the new settings of an existing proxy where it is stored."""
    config, domain = world.config, world.config.domains[proxy.host]
    if not proxy.rule_number:
        return [Change.to(config, replace(proxy, label=""), content=error_page)]
    page = error_page_of(proxy.host, error_page or b"")
    changes = [Change.to(config, page, content=error_page, is_implied=True)] if error_page else []
    if error_page is not None:
        proxy = replace(proxy, error_digest=page.digest if error_page else "")
    rules = (
        with_proxy(it, proxy) if at == proxy.rule_number else it for at, it in enumerate(domain.rules, 1)
    )
    domain = replace(domain, rules=tuple(rules))
    # The validation keeps the hosts only of stored upstreams, so it gets a configuration that has these.
    domain = checked_domain(config.with_records(domain), domain, proxies.host_ids(world.status))
    return [*changes, Change.to(config, domain, entry=proxy_entry("set", proxy))]


def _notices(before: ClusterConfig, domain: Domain, done: Done) -> tuple[str, ...]:
    """Return a sentence for each side effect of a new proxy."""
    notices = []
    if (wildcard := before.domain_of(domain.host)) and wildcard.host != domain.host:
        taken_from = f"the wildcard {wildcard.host}, which leads to {wildcard.target}"
        notices.append(f"the proxy took over {domain.host} from {taken_from}")
    passwords = (it.new for it in done.changes if isinstance(it.new, SitePassword) and not it.new.removed_at)
    return (
        *notices,
        *(f"the password of {it.user} now protects {shown_prefix(it.prefix)}" for it in passwords),
    )
