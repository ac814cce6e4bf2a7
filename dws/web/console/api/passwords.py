"""The API for the passwords that visitors need for a site, a folder or an address."""

from collections.abc import Iterator

from dws.access.path_patterns import Pattern
from dws.access.policy import Action
from dws.errors import BadName
from dws.routing.password_scopes import with_addresses
from dws.routing.survey import Survey
from dws.tenancy.passwords import (
    PasswordInfo,
    checked_prefix,
    is_folder_prefix,
    overlap,
    password_infos,
    password_prefix,
    shown_prefix,
)
from dws.tenancy.proxies import host_and_path, resolved_prefix
from dws.tenancy.records import ROOT, SitePassword, page_of
from dws.tenancy.records.proxies import DOMAIN_SCOPES
from dws.tenancy.records.views import default_view
from dws.tenancy.validation import unicode_host
from dws.web.console.api.buckets import folder_document
from dws.web.console.api.call import Call, Document
from dws.web.console.api.files import Folder
from dws.web.console.requests.caller import Caller
from dws.web.console.requests.messages import Consenting
from dws.web.console.requests.seen import Fact, settings_fact, shown


class _User(Consenting):
    path: str
    user: str
    previews: bool = False


class _NewPassword(_User, kw_only=True):
    password: str


async def list_passwords(call: Call, query: Folder) -> Document:
    """Return the passwords of a folder, and of the folders within and around it."""
    path, caller = query.path, call.caller
    if _is_address(caller, path):
        path = shown_prefix(resolved_prefix(caller.config, path))
    if not (is_domain := _is_address(caller, path)):
        caller.check_folder(path, Action.DEPLOY if caller.may(Action.DEPLOY, path) else Action.LIST)
    found: list[Document] = []
    survey = Survey(caller.config)
    withheld: set[tuple[str, bool]] = set()
    for it in password_infos(caller.config):
        if not (it.prefix.startswith(path) or path.startswith(it.prefix) or it.prefix == ROOT):
            continue
        # A user name is half of a credential, so only those who may change it see it.
        if caller.may(Action.CHANGE_PASSWORD, it.prefix):
            stored = it.prefix if is_folder_prefix(it.prefix) else DOMAIN_SCOPES + it.prefix
            declaration = caller.declaration(SitePassword(stored, it.user, it.previews))
            found.append(_document(with_addresses(survey, it)) | declaration | shown(_fact(caller, stored)))
        elif (it.prefix, it.previews) not in withheld:
            withheld.add((it.prefix, it.previews))
            found.append(_document(it) | {"user": None, "set_at": None})
    may_change = caller.may(Action.CHANGE_PASSWORD, path)
    folder = None if is_domain else folder_document(call, path)
    seen = shown(_fact(caller, DOMAIN_SCOPES + path if is_domain else path)) if may_change else {}
    rules = list(_password_rules(caller, path))
    return {"passwords": found, "rules": rules, "may_change": may_change, "folder": folder} | seen


def _password_rules(caller: Caller, path: str) -> Iterator[Document]:
    """Describe the domains' rules that have passwords within or around a folder or an address."""
    for domain in (it for it in caller.config.domains.values() if it.rules):
        for number, rule in ((number, it) for number, it in enumerate(domain.rules, 1) if it.passwords):
            if overlap(shown_prefix(password_prefix(domain, Pattern(rule.path).folder)), path):
                yield {
                    "address": unicode_host(domain.host) + rule.path, "number": number,
                    "users": sorted(rule.passwords) if caller.may(Action.ADMINISTER) else None,
                    **caller.declaration(domain),
                }  # fmt: skip


async def set_password(call: Call, body: _NewPassword) -> Document:
    _check_change(call.caller, body.path)
    # The check for typos would name folders that the caller may not see.
    allow_public = body.allow_public or not call.caller.may(Action.ADMINISTER)
    prefix = resolved_prefix(call.caller.config, body.path)
    client = call.guarding(_fact(call.caller, prefix, SitePassword(prefix, body.user, body.previews)))
    info = await client.set_password(
        body.path, body.user, body.password, previews=body.previews, by=call.caller.author,
        allow_public=allow_public, allow_losses=body.allow_losses,
    )  # fmt: skip
    return _document(info)


async def remove_password(call: Call, query: _User) -> Document:
    caller = call.caller
    _check_change(caller, query.path)
    prefix = resolved_prefix(caller.config, query.path, is_removal=True)
    [info] = await call.guarding(_fact(caller, prefix)).remove_password(
        query.path, query.user, previews=query.previews, by=caller.author, **query.accepted
    )
    return _document(info)


def _fact(caller: Caller, prefix: str, *added: SitePassword) -> Fact:
    """Return the fact that the passwords of a stored prefix are unchanged."""
    stored = (it for it in caller.config.pages_of(SitePassword).values() if it.prefix == prefix)
    return settings_fact(
        caller.config, f"the passwords for {shown_prefix(prefix)}", map(page_of, (*stored, *added))
    )


def _is_address(caller: Caller, path: str) -> bool:
    """Return True if an admin names an address, such as `HOST/PATH/`. No grant covers that."""
    return bool(host_and_path(path, caller.config)[0]) and caller.may(Action.ADMINISTER)


def _check_change(caller: Caller, path: str) -> None:
    if _is_address(caller, path):
        return
    caller.check_folder(path, Action.CHANGE_PASSWORD)
    # The client normalizes a prefix, and the grant was checked only for this spelling.
    if (prefix := checked_prefix(path)) != path:
        raise BadName(f"cannot set a password for {path[:80]!r}, which would be read as {prefix[:80]!r}")


def _document(info: PasswordInfo) -> Document:
    view = default_view(info)
    return {"path": view.pop("prefix"), **view}
