"""Requests to the agents of other hosts. Each call has its own connections, so any thread can make one."""

import time
from collections.abc import Iterable, Mapping
from contextlib import closing
from datetime import UTC, datetime
from typing import Final, Protocol, TypeVar

import msgspec
import zmq

from dws.auth.keys import ClusterKeys
from dws.errors import WrongVersion
from dws.host.link.messages import (
    REPLY_MAX_BYTES,
    Failure,
    GetReport,
    GetRoster,
    Reply,
    Report,
    Request,
    SavedRoster,
)
from dws.host.report import HostReport
from dws.host.roster import Host, Roster
from patterns.request_reply import Requester
from patterns.zeromq.calls import Calls
from patterns.zeromq.curve import Secure
from patterns.zeromq.sockets import make_context

_DECODER: Final[msgspec.json.Decoder[Reply]] = msgspec.json.Decoder(Reply)


class _HasEndpoint(Protocol):
    @property
    def endpoint(self) -> str: ...


_Peer = TypeVar("_Peer", bound=_HasEndpoint)


def fetch_reports(hosts: Iterable[Host], keys: ClusterKeys, timeout_s: float) -> dict[str, HostReport]:
    """Ask all hosts at once, and return the reports of those that answer in time, by host id."""
    ids = {host.agent: host.id for host in hosts}
    replies = ask(dict.fromkeys(ids, GetReport()), as_node(keys), timeout_s)
    return {
        ids[agent]: reply.report
        for agent, reply in replies.items()
        if isinstance(reply, Report) and reply.report.host_id == ids[agent]
    }


def newest_roster(known: Roster, keys: ClusterKeys, timeout_s: float) -> Roster:
    """Return the newest roster among `known` and those that its hosts have saved."""
    replies = ask({host.agent: GetRoster() for host in known.hosts}, as_node(keys), timeout_s)
    saved = [reply.roster for reply in replies.values() if isinstance(reply, SavedRoster) and reply.roster]
    return max((known, *(each for each in saved if each.id == known.id)), key=lambda each: each.generation)


def as_node(keys: ClusterKeys) -> Secure:
    """Return the function that makes a socket authenticate with the node key."""
    return keys.node(datetime.now(UTC)).secure


def ask(requests: Mapping[_Peer, Request], secure: Secure | None, timeout_s: float) -> dict[_Peer, Reply]:
    """Send each agent its request, and return the replies that arrive in time."""
    deadline = time.monotonic() + timeout_s
    poller = zmq.Poller()
    replies: dict[_Peer, Reply] = {}
    with make_context() as context:
        calls: Calls[_Peer] = Calls(
            context, Requester(0), lambda socket, added: poller.register(socket, zmq.POLLIN if added else 0),
            frame_max_bytes=REPLY_MAX_BYTES, secure=secure,
        )  # fmt: skip
        with closing(calls):
            for agent, request in requests.items():
                calls.call(agent.endpoint, msgspec.json.encode(request), agent, deadline)
            while len(replies) < len(requests) and (left_s := deadline - time.monotonic()) > 0:
                for socket, _ in poller.poll(int(left_s * 1000) + 1):
                    if received := calls.receive(socket):
                        agent, body, _ = received
                        replies[agent] = _decoded(body, agent)
    return replies


def _decoded(body: memoryview, agent: _HasEndpoint) -> Reply:
    try:
        return _DECODER.decode(body)
    except msgspec.DecodeError as error:
        text = f"cannot read the reply of {agent} ({error}); install the same version of dws on both hosts"
        return Failure(WrongVersion.code, text)
