"""The record of a site password."""

from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, unquote

from msgspec import Struct

from dws.protocol.names import CONFIG_PREFIX
from dws.tenancy.records.kind import Effect, RecordKind, Words, declare
from dws.tenancy.records.proxies import DOMAIN_SCOPES

PASSWORDS: Final = f"{CONFIG_PREFIX}passwords/"


class SitePassword(Struct, frozen=True, omit_defaults=True):
    """One user's password for the pages below `prefix`, or with `previews` only for their previews.

    Attributes:
        scrypt: The hash of the password. If it is empty, the prefix is protected and no password matches.
            Without a `salt`, it is the text of a bcrypt hash.
    """

    prefix: str
    user: str
    previews: bool = False
    salt: bytes = b""
    scrypt: bytes = b""
    set_at: float = 0.0
    removed_at: float = 0.0


def password_in(page: str, extra: Mapping[str, str]) -> SitePassword | None:
    """Decode a page that stores a site password, or return None. An unreadable one lets nobody in."""
    if not page.startswith(PASSWORDS):
        return None
    folder, _, last = page.removeprefix(PASSWORDS[:-1]).rpartition("/")
    scope, _, user = last.partition(":")
    closed = SitePassword(f"{folder}/", unquote(user), scope == "previews")
    return PASSWORD_KIND.document_in(page, extra) or closed


def _page(password: SitePassword) -> str:
    scope = "previews" if password.previews else "all"
    return f"{PASSWORDS}{password.prefix[1:]}{scope}:{quote(password.user, safe='')}"


def _reversals(password: SitePassword, _: str) -> list[Words]:
    user = (password.prefix.removeprefix(DOMAIN_SCOPES), password.user, *["--previews"] * password.previews)
    return [("set", *user)] + [("rm", *user)] * (not password.removed_at)


PASSWORD_KIND: Final[RecordKind[SitePassword]] = declare(
    RecordKind(
        prefix=PASSWORDS,
        record_type=SitePassword,
        page=_page,
        from_page=lambda page: password_in(page.name, page.extra),
        effect=Effect.PROTECTS,
        omits_required=True,
        covers=lambda it: [it.prefix],
        ends_with_bucket=True,
        is_set_by_customers=True,
        describe=lambda it: f"password setting for the user {it.user!r} of {it.prefix!r}",
        subject="password",
        reversals=_reversals,
    )
)
