"""The API for the caller's own key, for managing access keys, and for the audit log."""

from collections import deque
from typing import Annotated, Final

from msgspec import Meta

from dws.access.hidden_files import BROWSER_PATTERN
from dws.access.key_changes import KeyChanges
from dws.access.policy import Action, readable_folders
from dws.config.revocation import changes_by_key, revoke_descendants
from dws.errors import BadRequest
from dws.protocol.limits import TIME_MAX
from dws.protocol.messages import Record
from dws.protocol.names import AUDIT_PREFIX
from dws.sdk.paging import pages_of
from dws.tenancy import audit
from dws.tenancy.records import ROOT, view_of
from dws.tenancy.validation import checked_key_name
from dws.web.console.api.call import Call, Document
from dws.web.console.requests.messages import Named, Parameters, is_dry_run
from dws.web.console.requests.seen import key_fact, shown

_AUDIT_ENTRIES: Final = 200


class _NewKey(Named):
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    deploy: tuple[str, ...] = ()
    objects: tuple[str, ...] = ()
    admin: bool = False
    valid_s: float | None = None
    no_delete: bool = False
    no_list: bool = False
    allow_delete: tuple[str, ...] = ()
    domains: tuple[str, ...] = ()
    upstreams: tuple[str, ...] = ()


class _KeyQuery(Named):
    since: Annotated[float, Meta(ge=0, le=TIME_MAX)] | None = None


class _Revocation(_KeyQuery):
    descendants: bool = False


class _AuditQuery(Parameters):
    since: Annotated[float, Meta(ge=0, le=TIME_MAX)] = 0.0
    cursor: str = ""


async def session(call: Call) -> Document:
    caller = call.caller
    logged = readable_folders(caller.principal, caller.config)
    return {
        "key": caller.principal.key and view_of(caller.principal.key),
        "is_admin": caller.may(Action.ADMINISTER),
        "folders": caller.folders(Action.READ),
        "deploy_folders": caller.folders(Action.DEPLOY),
        "log_folders": [ROOT] if logged is None else sorted({it.prefix for it in logged}),
        "gateway_url": call.services.gateway_url,
        "hidden_names": BROWSER_PATTERN,
    }


async def list_keys(call: Call) -> Document:
    keys = [
        it.document | call.caller.declaration(it.key) | shown(key_fact(call.caller.config, it.key.name))
        for it in await call.client.access_keys()
    ]
    return {"keys": keys}


async def create_key(call: Call, body: _NewKey) -> Document:
    made = await call.client.create_access_key(**body.given, by=call.caller.author)
    return view_of(made.key) | {"secret": made.secret, "token": made.token}


async def revoke_key(call: Call, query: _Revocation) -> Document:
    own, by = call.caller.principal.key, call.caller.author
    client = call.guarding(key_fact(call.caller.config, checked_key_name(query.name)))
    if not query.descendants:
        if query.since is not None:
            raise BadRequest("the parameter `since` applies only with `descendants`")
        return view_of(await client.revoke_access_key(query.name, by=by))
    if is_dry_run(call.request):
        raise BadRequest("`dry_run` cannot be combined with `descendants`; /api/key-changes lists those keys")
    revoked: list[str] = []
    left = await revoke_descendants(
        client, query.name, query.since, keep=own.name if own else "", on_revoked=revoked.append, by=by
    )
    key = await client.revoke_access_key(query.name, by=by)
    return view_of(key) | {"descendants": revoked, "changes": left}


async def key_changes(call: Call, query: _KeyQuery) -> KeyChanges:
    call.seen.check(key_fact(call.caller.config, query.name))
    return await changes_by_key(call.client, query.name, query.since)


async def audit_log(call: Call, query: _AuditQuery) -> Document:
    """Return the newest entries before the cursor. Listings run forwards, so all older ones are read too."""
    newest: deque[Record] = deque(maxlen=_AUDIT_ENTRIES + 1)
    async for listing in pages_of(call.client, AUDIT_PREFIX, after=audit.first_page_at(query.since)):
        newest.extend(it for it in listing.records if not query.cursor or it.name < query.cursor)
        if query.cursor and listing.last >= query.cursor:
            break
    shown = list(reversed(newest))[:_AUDIT_ENTRIES]
    cursor = shown[-1].name if len(newest) > len(shown) else None
    return {"entries": list(map(audit.entry_of, shown)), "cursor": cursor}
