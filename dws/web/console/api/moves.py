"""The API for renaming and moving a file or a folder."""

from contextlib import aclosing
from typing import Final

from dws.access.principal import Action
from dws.bulk.executor import committed_batches
from dws.bulk.moves.rules import Move, NeedsOption, Option
from dws.bulk.moves.survey import plan_move
from dws.bulk.review import ALLOW_UNSEEN
from dws.errors import ErrorReason
from dws.hazards import Hazard, Unsafe
from dws.protocol.error_table import report_of
from dws.web.console.api.call import Call, Document
from dws.web.console.api.files import Accepting
from dws.web.console.api.serving import why_unseen
from dws.web.console.requests.responses import send_json

_FILES_MAX: Final = 100_000


class _Move(Accepting):
    source: str
    target: str
    merge: bool = False
    across_buckets: bool = False


async def move(call: Call) -> Document | None:
    body, caller = await call.body(_Move), call.caller

    def check(old_name: str, new_name: str) -> None:
        for action, name in ((Action.READ, old_name), (Action.DELETE, old_name), (Action.WRITE, new_name)):
            (caller.check_folder if name.endswith("/") else caller.check_file)(name, action)
        if old_name.endswith("/"):
            caller.check(Action.LIST, old_name)

    check(body.source, body.target)
    reason = "" if body.allow_unseen else await why_unseen(call, body.target)
    if reason and not await why_unseen(call, body.source):
        raise Unsafe([Hazard(ErrorReason.NO_EFFECT, reason, option=ALLOW_UNSEEN)])
    options = [option for option in Option if getattr(body, option)]
    wanted = Move(body.source, body.target, options, body.consent(body.target))
    try:
        plan = await plan_move(call.client, wanted, on_file=check, max_files=_FILES_MAX, by=caller.author)
    except NeedsOption as error:
        send_json(call.request, {"error": str(error), "option": error.option}, report_of(error).http_status)
        return None
    # The move continues if the browser leaves, but not if the key is revoked.
    async with aclosing(committed_batches(call.client, plan)) as batches:
        async for _ in batches:
            caller = await call.services.authenticator.caller_of(call.request)
            check(body.source, body.target)
    return {"moved": plan.count, **({"warnings": plan.warnings} if plan.warnings else {})}
