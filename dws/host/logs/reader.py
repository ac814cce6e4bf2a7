"""Reads the logs of all hosts. On a host, that needs no balancer, so it also works during an outage."""

import socket
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from dws.auth.keys import ClusterKeys
from dws.host.directory import HostDirectory
from dws.host.link.client import as_node, ask
from dws.host.link.messages import Failure, GetLog, LogIs, Reply
from dws.host.logs.collector import reading_endpoint
from dws.host.roster import Roster
from dws.host.roster_store import RosterStore
from dws.logs.reading import LogPage, LogRequest, merged
from dws.protocol.messages import FrontEndStatus
from dws.protocol.names import ROSTER_PAGE
from dws.sdk.client import Client

_TIMEOUT_S: Final = 3.0


class _Source(NamedTuple):
    """A collector. One that cannot be reached from this machine has a `problem`."""

    name: str
    endpoint: str
    problem: str = ""


def read_logs(
    request: LogRequest, key_file: Path | None, directory: HostDirectory | None, connect: Callable[[], Client]
) -> LogPage:
    """Ask all collectors at once. `directory` is that of this host, if there is one. Raises DwsError."""
    keys = ClusterKeys.load(key_file) if key_file else None
    saved = directory.roster() if directory else None
    sources = _agents(saved) if saved else _sources_in_cluster(connect, keys)
    requests = {it: GetLog(request.query, request.position_of(it.name)) for it in sources if not it.problem}
    replies = ask(requests, as_node(keys) if keys else None, _TIMEOUT_S)
    excerpts = {it.name: reply.excerpt for it, reply in replies.items() if isinstance(reply, LogIs)}
    problems = {it.name: it.problem or _problem(replies.get(it)) for it in sources if it.name not in excerpts}
    return merged(request, excerpts, problems)


def _agents(roster: Roster) -> list[_Source]:
    return [_Source(host.name, host.agent.endpoint) for host in roster.hosts]


def _sources_in_cluster(connect: Callable[[], Client], keys: ClusterKeys | None) -> list[_Source]:
    with connect() as client:
        if keys and any(client.stat([ROSTER_PAGE])):
            return _agents(RosterStore(client, keys).read())
        return [_own_collector(it) for it in client.status().front_ends if not it.is_down]


def _own_collector(front_end: FrontEndStatus) -> _Source:
    if front_end.host == socket.gethostname():
        return _Source(front_end.name, reading_endpoint(front_end.url))
    return _Source(front_end.name, "", f"it runs without an agent on {front_end.host}; run `dws logs` there")


def _problem(reply: Reply | None) -> str:
    return reply.text if isinstance(reply, Failure) else f"it did not answer within {_TIMEOUT_S:g} s"
