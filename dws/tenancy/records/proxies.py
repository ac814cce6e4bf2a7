"""The record of a proxy."""

from typing import Annotated, Final

from msgspec import Meta, Struct

from dws.protocol.limits import PROXY_TIMEOUT_S, UPSTREAMS_MAX
from dws.protocol.names import CONFIG_PREFIX, RESERVED_PREFIX
from dws.tenancy.records.kind import Effect, RecordKind, Words, declare
from dws.tenancy.records.views import default_view

PROXIES: Final = f"{CONFIG_PREFIX}proxies/"
#: The names below this prefix stand for URLs that have no folder. No page can have such a name.
DOMAIN_SCOPES: Final = f"{RESERVED_PREFIX}domains/"
#: Stands for the value of a request header, which may be a secret.
HIDDEN: Final = "(hidden)"


def domain_scope(host: str, path: str = "") -> str:
    """Return the prefix that stands for a URL path in passwords and in traffic counts."""
    return f"{DOMAIN_SCOPES}{host}{path}/"


class ProxyUpstream(Struct, frozen=True, omit_defaults=True):
    """One server behind a proxy.

    Attributes:
        url: Its address, such as `http://127.0.0.1:3000` or `unix:///run/app.sock`.
        host_id: The only host that connects to this address, or "" if every gateway does.
        host_name: That host's name when the upstream was added.
    """

    url: str
    host_id: str = ""
    host_name: str = ""

    @property
    def label(self) -> str:
        return f"{self.url} on {self.host_name}" if self.host_id else self.url


class Proxy(Struct, frozen=True, omit_defaults=True):
    """A part of a domain that HTTP servers answer. The content of its page is its error page.

    Attributes:
        host: The name of a domain. The proxy has no effect without that domain.
        path: The decoded URL prefix without a trailing slash, such as `/api`, or "" for the whole domain.
        health_path: The URL path and query that probes request, or "" if they only connect.
        health_body: The words that the response to a probe must contain, or "" for any response.
        timeout_s: How long an upstream may take to start its response, or to accept more of a request.
        body_max_bytes: The size limit for request bodies, or 0 for none.
        request_headers: The headers to set, by lower-case name. None removes a header. `response_headers`
            does the same for responses.
        sealed_headers: The encrypted values of those `request_headers` that are HIDDEN.
        verify_tls: False if an `https://` upstream may present any certificate.
        tls_name: The name by which `https://` upstreams are requested and verified, or "" for their own.
        changed_at: The time of the last change. Gateways name it in their reports.
    """

    host: str
    path: str = ""
    upstreams: Annotated[tuple[ProxyUpstream, ...], Meta(max_length=UPSTREAMS_MAX)] = ()
    health_path: str = ""
    timeout_s: Annotated[float, Meta(gt=0)] = PROXY_TIMEOUT_S
    strip_prefix: bool = False
    compress: bool = True
    body_max_bytes: Annotated[int, Meta(ge=0)] = 0
    request_headers: dict[str, str | None] = {}
    response_headers: dict[str, str | None] = {}
    verify_tls: bool = True
    has_error_page: bool = False
    created_at: float = 0.0
    changed_at: float = 0.0
    removed_at: float = 0.0
    sealed_headers: dict[str, bytes] = {}
    tls_name: str = ""
    health_body: str = ""

    @property
    def name(self) -> str:
        """The proxy's name in commands, such as `shop.example.org/api`."""
        return self.host + self.path

    @property
    def base_path(self) -> str:
        """What precedes the path that the upstreams get. Only the proxy of a rule can have one."""
        return ""

    @property
    def scope(self) -> str:
        """The prefix under which its traffic is counted."""
        return domain_scope(self.host, self.path)

    def removed(self, at: float) -> "Proxy":
        """Return the record that marks this proxy's removal. It keeps no header values."""
        return Proxy(self.host, self.path, removed_at=at)


def _view(proxy: Proxy) -> dict[str, object]:
    hidden = {name: value and HIDDEN for name, value in proxy.request_headers.items()}
    view = {name: value for name, value in default_view(proxy).items() if name != "sealed_headers"}
    return {"name": proxy.name, **view, "request_headers": hidden}


def _reversals(proxy: Proxy, changes: str) -> list[Words]:
    if proxy.removed_at:
        return [("add", proxy.name, "UPSTREAM")]
    return [("set", proxy.name, "UPSTREAM")] * ("proxy set" in changes) + [("rm", proxy.name)]


PROXY_KIND: Final[RecordKind[Proxy]] = declare(
    RecordKind(
        prefix=PROXIES,
        record_type=Proxy,
        page=lambda it: f"{PROXIES}{it.name}/proxy",
        effect=Effect.PUBLISHES,
        is_disposable=True,
        describe=lambda it: f"record of the proxy {it.name!r}",
        view=_view,
        subject="proxy",
        reversals=_reversals,
    )
)
