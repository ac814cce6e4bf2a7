"""The API for the caller's own key, for managing access keys, and for the audit log."""

from collections import deque
from typing import Annotated, Final

from msgspec import Meta

from dws.console.api.call import Call, Document
from dws.console.requests.parameters import Parameters
from dws.protocol.limits import TIME_MAX
from dws.protocol.messages import Record
from dws.protocol.names import AUDIT_PREFIX
from dws.tenancy import audit
from dws.tenancy.records import AccessKey

_AUDIT_ENTRIES: Final = 200


class _NewKey(Parameters):
    name: str
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    deploy: tuple[str, ...] = ()
    admin: bool = False
    valid_s: float | None = None


class _KeyName(Parameters):
    name: str


class _AuditQuery(Parameters):
    since: Annotated[float, Meta(ge=0, le=TIME_MAX)] = 0.0
    cursor: str = ""


async def session(call: Call) -> Document:
    call.query(Parameters)
    caller = call.caller
    return {
        "key": caller.key and _key_document(caller.key),
        "is_admin": caller.is_admin,
        "folders": caller.folders,
        "deploy_folders": caller.deploy_folders,
        "gateway_url": call.services.gateway_url,
    }


async def list_keys(call: Call) -> Document:
    call.caller.check_admin()
    call.query(Parameters)
    infos = await call.client.access_keys()
    return {"keys": [_key_document(it.key) | {"last_used_at": it.last_used_at or None} for it in infos]}


async def create_key(call: Call) -> Document:
    call.caller.check_admin()
    new = await call.body(_NewKey)
    made = await call.client.create_access_key(
        new.name, read=new.read, write=new.write, deploy=new.deploy, admin=new.admin, valid_s=new.valid_s,
        by=call.caller.author,
    )  # fmt: skip
    return _key_document(made.key) | {"secret": made.secret, "token": made.token}


async def revoke_key(call: Call) -> Document:
    call.caller.check_admin()
    name = call.query(_KeyName).name
    return _key_document(await call.client.revoke_access_key(name, by=call.caller.author))


async def audit_log(call: Call) -> Document:
    """Return the newest entries before the cursor. Listings run forwards, so all older ones are read too."""
    call.caller.check_admin()
    query = call.query(_AuditQuery)
    newest: deque[Record] = deque(maxlen=_AUDIT_ENTRIES + 1)
    after, more = audit.first_page_at(query.since), True
    while more and not (query.cursor and after >= query.cursor):
        listing = await call.client.listing(AUDIT_PREFIX, after=after)
        newest.extend(it for it in listing.records if not query.cursor or it.name < query.cursor)
        after, more = listing.last, listing.more
    shown = list(reversed(newest))[:_AUDIT_ENTRIES]
    cursor = shown[-1].name if len(newest) > len(shown) else None
    return {"entries": list(map(audit.entry_of, shown)), "cursor": cursor}


def _key_document(key: AccessKey) -> Document:
    return {
        "name": key.name, "id": key.id, "read": key.read, "write": key.write, "deploy": key.deploy,
        "admin": key.admin, "created_at": key.created_at, "expires_at": key.expires_at or None,
        "revoked_at": key.revoked_at or None,
    }  # fmt: skip
