"""The client methods for proxies. Each change is one conditional write with its audit entry."""

import time
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dws.errors import BadRequest, NotConfigured, Refused
from dws.hazards import Consent, require_accepted
from dws.protocol.limits import PROXY_TIMEOUT_S
from dws.protocol.messages import ABSENT, FORBIDDEN, Record
from dws.protocol.names import CONFIG_PREFIX, ROSTER_PAGE
from dws.routing.validation import checked_domain
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.config_calls import check_same_certificate, check_unreserved
from dws.sdk.password_review import follow_domain
from dws.sdk.publication import proxy_removal_hazards, root_proxy_hazards
from dws.sdk.site_calls import SiteCalls
from dws.tenancy import proxies
from dws.tenancy.audit import AuditEntry
from dws.tenancy.certification import check_certifiable
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import shown_prefix
from dws.tenancy.proxies import HeaderRules, domain_for
from dws.tenancy.proxy_health import ProxyInfo, proxy_info
from dws.tenancy.records import Proxy, ProxyUpstream, Setting, page_of
from dws.tenancy.records.proxies import HIDDEN
from dws.tenancy.upstreams import Upstream

#: How long a change waits for the gateways to try the upstreams.
_TRIAL_S: Final = 8.0
#: How long a change waits for the first heartbeat of a host's gateway.
_HEARTBEAT_S: Final = 4.0
_POLL_S: Final = 0.2


class _Stored:
    """The configuration that a change is based on, with the versions that its write requires."""

    def __init__(self, records: list[Record]) -> None:
        self.config = ClusterConfig(records)
        self.versions = {it.name: it.version for it in records}

    def find(self, host: str, path: str) -> Proxy | None:
        return next((it for it in self.config.proxies.get(host, ()) if it.path == path), None)

    def existing(self, name: str) -> Proxy:
        host, path = proxies.checked_name(name)
        if (proxy := self.find(host, path)) is None:
            raise NotConfigured(f"no such proxy: {host}{path}; see `dws proxy ls`")
        return proxy

    def write_of(self, record: Setting, content: bytes = b"") -> RecordWrite:
        return RecordWrite.of(record, self.versions.get(page_of(record), ABSENT), content)

    def removal(self, proxy: Proxy, now: float) -> list[RecordWrite]:
        """Return the writes that remove a proxy, and its domain if nothing else uses that."""
        if proxy.host not in self.config.proxies:
            return [self.write_of(proxy.removed(now))]
        domain = self.config.domains[proxy.host]
        is_unused = domain.is_for_proxies and not (domain.rules or domain.aliases)
        if is_unused and self.config.proxies[proxy.host] == [proxy]:
            domain = replace(domain, removed_at=now)
        return [self.write_of(proxy.removed(now)), self.write_of(domain)]


