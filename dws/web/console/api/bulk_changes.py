"""The API for unfinished bulk changes. A customer has only those that lie wholly within writable folders."""

from dws.access.principal import Action
from dws.bulk.record import BulkChange
from dws.doctor.bulk_survey import change_document
from dws.errors import NotFound
from dws.web.console.api.call import Call, Document
from dws.web.console.requests.parameters import Parameters


class _Change(Parameters):
    id: str


async def list_changes(call: Call) -> Document:
    call.query(Parameters)
    # The author and the command can name an operator, a local directory or the place of the backups.
    hidden = {} if call.caller.may(Action.ADMINISTER) else {"by": "", "command": ""}
    return {"changes": [change_document(it) | hidden for it in await _visible(call)]}


async def abandon_change(call: Call) -> Document:
    wanted = call.query(_Change).id
    if (change := next((it for it in await _visible(call) if it.id == wanted), None)) is None:
        raise NotFound("there is no such unfinished change; it may have finished in the meantime")
    if change.is_running and change.by != call.caller.author:
        # A stolen key must not be able to stop the undo that repairs its damage.
        call.caller.check(Action.ADMINISTER, change.prefixes[0])
    await call.client.abandon_bulk_change(wanted, by=call.caller.author)
    return {"id": wanted}


async def _visible(call: Call) -> list[BulkChange]:
    changes, may = await call.client.bulk_changes(), call.caller.may
    return [it for it in changes if all(may(Action.WRITE, at) and may(Action.LIST, at) for at in it.folders)]
