"""The record of a domain."""

from typing import Annotated, Final

from msgspec import Meta, Struct

from dws.protocol.names import CONFIG_PREFIX
from dws.tenancy.records.kind import Effect, RecordKind, Words, declare

DOMAINS: Final = f"{CONFIG_PREFIX}domains/"


class Domain(Struct, frozen=True, omit_defaults=True):
    """A host name that serves the pages below `prefix`, or else redirects to the URL `redirect_to`.

    A domain that has neither has only proxies, or is a preview domain: a wildcard that gives each preview its
    own host name.

    Attributes:
        host: The name in lower-case ASCII. A leading `*.` stands for any one label.
        prefix: A page name prefix with a trailing slash, or "" for a redirect.
        hsts_s: How long browsers must insist on HTTPS for this host. 0 makes them forget an earlier period,
            and None sends no such header.
        is_for_proxies: True if the domain has no folder, and only its proxies answer.
    """

    host: str
    prefix: str = ""
    redirect_to: str = ""
    created_at: float = 0.0
    removed_at: float = 0.0
    hsts_s: Annotated[int, Meta(ge=0)] | None = None
    is_for_proxies: bool = False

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