class ProxyCalls(SiteCalls):
    """Changes need the admin role. A proxy's `name` is `HOST` or `HOST/PATH`."""

    async def add_proxy(
        self, name: str, upstreams: Sequence[str], *, on: Sequence[str] = (), health_path: str = "",
        timeout_s: float = PROXY_TIMEOUT_S, strip_prefix: bool = False, compress: bool = True,
        body_max_bytes: int = 0, request_headers: HeaderRules | None = None,
        response_headers: HeaderRules | None = None, verify_tls: bool = True, error_page: bytes = b"",
        tls_name: str = "", default_host: str = "", by: str = "", allow_public: bool = False,
        health_body: str = "", certificate: str = "",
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
        """
        host, path = proxies.checked_name(name)
        parsed = proxies.checked_upstreams(upstreams, host)
        proxies.check_error_page(error_page)
        pinned, stored, now = await self._pinned(parsed, on, default_host), await self._stored(), time.time()
        proxy = Proxy(
            host, path, pinned, health_path, timeout_s, strip_prefix, compress, body_max_bytes,
            {}, proxies.checked_headers(response_headers or {}), verify_tls, bool(error_page), now, now,
            tls_name=tls_name, health_body=health_body,
        )  # fmt: skip
        proxy = await self._checked(await self._with_request_headers(proxy, request_headers or {}))
        if known := stored.config.domains.get(host):
            check_same_certificate(known, certificate)
        if existing := stored.find(host, path):
            same = replace(
                proxy, created_at=existing.created_at, changed_at=existing.changed_at,
                sealed_headers=existing.sealed_headers,
            )  # fmt: skip
            if same != existing or error_page != await self._error_page(existing):
                advice = "change it with `dws proxy set`"
                raise Refused(f"the proxy {proxy.name} already exists with other settings; {advice}")
            # Encrypted values cannot be compared, so they are stored again.
            return await self.set_proxy(name, request_headers=request_headers, by=by)
        consent = Consent.of(allow_public=allow_public)
        return await self._create(stored, proxy, error_page, certificate, by, consent)

    async def _create(
        self, stored: _Stored, proxy: Proxy, error_page: bytes, certificate: str, by: str, consent: Consent
    ) -> ProxyInfo:
        config, notices = stored.config, []
        if (domain := domain_for(config, proxy)).host not in config.domains:
            domain = checked_domain(config, replace(domain, certificate=certificate), {})
        # Even an unchanged domain is written, so that its concurrent removal is a conflict.
        records: list[Setting] = [domain]
        if domain.prefix and not proxy.path:
            require_accepted(await root_proxy_hazards(self, config, domain), consent)
        if domain.host not in config.domains:
            check_unreserved(domain.host, status := await self.status())
            check_certifiable(config, domain, status)
            # A client before 0.7.0 removes a domain without its proxies, which must not return.
            leftovers = (it for it in config.in_use(Proxy) if it.host == proxy.host and it.path != proxy.path)
            records += (it.removed(proxy.created_at) for it in leftovers)
            if wildcard := config.domain_of(domain.host):
                taken_from = f"the wildcard {wildcard.host}, which leads to {wildcard.target}"
                notices.append(f"the proxy took over {domain.host} from {taken_from}")
            passwords, hazards = await follow_domain(self, config, domain, proxy.path)
            require_accepted(hazards, consent)
            records += passwords
            kept = (it for it in passwords if not it.removed_at)
            notices += (f"the password of {it.user} now protects {shown_prefix(it.prefix)}" for it in kept)
        writes = [stored.write_of(proxy, error_page), *map(stored.write_of, records)]
        await write_records(self, writes, _entry("proxy add", proxy, by))
        info = await self._tried(proxy)
        if reason := _forbidden(info):
            if (stored := await self._stored()).find(proxy.host, proxy.path) == proxy:
                entry = AuditEntry(time.time(), by, "proxy rm", proxy.name, reason)
                await write_records(self, stored.removal(proxy, entry.at), entry)
            raise Refused(f"{reason}. The proxy was not added")
        return replace(info, notices=tuple(notices))

    async def set_proxy(
        self, name: str, upstreams: Sequence[str] | None = None, *, add: Sequence[str] = (),
        remove: Sequence[str] = (), on: Sequence[str] = (), health_path: str | None = None,
        timeout_s: float | None = None, strip_prefix: bool | None = None, compress: bool | None = None,
        body_max_bytes: int | None = None, request_headers: HeaderRules | None = None,
        response_headers: HeaderRules | None = None, forget_headers: Sequence[str] = (),
        verify_tls: bool | None = None, error_page: bytes | None = None, tls_name: str | None = None,
        default_host: str = "", by: str = "", health_body: str | None = None,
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
        before = (stored := await self._stored()).existing(name)
        if upstreams is not None and (add or remove):
            raise BadRequest("either give all upstreams, or add and remove single ones")
        if on and upstreams is None and not (add or remove):
            upstreams = [it.url for it in before.upstreams]
        proxy = proxies.without_upstreams(before, proxies.checked_upstreams(remove, before.host), on)
        proxy = proxies.without_header_rules(proxy, forget_headers)
        proxy = await self._with_request_headers(proxy, request_headers or {})
        parsed = proxies.checked_upstreams(upstreams or add, proxy.host)
        added = await self._pinned(parsed, on, default_host, before.upstreams)
        page = await self._error_page(before) if error_page is None else error_page
        proxies.check_error_page(page)
        if health_path == "":
            proxy = replace(proxy, health_body="")
        options = {
            "upstreams": (proxy.upstreams if upstreams is None else ()) + added, "health_path": health_path,
            "timeout_s": timeout_s, "strip_prefix": strip_prefix, "compress": compress,
            "body_max_bytes": body_max_bytes, "verify_tls": verify_tls, "tls_name": tls_name,
            "has_error_page": bool(page), "health_body": health_body,
            "response_headers": proxy.response_headers | proxies.checked_headers(response_headers or {}),
        }  # fmt: skip
        proxy = await self._checked(replace(proxy, **{k: v for k, v in options.items() if v is not None}))
        if proxy == before and not error_page:
            return await self._tried(before)
        # The page is replaced below, but an undo needs it.
        old_page = page if error_page is None or not added else await self._error_page(before)
        proxy = replace(proxy, changed_at=time.time())
        await write_records(self, [stored.write_of(proxy, page)], _entry("proxy set", proxy, by))
        info = await self._tried(proxy)
        if reason := _forbidden(info, before.upstreams):
            if (stored := await self._stored()).find(proxy.host, proxy.path) == proxy:
                await write_records(
                    self, [stored.write_of(before, old_page)], _entry("proxy set", before, by)
                )
            raise Refused(f"{reason}. The proxy was not changed")
        return info

    async def remove_proxy(self, name: str, *, by: str = "", allow_public: bool = False) -> Proxy:
        """Remove and return a proxy. A domain without a folder ends with its last one. Raises NotFound.

        Raises Unsafe if the domain would then serve private files at that path, unless `allow_public` is set.
        """
        stored, (host, path) = await self._stored(), proxies.checked_name(name)
        # A client before 0.7.0 removes a domain without its proxies, which are then not in force.
        records = (it for it in stored.config.in_use(Proxy) if (it.host, it.path) == (host, path))
        proxy = next(records, None) or stored.existing(name)
        require_accepted(await proxy_removal_hazards(self, proxy), Consent.of(allow_public=allow_public))
        await write_records(self, stored.removal(proxy, time.time()), _entry("proxy rm", proxy, by))
        return proxy

    async def proxies(self) -> list[ProxyInfo]:
        """Return all proxies by name, with their health and traffic. `sites` says if counts are missing."""
        return await self._proxy_infos(await self.internal.config(), "/")

    async def _stored(self) -> _Stored:
        return _Stored(await self.internal.records(CONFIG_PREFIX))

    async def _checked(self, proxy: Proxy) -> Proxy:
        """Return a proxy with normalized options. Raises Refused if a gateway would ignore one of them."""
        proxy = proxies.checked_proxy(proxy)
        return proxy

    async def _error_page(self, proxy: Proxy) -> bytes:
        return await self.get(page_of(proxy)) if proxy.has_error_page else b""

    async def _with_request_headers(self, proxy: Proxy, rules: HeaderRules) -> Proxy:
        """Add rules to a proxy. With keys, their values are encrypted, as every client can read records."""
        checked = proxies.checked_headers(rules)
        sealed = {name: value for name, value in proxy.sealed_headers.items() if name not in checked}
        if any(checked.values()) and (public_key := await self.internal.cluster_public_key()):
            from dws.auth.sealing import seal  # imported lazily, because most commands need no cryptography

            sealed |= {name: seal(value, public_key) for name, value in checked.items() if value}
            checked = {name: value and HIDDEN for name, value in checked.items()}
        return replace(proxy, request_headers=proxy.request_headers | checked, sealed_headers=sealed)

    async def _pinned(
        self, upstreams: list[Upstream], on: Sequence[str], default_host: str,
        earlier: Sequence[ProxyUpstream] = (),
    ) -> tuple[ProxyUpstream, ...]:  # fmt: skip
        """Assign upstreams to their hosts. A host whose gateway is still starting gets a few seconds."""
        if not upstreams or not (on or any(it.is_local for it in upstreams)):
            return proxies.pinned(upstreams, {}, on, earlier=earlier)
        status, deadline = await self.status(), time.monotonic() + _HEARTBEAT_S
        if default_host or await self.internal.record(ROSTER_PAGE):
            wanted = on or ([default_host] if default_host else [])
            while not proxies.lists_hosts(status, wanted) and time.monotonic() < deadline:
                await self._runner.sleep(_POLL_S)
                status = await self.status()
            if not proxies.host_ids(status):
                raise Refused("no host's gateway is running, so the upstream has no host; see `dws status`")
        return proxies.pinned(upstreams, proxies.host_ids(status), on, default_host, earlier)

    async def _tried(self, proxy: Proxy) -> ProxyInfo:
        """Wait until the running gateways agree on the upstreams, but not longer than _TRIAL_S."""
        deadline = time.monotonic() + _TRIAL_S
        while True:
            info = proxy_info(proxy, await self.status())
            if info.is_settled or time.monotonic() > deadline:
                return info
            await self._runner.sleep(_POLL_S)


def _entry(action: str, proxy: Proxy, by: str) -> AuditEntry:
    detail = ", ".join([*(it.label for it in proxy.upstreams), *proxies.describe_options(proxy)])
    return AuditEntry(time.time(), by, action, proxy.name, detail)


def _forbidden(info: ProxyInfo, earlier: Sequence[ProxyUpstream] = ()) -> str:
    """Return why a gateway refuses one of the new upstreams, or ""."""
    refused = (it for it in info.upstreams if it.state == FORBIDDEN and it.upstream not in earlier)
    return next((f"the upstream {it.upstream.label} is not allowed: {it.text}" for it in refused), "")
