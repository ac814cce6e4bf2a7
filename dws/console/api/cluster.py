"""The API for the cluster's health. It names servers and every customer's pages, so it is for admins."""

from dws.access.principal import Action
from dws.console.api.call import Call
from dws.console.requests.parameters import Parameters
from dws.console.services.doctor import Diagnosis


async def doctor(call: Call) -> Diagnosis:
    call.caller.check(Action.ADMINISTER)
    call.query(Parameters)
    return await call.services.doctor.diagnose()


async def events(call: Call) -> None:
    call.caller.check(Action.ADMINISTER)
    await call.services.monitoring.stream(call.request)
