"""The nodes of a single-host cluster, as a function of its options and of the nodes that are up."""

from collections.abc import Iterator, Mapping
from pathlib import Path

from msgspec import Struct

from dws.protocol.addresses import is_loopback
from dws.settings.declarations import flags_for
from dws.supervisor import etcd_members
from dws.supervisor.node_group import BALANCER, CONSOLE, ETCD, GATEWAY, S3, WEBSERVER, NodeCommand
from dws.supervisor.options import BALANCERS_APART, ClusterOptions, balancer_name, config_flags
from patterns.address import Address


class Situation(Struct, kw_only=True):
    """Everything that decides the nodes.

    Attributes:
        bind: The IP address that the nodes listen on.
        peers: The balancers' `--peers`.
        endpoints: The balancers and front ends that have been up, by name. They keep their ports.
    """

    options: ClusterOptions
    bind: str = "127.0.0.1"
    keys: Path | None = None
    members: tuple[etcd_members.EtcdMember, ...] = ()
    peers: str = ""
    is_rebuilding: bool = False
    endpoints: dict[str, str] = {}

    @property
    def balancers(self) -> str:
        """The endpoints of the balancers that have been up, separated by commas."""
        return ",".join(endpoint for name, endpoint in self.endpoints.items() if name.startswith(BALANCER))


def wanted_nodes(situation: Situation) -> list[NodeCommand]:
    """Return the nodes in the order in which they start. A node needs those of earlier roles to be up."""
    return [*_etcd(situation), *_balancers(situation), *_front_ends(situation), *_webservers(situation)]


def _etcd(situation: Situation) -> Iterator[NodeCommand]:
    for member in situation.members:
        data = situation.options.data / member.name
        arguments = (*etcd_members.flags_of(member, situation.members), "--data", str(data))
        yield NodeCommand(ETCD, member.name, data, arguments)


def _balancers(situation: Situation) -> Iterator[NodeCommand]:
    options = situation.options
    for number in range(options.balancers):
        values = {"port": options.port and options.port + BALANCERS_APART * number, "peers": situation.peers}
        if options.balancers == 1:
            values |= {"name": None, "advertise": None}
        flags = ["--rebuild"] if situation.is_rebuilding else []
        yield _node(situation, BALANCER, balancer_name(number + 1), values, *flags)


def _front_ends(situation: Situation) -> Iterator[NodeCommand]:
    options = situation.options
    ports = {GATEWAY: options.http_port, S3: options.s3_port, CONSOLE: options.console_port}
    for number, role in enumerate(role for role, port in ports.items() if port is not None):
        values: dict[str, object] = {"port": ports[role]}
        if number:
            # Only the first one listens on the redirect port. It answers the others' ACME challenges too.
            values["redirect_port"] = None
        if role == CONSOLE and not options.node_settings.get("public_urls"):
            values["public_urls"] = situation.endpoints.get(GATEWAY)
        if role == CONSOLE and situation.keys is None and not is_loopback(options.host):
            # Without keys the console has no login.
            values |= {"bind": "127.0.0.1", "advertise": "127.0.0.1"}
        yield _node(situation, role, role, values)


def _webservers(situation: Situation) -> Iterator[NodeCommand]:
    options = situation.options
    fixed_ports = iter(options.webserver_ports)
    for number in range(options.webservers):
        values: dict[str, object] = {
            each: next(fixed_ports, 0) for each in ("port", "jobs_port", "http_port")
        }
        if not options.has_http_endpoints:
            del values["http_port"]
        values["place"] = options.places[number % len(options.places)]
        yield _node(situation, WEBSERVER, f"web-{number + 1}", values)


def _node(situation: Situation, role: str, name: str, own: Mapping[str, object], *flags: str) -> NodeCommand:
    options, data = situation.options, situation.options.data / name
    values = options.node_settings | {
        "name": name, "data": data, "keys": situation.keys, "balancer": situation.balancers,
        "bind": situation.bind, "advertise": options.advertise or options.host, "place": options.places[0],
        "record": options.record, **own,
    }  # fmt: skip
    if name in situation.endpoints:
        values["port"] = Address.parse(situation.endpoints[name]).port
    return NodeCommand(
        role, name, data, (role, *flags, *flags_for(role, values), *config_flags(options.config))
    )
