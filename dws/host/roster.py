"""The roster: the hosts of a cluster, and the roles that each of them should run.

The roster says what is wanted, and each host's agent makes its own nodes match. Hosts of different versions
share it, so a field keeps its name, and a new field needs a default.
"""

from enum import StrEnum
from typing import Final, Self

from msgspec import Struct
from msgspec.structs import replace

from dws.protocol.config import Config
from patterns.address import Address

DEFAULT_PORT: Final = 5600
HOSTS_MAX: Final = 200
#: The number of hosts that run a balancer and an etcd member in a highly available cluster.
VOTERS: Final = 3

# Offsets from a host's base port. The balancer has the first three ports.
_AGENT_OFFSET: Final = 3
_ETCD_CLIENT_OFFSET: Final = 4
_ETCD_PEER_OFFSET: Final = 5
#: The port at which the hosts in --hosts find each other.
DISCOVERY_OFFSET: Final = 6
_PROXY_LINK_OFFSET: Final = 7
#: The first disk's two ports begin here, and those of the other disks follow.
DISKS_OFFSET: Final = 10


class HostState(StrEnum):
    JOINING = "joining"
    """The host has redeemed an invitation, but none of its web servers has come up yet."""
    ACTIVE = "active"
    LEAVING = "leaving"
    """The host keeps running while its pages and its vote move to other hosts."""
    STOPPING = "stopping"
    """The host must stop all its nodes, so that the balancer can forget them. Its agent keeps running."""

    @property
    def is_leaving(self) -> bool:
        return self in (HostState.LEAVING, HostState.STOPPING)


class Seat(Struct, frozen=True):
    """A host's membership in the etcd that dws manages.

    Attributes:
        id: The name of the etcd member and of its data directory. It is never reused.
        initial_cluster: etcd's --initial-cluster. While it is empty, the member must not start.
        is_first: True for the member that creates the etcd cluster.
        is_voter: True once the member has voted. From then on it must never start without its data.
    """

    id: str
    initial_cluster: str = ""
    is_first: bool = False
    is_voter: bool = False


class Host(Struct, frozen=True, kw_only=True):
    """A host's entry. The coordinator sets `state`, `runs_balancer` and `seat`, and the host itself the rest.

    Attributes:
        id: A random id, which tells a reinstalled host from its predecessor of the same name.
        name: Also the name of its balancer and of its gateway.
        address: Where the other hosts reach it.
        moves: How often the address or the port has changed.
        is_address_fixed: False for a first host without --bind, whose address `dws host invite` chooses.
        servers: The names of its web servers, one for each disk.
        can_vote: True if etcd is installed.
        etcd_version: The version of the installed etcd, or "" if it is unknown.
        is_forced_out: True if the operator accepts that its removal may lose pages.
        accepts_fewer_copies: True if its removal may leave pages with fewer copies than their own number.
    """

    id: str
    name: str
    address: str
    port: int = DEFAULT_PORT
    moves: int = 0
    is_address_fixed: bool = True
    place: str = ""
    version: str = ""
    servers: tuple[str, ...] = ()
    can_vote: bool = False
    etcd_version: str = ""
    state: HostState = HostState.JOINING
    is_forced_out: bool = False
    accepts_fewer_copies: bool = False
    runs_balancer: bool = False
    seat: Seat | None = None

    @property
    def balancer(self) -> Address:
        return Address(self.address, self.port)

    @property
    def agent(self) -> Address:
        return Address(self.address, self.port + _AGENT_OFFSET)

    @property
    def etcd_client(self) -> Address:
        return Address(self.address, self.port + _ETCD_CLIENT_OFFSET)

    @property
    def etcd_peer(self) -> Address:
        return Address(self.address, self.port + _ETCD_PEER_OFFSET)

    @property
    def proxy_link(self) -> Address:
        """Where other hosts reach the upstreams that belong to this host."""
        return Address(self.address, self.port + _PROXY_LINK_OFFSET)


class OpenInvitation(Struct, frozen=True):
    """An invitation, known by the digest of its secret. `used_by` is the id of the host that redeemed it."""

    digest: str
    expires_at: float
    used_by: str = ""


class Turn(Struct, frozen=True):
    """One host's right to restart its nodes with the shared settings that have this digest."""

    host_id: str
    digest: str


class Succession(Struct, frozen=True):
    """The move of the only balancer to this host. `generation` is that of the roster that began it."""

    host_id: str
    generation: int


class Roster(Struct, frozen=True, kw_only=True):
    """The hosts of one cluster.

    Attributes:
        id: A random id, chosen by the first host.
        generation: Increases with every change.
        copies: The number of copies that the balancers keep now.
        wanted_copies: The operator's choice, or 0. `copies` rises to it when there are enough web servers.
        settings: The settings that all hosts share. Each host applies a change in its `turn`.
        etcd_id: The token of the etcd that dws manages, or "" if there is none.
        etcd_version: The oldest version that a member of that etcd runs, or "" if it is unknown.
        uses_etcd: True once the balancers share their log through that etcd.
        external_peers: The address of an etcd that the operator runs. dws then manages none.
        succession: While it is set, two hosts have `runs_balancer`, but at most one of them serves.
    """

    id: str
    generation: int = 1
    hosts: tuple[Host, ...]
    copies: int = 1
    wanted_copies: int = 0
    settings: dict[str, str] = {}
    turn: Turn | None = None
    etcd_id: str = ""
    etcd_version: str = ""
    uses_etcd: bool = False
    external_peers: str = ""
    invitations: tuple[OpenInvitation, ...] = ()
    succession: Succession | None = None

    @property
    def balancers(self) -> list[str]:
        """The balancers' endpoints."""
        return [host.balancer.endpoint for host in self.hosts if host.runs_balancer]

    @property
    def last_voter(self) -> Host | None:
        """The only host that still takes part in etcd, if there is only one. It must leave etcd next."""
        voters = [host for host in self.hosts if host.seat or host.runs_balancer]
        return voters[0] if self.uses_etcd and len(voters) == 1 else None

    @property
    def successor(self) -> Host | None:
        """The host to which the only balancer is moving, if it is."""
        return self.host(self.succession.host_id) if self.succession else None

    @property
    def last_known_s(self) -> float:
        """How long a host serves public sites while no balancer answers."""
        return float(self.settings.get("config.last_known_s", Config().last_known_s))

    def host(self, host_id: str) -> Host | None:
        return next((host for host in self.hosts if host.id == host_id), None)

    def named(self, name: str) -> Host | None:
        return next((host for host in self.hosts if host.name.casefold() == name.casefold()), None)

    def with_host(self, host: Host) -> Self:
        """Return the roster with this entry added, or in place of the entry with the same id."""
        return replace(self, hosts=tuple({each.id: each for each in (*self.hosts, host)}.values()))

    def without_host(self, host_id: str) -> Self:
        return replace(self, hosts=tuple(host for host in self.hosts if host.id != host_id))
