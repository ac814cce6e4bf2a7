"""The new host's side of a join.

The identity is saved before the invitation is used, and the roster last. A join that is interrupted at any
point can therefore be repeated with the same directory and the same invitation.
"""

import time
from collections.abc import Callable
from functools import partial
from secrets import token_bytes
from typing import Final

from msgspec.structs import replace
from zmq.utils import z85

from dws.auth.keys import ClusterKeys
from dws.errors import ConfigError, Refused, TimedOut, TryAgain, Unreachable, WrongCluster, from_code
from dws.host.directory import HostDirectory, Identity
from dws.host.joining.admission import Invitation, address_error, host_id_of, port_range
from dws.host.joining.network import address_towards, connection_error, host_name, listening
from dws.host.link.client import ask
from dws.host.link.messages import Failure, Redeem, Welcome
from dws.host.roster import DEFAULT_PORT, Roster
from dws.runtime.files.store_directory import make_directory
from patterns.address import Address, plain_host
from patterns.zeromq.curve import KeyPair, Secure, dial
from patterns.zeromq.handshake import Handshake, look

_HANDSHAKE_TIMEOUT_S: Final = 3.0
_REPLY_TIMEOUT_S: Final = 20.0
_RETRY_S: Final = 0.5


def join(
    directory: HostDirectory, invitation_text: str, *, name: str = "", address: str = "",
    port: int = DEFAULT_PORT, timeout_s: float = 15.0,
) -> Roster:  # fmt: skip
    """Make `directory` that of a host in the invitation's cluster, unless it already is. Return the roster.

    `name` defaults to the machine's name, with a number if that name is taken. `address` defaults to the one
    from which this machine reaches the cluster. No new attempt starts after `timeout_s`.
    """
    invitation = Invitation.parse(invitation_text)
    if roster := _earlier_roster(directory, invitation):
        return roster
    request = join_request(directory, name, address, port, invitation.secret)
    attempt = partial(_redeem_at, z85.encode(invitation.cluster_key), request)
    return save_welcome(directory, _first_welcome(invitation.agents, attempt, timeout_s))


def join_request(directory: HostDirectory, name: str, address: str, port: int, secret: bytes = b"") -> Redeem:
    """Mark the directory as joining, and return the join request. `secret` is that of an invitation."""
    if error := address_error(address or "localhost", port):
        raise ConfigError(error)
    return Redeem(
        name=host_name(name), may_rename=not name, address=plain_host(address), port=port,
        invitation_secret=secret, join_secret=_join_secret(directory),
    )  # fmt: skip


def save_welcome(directory: HostDirectory, welcome: Welcome) -> Roster:
    ClusterKeys.parse(welcome.key_file, "the cluster's reply").save(directory.keys)
    directory.save_roster(welcome.roster)
    return welcome.roster


def _earlier_roster(directory: HostDirectory, invitation: Invitation) -> Roster | None:
    """Return the roster if the directory has already joined. Raise DwsError if it cannot join."""
    remedy = "to join, move that directory away or choose an empty one"
    if not directory.keys.exists():
        if directory.roster_file.exists() or any(directory.balancer.glob("*")):
            raise Refused(f"{directory.path} has the data of a cluster, but no key file; {remedy}")
        return None
    if ClusterKeys.load(directory.keys).identity.public != z85.encode(invitation.cluster_key):
        raise WrongCluster(f"{directory.path} belongs to another cluster than the invitation; {remedy}")
    roster, identity = directory.roster(), directory.identity()
    if roster and not (identity and roster.host(identity.host_id)):
        raise Refused(f"{directory.path} belongs to a host that was removed from the cluster; {remedy}")
    return roster


def _join_secret(directory: HostDirectory) -> bytes:
    if (identity := directory.identity()) and identity.join_secret:
        return identity.join_secret
    secret = token_bytes()
    make_directory(directory.path)
    directory.save_identity(Identity(host_id_of(secret), is_invited=True, join_secret=secret))
    return secret


def _first_welcome(
    agents: tuple[Address, ...], attempt: Callable[[Address], Welcome], timeout_s: float
) -> Welcome:
    """Try the agents in turn, until one of them admits or refuses this host."""
    deadline = time.monotonic() + timeout_s
    while True:
        errors = []
        for agent in agents:
            try:
                return attempt(agent)
            except (Unreachable, TryAgain, WrongCluster) as error:
                errors.append(error)
        reasons = "; ".join(dict.fromkeys(map(str, errors)))
        if all(isinstance(error, WrongCluster) for error in errors):
            raise WrongCluster(f"{reasons}; run `dws host invite` on the cluster that this host should join")
        if time.monotonic() >= deadline:
            raise TimedOut(
                f"could not join within {timeout_s:g} s: {reasons}. Check the cluster with `dws host ls`, and"
                " that no firewall blocks its ports. Then run this command again with the same invitation"
            )
        time.sleep(_RETRY_S)


def _redeem_at(cluster_key: bytes, request: Redeem, agent: Address) -> Welcome:
    secure = partial(dial, server=cluster_key, own=KeyPair.of(token_bytes(32)))
    handshake = look(agent.host, agent.port, cluster_key, secure, _HANDSHAKE_TIMEOUT_S)
    if handshake in (Handshake.OTHER_SERVER, Handshake.HAS_NO_KEYS):
        raise WrongCluster(f"the invitation is for another cluster than the one at {agent}")
    if handshake is not Handshake.GOOD:
        raise Unreachable(f"{agent} does not answer")
    return ask_to_join(agent, secure, replace(request, address=request.address or address_towards(agent)))


def ask_to_join(agent: Address, secure: Secure, request: Redeem) -> Welcome:
    """Send the request while this host's ports are open for the cluster's test. Raises DwsError."""
    with listening(request.address, port_range(request.port)):
        reply = ask({agent: request}, secure, _REPLY_TIMEOUT_S).get(agent)
    if isinstance(reply, Failure):
        raise from_code(reply.code, reply.text)
    if not isinstance(reply, Welcome):
        raise Unreachable(f"{agent} does not answer")
    _check_balancers(reply.roster)
    return reply


def _check_balancers(roster: Roster) -> None:
    """Raise Unreachable unless this host can connect to all ports of some balancer."""
    error = None
    for host in (each for each in roster.hosts if each.runs_balancer):
        if not (error := connection_error(host.address, range(host.port, host.agent.port))):
            return
    if error:
        raise Unreachable(f"this host cannot connect to the balancer at {error}")
