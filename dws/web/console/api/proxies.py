"""The API for proxies. It is for admins, because an upstream can be any address that a gateway reaches."""

from typing import Any
from urllib.parse import quote

from dws.config.proxy_calls import split_name
from dws.tenancy.certificates import CertificateInfo
from dws.tenancy.passwords import password_prefix, shown_prefix
from dws.tenancy.proxy_health import ProxyInfo
from dws.tenancy.records import Domain
from dws.web.console.api.call import Call, Document
from dws.web.console.api.sites import certificate_summary, domain_fact, site_url
from dws.web.console.requests.messages import Named
from dws.web.console.requests.seen import Fact, shown


class _Removal(Named):
    allow_public: bool = False


class _Options(Named):
    """An option that is None keeps its current value, or gets its default in a new proxy."""

    on: tuple[str, ...] | None = None
    request_headers: dict[str, str | None] | None = None
    response_headers: dict[str, str | None] | None = None
    health_path: str | None = None
    health_body: str | None = None
    timeout_s: float | None = None
    strip_prefix: bool | None = None
    compress: bool | None = None
    body_max_bytes: int | None = None
    verify_tls: bool | None = None
    tls_name: str | None = None
    error_page: str | None = None
    hash_by: str | None = None
    allow_public: bool = False

    @property
    def arguments(self) -> dict[str, Any]:
        return self.given | ({} if self.error_page is None else {"error_page": self.error_page.encode()})


class _NewProxy(_Options, kw_only=True):
    upstreams: tuple[str, ...]


class _Change(_Options):
    upstreams: tuple[str, ...] | None = None
    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()
    forget_headers: tuple[str, ...] = ()


async def list_proxies(call: Call) -> Document:
    infos, domains = await call.client.proxies(), {it.host: it for it in await call.client.domains()}
    certificates = {it.host: it for it in await call.client.certificates()}
    proxies = [
        it.document | _domain_document(call, it, domain, certificates.get(domain.host))
        for it in infos
        if (domain := domains.get(it.proxy.host))
    ]
    hosts = {it.name for it in (await call.client.status()).front_ends if it.host_id}
    return {"proxies": proxies, "hosts": sorted(hosts)}


async def add_proxy(call: Call, body: _NewProxy) -> Document:
    return _outcome(await call.client.add_proxy(**body.arguments, by=call.caller.author))


async def set_proxy(call: Call, body: _Change) -> Document:
    client = call.guarding(_fact(call, body.name))
    return _outcome(await client.set_proxy(**body.arguments, by=call.caller.author))


async def remove_proxy(call: Call, query: _Removal) -> Document:
    client = call.guarding(_fact(call, query.name))
    return {"name": (await client.remove_proxy(**query.given, by=call.caller.author)).name}


def _fact(call: Call, name: str) -> Fact:
    return domain_fact(call, split_name(name)[0])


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
        **call.caller.declaration(domain if info.proxy.rule_number else info.proxy),
        **shown(domain_fact(call, domain.host)),
    }
