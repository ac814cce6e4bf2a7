"""The record of a domain, with its rules."""

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from dws.protocol.names import CONFIG_PREFIX
from dws.tenancy.records.kind import Effect, RecordKind, Words, declare
from dws.tenancy.records.proxies import ProxyUpstream

DOMAINS: Final = f"{CONFIG_PREFIX}domains/"


class Rule(Struct, frozen=True, omit_defaults=True, kw_only=True, forbid_unknown_fields=True):
    """One rule of a domain. Its fields are the keys in docs/reference/rules.md, apart from the last two.

    A request gets the first matching action, and all matching guards and headers. A node that does not know
    one of the keys cannot read the domain's record, so it never serves a domain without one of its guards.

    Attributes:
        match_headers: The values that request headers must have. `*` stands for any text, and "" for a
            header that is absent.
        status: The status of a `redirect` or a `block`, or 0 for 301 and 403.
        passwords: The hash of each user's password.
        no_password: True to exempt the matching requests from passwords.
        upstreams: The servers of `proxy` with their hosts, which dws fills in when it stores the rule.
            `login_upstreams` are those of `forward_auth`.
    """

    # What the rule matches.
    path: str = "/*"
    except_paths: tuple[str, ...] = field(default=(), name="except")
    methods: tuple[str, ...] = ()
    match_headers: dict[str, str] = {}
    # Actions.
    respond: int = 0
    body: str = ""
    redirect: str = ""
    status: int = 0
    proxy: tuple[str, ...] = ()
    on: tuple[str, ...] = ()
    health: str = ""
    health_body: str = ""
    strip_prefix: bool = False
    timeout: str | float = ""
    compress: bool = True
    max_body: str | int = ""
    verify_tls: bool = True
    tls_name: str = ""
    # Headers.
    request_headers: dict[str, str] = {}
    remove_request_headers: tuple[str, ...] = ()
    response_headers: dict[str, str] = {}
    remove_response_headers: tuple[str, ...] = ()
    # Guards.
    block: bool = False
    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()
    forward_auth: str = ""
    copy_headers: tuple[str, ...] = ()
    sign_in: str = ""
    rate_limit: str = ""
    passwords: dict[str, str] = {}
    no_password: bool = False

    upstreams: tuple[ProxyUpstream, ...] = ()
    login_upstreams: tuple[ProxyUpstream, ...] = ()

    @property
    def has_action(self) -> bool:
        return bool(self.respond or self.redirect or self.proxy)

    @property
    def has_headers(self) -> bool:
        removes = self.remove_request_headers or self.remove_response_headers
        return bool(self.request_headers or self.response_headers or removes)

    @property
    def has_guard(self) -> bool:
        return self.restricts or bool(self.rate_limit)

    @property
    def restricts(self) -> bool:
        """True if the rule decides who may see something. A rate limit does not."""
        return any((self.block, self.allow, self.deny, self.forward_auth, self.passwords))

    @property
    def all_methods(self) -> frozenset[str]:
        """The methods that the rule is limited to. GET includes HEAD."""
        return frozenset((*self.methods, "HEAD") if "GET" in self.methods else self.methods)


class Domain(Struct, frozen=True, omit_defaults=True):
    """A host name that serves the pages below `prefix`, or else redirects to the URL `redirect_to`.

    A domain that has neither has only proxies, or is a preview domain: a wildcard that gives each preview its
    own host name.

    Attributes:
        host: The name in lower-case ASCII. A leading `*.` stands for any one label.
        prefix: A page name prefix with a trailing slash, or "" for a redirect.
        hsts_s: How long browsers must insist on HTTPS for this host. 0 makes them forget an earlier period,
            and None sends no such header.
        is_for_proxies: True if the domain has no folder, and only its proxies and rules answer.
        aliases: Further host names that answer exactly as `host` does.
        listings: True if a folder without an index page shows its entries.
    """

    host: str
    prefix: str = ""
    redirect_to: str = ""
    created_at: float = 0.0
    removed_at: float = 0.0
    hsts_s: Annotated[int, Meta(ge=0)] | None = None
    is_for_proxies: bool = False
    rules: tuple[Rule, ...] = ()
    aliases: tuple[str, ...] = ()
    listings: bool = False

    @property
    def is_for_previews(self) -> bool:
        return not (self.prefix or self.redirect_to or self.is_for_proxies)

    @property
    def target(self) -> str:
        return self.prefix or self.redirect_to or ("proxies" if self.is_for_proxies else "previews")


def domain_in_use(bucket: str, host: str) -> str:
    """Return the error message for the removal of a bucket that a domain serves."""
    advice = f"remove that first, or run `dws bucket rm -r {bucket}`"
    return f"the bucket {bucket!r} still has the domain {host}; {advice}"


def _view(domain: Domain) -> dict[str, object]:
    return {
        "host": domain.host,
        "prefix": domain.prefix or None,
        "redirect_to": domain.redirect_to or None,
        "previews": domain.is_for_previews,
        "proxies": domain.is_for_proxies,
        "hsts_s": domain.hsts_s,
        "created_at": domain.created_at,
    }


def _reversals(domain: Domain, changes: str) -> list[Words]:
    if not domain.removed_at:
        if "domain add" in changes:
            return [("rm", domain.host)]
        # The change of a proxy also stores its domain again, which is no reason to remove that.
        return [("set", domain.host, "--hsts", "off") if "HSTS" in changes else ("ls",)]
    if domain.is_for_proxies:
        return []  # it returns with its first proxy
    if domain.is_for_previews:
        return [("add", domain.host, "--previews")]
    return [("add", domain.host, "--to" if domain.prefix else "--redirect-to", domain.target)]


DOMAIN_KIND: Final[RecordKind[Domain]] = declare(
    RecordKind(
        prefix=DOMAINS,
        record_type=Domain,
        page=lambda it: DOMAINS + it.host,
        effect=Effect.PUBLISHES,
        omits_required=True,
        covers=lambda it: [it.prefix] if it.prefix else [],
        removal_refusal=lambda it, bucket: domain_in_use(bucket, it.host),
        describe=lambda it: f"record of the domain {it.host!r}",
        view=_view,
        subject="domain",
        reversals=_reversals,
    )
)
