"""The API for proxies. It is for admins, because an upstream can be any address that a gateway reaches."""

from urllib.parse import quote

from msgspec import field
from msgspec.structs import asdict

from dws.access.principal import Action
from dws.protocol.limits import PROXY_TIMEOUT_S
from dws.tenancy.certificates import CertificateInfo
from dws.tenancy.passwords import password_prefix, shown_prefix
from dws.tenancy.proxies import checked_name
from dws.tenancy.proxy_health import ProxyInfo
from dws.tenancy.records import Domain, Proxy, page_of
from dws.web.console.api.call import Call, Document
from dws.web.console.api.sites import certificate_summary, site_url
from dws.web.console.requests.parameters import Parameters
from dws.web.console.requests.seen import Fact, settings_fact, shown


class _Name(Parameters):
    name: str


class _Removal(_Name):
    allow_public: bool = False


class _Options(_Name):
    on: tuple[str, ...] = ()
    request_headers: dict[str, str | None] = field(default_factory=dict)
    response_headers: dict[str, str | None] = field(default_factory=dict)


class _NewProxy(_Options, kw_only=True):
    upstreams: tuple[str, ...]
    health_path: str = ""
    health_body: str = ""
    timeout_s: float = PROXY_TIMEOUT_S
    strip_prefix: bool = False
    compress: bool = True
    body_max_bytes: int = 0
    verify_tls: bool = True
    tls_name: str = ""
    error_page: str = ""
    allow_public: bool = False


class _Change(_Options):
    upstreams: tuple[str, ...] | None = None
    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()
    health_path: str | None = None
    health_body: str | None = None
    timeout_s: float | None = None
    strip_prefix: bool | None = None
    compress: bool | None = None
    body_max_bytes: int | None = None
    forget_headers: tuple[str, ...] = ()
    verify_tls: bool | None = None
    tls_name: str | None = None
    error_page: str | None = None


async def list_proxies(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    call.query(Parameters)
    infos, domains = await call.client.proxies(), {it.host: it for it in await call.client.domains()}
    certificates = {it.host: it for it in await call.client.certificates()}
    proxies = [
        it.document | _domain_document(call, it, domain, certificates.get(domain.host))
        for it in infos
        if (domain := domains.get(it.proxy.host))
    ]
    hosts = {it.name for it in (await call.client.status()).front_ends if it.host_id}
    return {"proxies": proxies, "hosts": sorted(hosts)}


async def add_proxy(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    new = await call.body(_NewProxy)
    options = asdict(new)
    options["error_page"] = new.error_page.encode()
    return _outcome(await call.client.add_proxy(**options, by=call.caller.author))


async def set_proxy(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    change = await call.body(_Change)
    options = asdict(change)
    options["error_page"] = None if change.error_page is None else change.error_page.encode()
    client = call.guarding(_fact(call, *checked_name(change.name)))
    return _outcome(await client.set_proxy(**options, by=call.caller.author))


async def remove_proxy(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    old = call.query(_Removal)
    client = call.guarding(_fact(call, *checked_name(old.name)))
    return {"name": (await client.remove_proxy(**asdict(old), by=call.caller.author)).name}


def _fact(call: Call, host: str, path: str) -> Fact:
    return settings_fact(call.caller.config, f"the settings of {host}{path}", [page_of(Proxy(host, path))])


def _outcome(info: ProxyInfo) -> Document:
    return info.document | {"warnings": info.notices}


def _domain_document(
    call: Call, info: ProxyInfo, domain: Domain, certificate: CertificateInfo | None
) -> Document:
    path = quote(f"{domain.prefix[:-1]}{info.proxy.path}/")
    return {
        "url": None if domain.host.startswith("*.") else site_url(call, [domain], path),
        "site": domain.prefix or None,
        "password_path": shown_prefix(password_prefix(domain, info.proxy.path)),
        "certificate": certificate_summary(certificate),
        **call.caller.declaration(info.proxy),
        **shown(_fact(call, info.proxy.host, info.proxy.path)),
    }
