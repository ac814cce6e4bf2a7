"""Finds the hosts that have not heard of a change, and so may still serve what it has removed or closed."""

import time
from typing import Final

from dws.client.operation import SimpleRequest
from dws.errors import DwsError
from dws.protocol.messages import HostsBehind, Ping, Remove, Reserve, Revise
from dws.sdk.transport.dispatcher import Dispatcher

#: The balancer waits half a second for the hosts in each round.
_ROUNDS_MAX: Final = 4
_TIMEOUT_S: Final = 5.0


def may_withdraw(request: object) -> bool:
    """Return True if a request to the balancer can remove or close something that visitors could read."""
    if isinstance(request, Reserve):
        from dws.access.exposure import controls_access

        return any(controls_access(page.name) for page in request.pages)
    return isinstance(request, Remove | Revise)


async def hosts_behind_warnings(runner: Dispatcher) -> list[str]:
    """Wait briefly until every host has all changes so far. Return a warning if some host lacks one."""
    try:
        hosts = await _hosts_behind(runner)
    except DwsError as error:
        return [f"could not check that every host has the latest changes: {error}"]
    text = (
        f"could not tell {', '.join(hosts)} about the latest changes. A host that is cut off from the cluster"
        " keeps serving public sites as they were, by default for up to a day; see `dws host ls`"
    )
    return [text] if hosts else []


async def _hosts_behind(runner: Dispatcher) -> list[str]:
    deadline = time.monotonic() + _TIMEOUT_S
    rounds: list[set[str]] = []
    for _ in range(_ROUNDS_MAX):
        reply = await runner.result(SimpleRequest(runner.directory, deadline, Ping(wants_hosts_behind=True)))
        if not isinstance(reply, HostsBehind):
            return []  # only a leading balancer knows the hosts
        rounds.append(set(reply.hosts))
        if not reply.may_catch_up:
            break
    # Later rounds also wait for the changes of other clients.
    return sorted(set.intersection(*rounds))
