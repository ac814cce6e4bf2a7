"""The API for the cluster's health. It names servers and every customer's pages, so it is for admins."""

import time

from dws.access.principal import Action
from dws.console.api.call import Call, Document
from dws.console.requests.parameters import Parameters
from dws.console.services.doctor import Diagnosis
from dws.diagnostics.backup_health import HEALTH_PAGES, backup_health, can_report_backups


async def backup(call: Call) -> Document:
    call.caller.check(Action.ADMINISTER)
    call.query(Parameters)
    status = await call.client.status()
    if not can_report_backups(status):
        return {"backup": None}
    return {"backup": backup_health(status, await call.client.stat(HEALTH_PAGES), time.time())}


async def doctor(call: Call) -> Diagnosis:
    call.caller.check(Action.ADMINISTER)
    call.query(Parameters)
    return await call.services.doctor.diagnose()


async def events(call: Call) -> None:
    call.caller.check(Action.ADMINISTER)
    await call.services.monitoring.stream(call.request)
