"""The API for the cluster's health, alerts, logs and unfinished bulk changes.

Whatever can name every customer's pages is for admins.
"""

import asyncio
import time
from typing import Final

from msgspec.structs import replace

from dws.access.principal import Action
from dws.auth.keys import admin_key
from dws.bulk.record import BulkChange
from dws.doctor.alerts import control
from dws.doctor.alerts.urls import checked_url
from dws.doctor.bulk_survey import change_document
from dws.doctor.contents import Contents, contents_of, read_sites
from dws.doctor.rules.backup_health import HEALTH_PAGES, backup_health
from dws.doctor.rules.findings import Diagnosis
from dws.errors import NotFound
from dws.logs.entries import Entry, RequestEntry
from dws.logs.filters import query_of
from dws.logs.query import DEFAULT_LIMIT, LIMIT_MAX, newest
from dws.logs.reading import LogRequest
from dws.protocol.names import BULK_CHANGES
from dws.sdk.transport.hosts_behind import hosts_behind_warnings
from dws.tenancy.records import KEYS, AccessKey, view_of
from dws.tenancy.records.views import selected
from dws.web.console.api.call import Call, Document
from dws.web.console.requests.parameters import Parameters
from dws.web.console.requests.seen import Fact, key_fact, shown

#: The routes that an open page requests again and again.
_POLLED: Final = {
    f"/api/{it}" for it in ("alerts", "backup", "contents", "doctor", "logs", "proxies", "site", "sites")
}


async def backup(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    call.query(Parameters)
    status = await call.client.status()
    if status.log:  # a balancer that has lost etcd cannot read pages
        return {"backup": None}
    return {"backup": backup_health(status, await call.client.stat(HEALTH_PAGES), time.time())}


async def contents(call: Call) -> Contents:
    call.caller.check(Action.ADMINISTER)
    call.query(Parameters)
    return contents_of(await call.client.status(), await read_sites(call.client))


async def doctor(call: Call) -> Diagnosis:
    call.caller.check(Action.ADMINISTER)
    call.query(Parameters)
    return await call.services.doctor.diagnose()


async def hosts_behind(call: Call) -> Document:
    """Any key may ask, because a customer must know that a removed page may still be served."""
    call.query(Parameters)
    return {"warnings": await hosts_behind_warnings(call.client.internal.runner)}


async def events(call: Call) -> None:
    call.caller.check(Action.ADMINISTER)
    await call.services.monitoring.stream(call.request)


class _NewReceiver(Parameters):
    url: str
    heartbeat: bool = False


class _Receiver(Parameters):
    id: str


async def list_receivers(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    call.query(Parameters)
    return {"receivers": await control.list_receivers(call.client)}


async def add_receiver(call: Call) -> control.Addition:
    call.caller.check(Action.ADMINISTER)
    new, key_file = await call.body(_NewReceiver), call.services.key_file
    url = await asyncio.to_thread(checked_url, new.url, is_heartbeat=new.heartbeat)
    secret = (await asyncio.to_thread(admin_key, key_file)).pair.secret if key_file else b""
    digest = control.url_digest(url, secret)
    return await control.add_receiver(
        call.client, url, is_heartbeat=new.heartbeat, digest=digest, by=call.caller.author
    )


async def remove_receiver(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    old = await control.remove_receiver(call.client, call.query(_Receiver).id, call.caller.author)
    return selected(view_of(old), "id", "url")


async def send_test_alert(call: Call) -> control.DeliveryTest:
    call.caller.check(Action.ADMINISTER)
    [result] = await control.send_tests(call.client, (await call.body(_Receiver)).id, call.caller.author)
    return result


class _Filters(Parameters):
    site: str | None = None
    bucket: str | None = None
    key: str | None = None
    all: bool = False


async def list_log_entries(call: Call) -> Document:
    """Return the newest entries. The reading of the log applies the caller's rights."""
    wanted = call.query(_Filters)
    query = query_of(site=wanted.site, bucket=wanted.bucket, key=wanted.key, has_routine=wanted.all)
    if isinstance(key := call.caller.config.records.get(KEYS + query.key), AccessKey):
        # The log has only the names of keys, and the earlier entries belong to a revoked key of that name.
        query = replace(query, since=key.created_at)
    if wanted.all:
        query = replace(query, limit=LIMIT_MAX)  # The console's own polls are left out below.
    page = await call.services.logs.read(call.caller.principal, LogRequest(query))
    call.seen.check(key_fact(call.caller.config, query.key))
    entries = (it for it in page.entries if not _is_poll(it))
    return {
        "entries": newest(entries, DEFAULT_LIMIT)[::-1],
        "warnings": [f"The log of {host} is missing: {problem}." for host, problem in page.problems.items()],
    }


def _is_poll(entry: Entry) -> bool:
    if not isinstance(entry, RequestEntry) or entry.site or entry.bucket:
        return False
    return entry.group.is_routine and entry.method == "GET" and entry.path.partition("?")[0] in _POLLED


class _Change(Parameters):
    id: str


async def list_bulk_changes(call: Call) -> Document:
    call.query(Parameters)
    # The author and the command can name an operator, a local directory or the place of the backups.
    hidden = {} if call.caller.may(Action.ADMINISTER) else {"by": "", "command": ""}
    return {"changes": [change_document(it) | hidden | shown(_fact(it)) for it in await _visible(call)]}


async def abandon_bulk_change(call: Call) -> Document:
    wanted = call.query(_Change).id
    pages = {it.name: it.version for it in await call.client.internal.records(BULK_CHANGES)}
    if (change := next((it for it in await _visible(call) if it.id == wanted), None)) is None:
        raise NotFound("there is no such unfinished change; it may have finished in the meantime")
    if change.is_running and change.by != call.caller.author:
        # A stolen key must not be able to stop the undo that repairs its damage.
        call.caller.check(Action.ADMINISTER, change.prefixes[0])
    client = call.guarding(replace(_fact(change), pages={change.page: pages.get(change.page, 0)}))
    await client.abandon_bulk_change(wanted, by=call.caller.author)
    return {"id": wanted}


def _fact(change: BulkChange) -> Fact:
    """Return the state of a change. A later change of the same files has the same id."""
    return Fact(
        "run", f"{change.started_at} {change.is_running}", "this change was started again, or stopped"
    )


async def _visible(call: Call) -> list[BulkChange]:
    """Return the unfinished changes that lie wholly within the caller's writable folders."""
    changes, may = await call.client.bulk_changes(), call.caller.may
    return [it for it in changes if all(may(Action.WRITE, at) and may(Action.LIST, at) for at in it.folders)]
