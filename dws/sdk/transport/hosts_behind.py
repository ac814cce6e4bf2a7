"""Finds the hosts that have not heard of a change, and so may still serve what it has removed or closed."""

import time
from typing import Final

from dws.client.operation import SimpleRequest
from dws.errors import DwsError, NotInForce
from dws.protocol.messages import HostsBehind, Ping, Remove, Reserve, Revise
from dws.sdk.transport.dispatcher import Dispatcher

#: The balancer waits half a second for the hosts in each round.
_ROUNDS_MAX: Final = 4
#: A protection fails if a host is behind, so it waits longer for one that is only slow.
_PROTECTION_ROUNDS_MAX: Final = 16
_TIMEOUT_PER_ROUND_S: Final = 1.25


def may_withdraw(request: object) -> bool:
    """Return True if a request to the balancer can remove or close something that visitors could read."""
    if isinstance(request, Reserve):
        from dws.access.guard_files import controls_access

        return any(controls_access(page.name) for page in request.pages)
    return isinstance(request, Remove | Revise)


async def require_in_force(runner: Dispatcher) -> None:
    """Call this after a change that protects something. Raise NotInForce unless every host has the change.

    A command may have further steps, so its runner's `on_protection` postpones the check until its end.
    """
    if runner.on_protection is not None:
        runner.on_protection()
    elif warnings := await hosts_behind_warnings(runner, protects=True):
        raise not_in_force(warnings)


def not_in_force(warnings: list[str]) -> NotInForce:
    return NotInForce(
        f"the change is stored, but may not be in force everywhere: {'; '.join(warnings)}. A host gets the"
        " change when it reconnects; keep it off until then, or remove it with `dws host remove`"
    )


async def hosts_behind_warnings(runner: Dispatcher, *, protects: bool = False) -> list[str]:
    """Wait briefly until every host has all changes so far. Return a warning if some host lacks one."""
    try:
        hosts = await _hosts_behind(runner, _PROTECTION_ROUNDS_MAX if protects else _ROUNDS_MAX)
    except DwsError as error:
        return [f"could not check that every host has the latest changes: {error}"]
    text = (
        f"could not tell {', '.join(hosts)} about the latest changes. A host that is cut off from the cluster"
        " keeps serving public sites as they were, by default for up to a day; see `dws host ls`"
    )
    return [text] if hosts else []


async def _hosts_behind(runner: Dispatcher, rounds_max: int) -> list[str]:
    deadline = time.monotonic() + rounds_max * _TIMEOUT_PER_ROUND_S
    rounds: list[set[str]] = []
    for _ in range(rounds_max):
        reply = await runner.result(SimpleRequest(runner.directory, deadline, Ping(wants_hosts_behind=True)))
        if not isinstance(reply, HostsBehind):
            return []  # only a leading balancer knows the hosts
        rounds.append(set(reply.hosts))
        if not reply.may_catch_up:
            break
    # Later rounds also wait for the changes of other clients.
    return sorted(set.intersection(*rounds))
