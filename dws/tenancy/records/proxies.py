"""The records of a proxy and of an error page."""

from typing import Annotated, Final

from blake3 import blake3
from msgspec import Meta, Struct

from dws.protocol.addresses import url_path
from dws.protocol.limits import PROXY_TIMEOUT_S, UPSTREAMS_MAX
from dws.protocol.names import CONFIG_PREFIX, RESERVED_PREFIX
from dws.tenancy.records.kind import Effect, RecordKind, Words, declare
from dws.tenancy.records.views import default_view

PROXIES: Final = f"{CONFIG_PREFIX}proxies/"
#: The names below this prefix stand for URLs that have no folder. No page can have such a name.
DOMAIN_SCOPES: Final = f"{RESERVED_PREFIX}domains/"
#: Stands for the value of a request header, which may be a secret.
HIDDEN: Final = "(hidden)"
_ERROR_PAGES: Final = f"{CONFIG_PREFIX}error-pages/"
_INTERNAL: Final = ("sealed_headers", "precedes_rules", "label", "tag", "error_digest")


def domain_scope(host: str, path: str = "") -> str:
    """Return the prefix that stands for a URL path in passwords and in traffic counts."""
    return f"{DOMAIN_SCOPES}{host}{path}/"


class ProxyUpstream(Struct, frozen=True, omit_defaults=True):
    """One server behind a proxy.

    Attributes:
        url: Its address, such as `http://127.0.0.1:3000` or `unix:///run/app.sock`.
        host_id: The only host that connects to this address, or "" if every gateway does.
        host_name: That host's name when the upstream was added.
        group: The group whose accounts it serves, or "" if the proxy has no groups.
    """

    url: str
    host_id: str = ""
    host_name: str = ""
    group: str = ""

    @property
    def label(self) -> str:
        url = f"{self.group}={self.url}" if self.group else self.url
        return f"{url} on {self.host_name}" if self.host_id else url


class Proxy(Struct, frozen=True, omit_defaults=True):
    """A part of a domain that HTTP servers answer.

    It is stored either in a rule of its domain, or in a page of its own, whose content is its error page.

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
        base_path: What precedes the path that the upstreams get.
        hash_by: What selects a request's upstream or group, such as `cookie:session`, or "".
        precedes_rules: True if it stands before the first of its domain's actions that would hide it.
        rule_number: The position of the rule that stores it, from 1, or 0 if it has its own page.
        label: What follows the host in its name, if that is not its path.
        tag: Tells it apart from other rules with the same path, whatever their positions.
        error_digest: The digest by which its rule refers to its error page.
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
    base_path: str = ""
    hash_by: str = ""
    precedes_rules: bool = False
    # These follow from the domain, and are never stored in the proxy's page.
    rule_number: int = 0
    label: str = ""
    tag: str = ""
    error_digest: str = ""

    @property
    def name(self) -> str:
        """Its address, such as `shop.example.org/api`. The second proxy of an address ends with `#2`."""
        return self.host + (self.label or self.path)

    @property
    def key(self) -> str:
        """Identifies it within and between gateways. Unlike the name, this does not depend on other rules."""
        return f"{self.host}{self.path}#{self.tag}" if self.tag else self.host + self.path

    @property
    def groups(self) -> tuple[str, ...]:
        """The groups among which its accounts are divided, if any."""
        return tuple(sorted({it.group for it in self.upstreams if it.group}))

    @property
    def home(self) -> str:
        """The path that its upstreams get for a request for its own address."""
        return self.base_path + ("/" if self.strip_prefix else url_path(f"{self.path}/"))

    @property
    def scope(self) -> str:
        """The prefix under which its traffic is counted."""
        return domain_scope(self.name)

    @property
    def error_page_name(self) -> str:
        """The name of the page whose content is its error page."""
        digest = self.error_digest
        return ERROR_PAGE_KIND.page_of(ErrorPage(self.host, digest)) if digest else PROXY_KIND.page_of(self)

    def removed(self, at: float) -> "Proxy":
        """Return the record that marks this proxy's removal. It keeps only where requests went."""
        return Proxy(
            self.host, self.path, self.upstreams, strip_prefix=self.strip_prefix, base_path=self.base_path,
            removed_at=at,
        )  # fmt: skip


class ErrorPage(Struct, frozen=True, omit_defaults=True):
    """The record of a page whose content is the error page of some of a domain's rules."""

    host: str
    digest: str
    removed_at: float = 0.0


def error_page_of(host: str, content: bytes) -> ErrorPage:
    return ErrorPage(host, blake3(content).hexdigest(16))


def _view(proxy: Proxy) -> dict[str, object]:
    hidden = {name: value and HIDDEN for name, value in proxy.request_headers.items()}
    view = {name: value for name, value in default_view(proxy).items() if name not in _INTERNAL}
    return {"name": proxy.name, **view, "request_headers": hidden}


def _reversals(proxy: Proxy, changes: str) -> list[Words]:
    if proxy.removed_at:
        return [("add", proxy.name, "UPSTREAM")]
    return [("set", proxy.name, "UPSTREAM")] * ("proxy set" in changes) + [("rm", proxy.name)]


PROXY_KIND: Final[RecordKind[Proxy]] = declare(
    RecordKind(
        prefix=PROXIES,
        record_type=Proxy,
        page=lambda it: f"{PROXIES}{it.host}{it.path}/proxy",
        effect=Effect.PUBLISHES,
        is_disposable=True,
        describe=lambda it: f"record of the proxy {it.name!r}",
        view=_view,
        subject="proxy",
        reversals=_reversals,
    )
)
ERROR_PAGE_KIND: Final[RecordKind[ErrorPage]] = declare(
    RecordKind(
        prefix=_ERROR_PAGES,
        record_type=ErrorPage,
        page=lambda it: f"{_ERROR_PAGES}{it.host}/{it.digest}",
        effect=Effect.NONE,
        is_disposable=True,
        describe=lambda it: f"error page of the domain {it.host!r}",
        view=lambda it: {"host": it.host},
    )
)
