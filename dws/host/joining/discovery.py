"""Both sides of the discovery port, at which the hosts in --hosts find and admit each other.

The port's CURVE keys are derived from the cluster secret, so it works before a key file exists. The key file
itself is random, which lets the operator change or drop the secret at any time.
"""

import logging
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

from blake3 import blake3

from dws.auth.keys import ClusterKeys
from dws.errors import NotAllowed, Refused, TimedOut, TryAgain, Unreachable
from dws.host.directory import HostDirectory
from dws.host.joining.admission import HostList, hosts_to_join, with_new_host
from dws.host.joining.inviting import OpenStore, redeem
from dws.host.joining.join import ask_to_join, join_request, save_welcome
from dws.host.link.client import ask
from dws.host.link.messages import GetRoster, Redeem, Reply, Request, SavedRoster, Welcome
from dws.host.link.server import LinkServer
from dws.host.roster import DISCOVERY_OFFSET, Roster
from dws.supervisor.options import address
from patterns.address import Address
from patterns.zeromq.curve import KeyPair, Secure, dial, listen

_log = logging.getLogger("dws.host")

_ASK_S: Final = 3.0
_RETRY_S: Final = 1.0


def discovery_server(
    directory: HostDirectory, secret: str, bind: str, port: int, open_store: OpenStore | None = None
) -> LinkServer:
    """Start the server of the host with the base port `port`. Without `open_store`, it admits nobody."""
    client_key = _key_pair(secret, "client").public

    def answer(request: Request, sender: bytes) -> Reply:
        if sender != client_key or not isinstance(request, GetRoster | Redeem):
            raise NotAllowed("this port is only for joins with DWS_CLUSTER_SECRET")
        if isinstance(request, GetRoster):
            return SavedRoster(directory.roster())
        if open_store is None:
            raise TryAgain("the other host has not joined a cluster yet")
        roster = redeem(request, open_store, with_new_host)
        return Welcome(ClusterKeys.load(directory.keys).text(), roster)

    secure = partial(listen, own=_key_pair(secret, "server"), domain="discovery")
    return LinkServer(Address(address(bind), port + DISCOVERY_OFFSET), secure, answer)


def discover(
    directory: HostDirectory, hosts: HostList, *, name: str, bind: str, port: int, timeout_s: float = 600.0
) -> Roster | None:
    """Join the cluster of the listed hosts, and return its roster. Return None if this host must found it.

    A refused host keeps trying, so that it joins as soon as the operator has removed its predecessor.
    """
    secret, wait = hosts.secret, _Waiting(timeout_s).wait
    secure = partial(dial, server=_key_pair(secret, "server").public, own=_key_pair(secret, "client"))
    while True:
        with closing(discovery_server(directory, secret, bind or hosts.own, port)):
            members = _await_members(hosts, port, secure, wait)
        if not members:
            return None
        request = join_request(directory, name, hosts.own, port)
        for member in members:
            try:
                welcome = ask_to_join(Address(member, port + DISCOVERY_OFFSET), secure, request)
            except (Refused, TryAgain, Unreachable) as error:
                wait(str(error))
            else:
                return save_welcome(directory, welcome)


def _await_members(hosts: HostList, port: int, secure: Secure, wait: Callable[[str], None]) -> list[str]:
    names = {Address(host, port + DISCOVERY_OFFSET): host for host in hosts.others}
    while True:
        clusters = {
            names[peer]: reply.roster.id if reply.roster else ""
            for peer, reply in ask(dict.fromkeys(names, GetRoster()), secure, _ASK_S).items()
            if isinstance(reply, SavedRoster)
        }
        try:
            return hosts_to_join(hosts, clusters)
        except TryAgain as error:
            wait(str(error))


class _Waiting:
    """The pauses between attempts. Each new reason is logged, and TimedOut is raised after `timeout_s`."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._started_at = time.monotonic()
        self._reason = ""

    def wait(self, reason: str) -> None:
        if time.monotonic() - self._started_at >= self._timeout_s:
            raise TimedOut(f"this host is empty, and could not join within {self._timeout_s:g} s: {reason}")
        if reason != self._reason:
            _log.warning("this host is empty, and waits to join: %s", reason)
            self._reason = reason
        time.sleep(_RETRY_S)


def _key_pair(secret: str, side: str) -> KeyPair:
    material = secret.encode(errors="surrogateescape")
    return KeyPair.of(blake3(material, derive_key_context=f"dws discovery 1: {side}").digest())
