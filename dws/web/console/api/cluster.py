"""The API for the cluster's health. Whatever can name every customer's pages is for admins."""

import time

from dws.access.principal import Action
from dws.doctor.contents import Contents, contents_of, read_sites
from dws.doctor.rules.backup_health import HEALTH_PAGES, backup_health
from dws.doctor.rules.findings import Diagnosis
from dws.sdk.transport.hosts_behind import hosts_behind_warnings
from dws.web.console.api.call import Call, Document
from dws.web.console.requests.parameters import Parameters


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
