"""A drill's cluster on hosts of its own, each of which runs every role: a member of etcd, a balancer, a web
server and a gateway.

What lives here: what runs on which host, and switching one off and on. What must not: the network (lan.py).
"""

import socket
import time
from typing import Any, ClassVar, Final

from dws.supervisor import etcd_members
from dws.supervisor.etcd_members import EtcdMember
from dws.supervisor.node_group import BALANCER, ETCD, GATEWAY, WEBSERVER
from loadgen.drill.cluster import DrillCluster
from loadgen.drill.lan import Lan, address
from patterns.zeromq import interrupts

_ETCD_PORT: Final = 2379
_BALANCER_PORT: Final = 5600
_HTTP_PORT: Final = 8080
#: What visitors have asked of a gateway is answered by then, when no new ones are sent there.
_LEAVE_S: Final = 0.5
#: Longer than it takes a busy machine, and than the first packet that is sent again.
_REACHED_WITHIN_S: Final = 4.0


class HostsCluster(DrillCluster):
    """As many hosts as balancers, numbered from 1. Their network is `lan`, once the cluster has started."""

    #: The place of each host that is not where the drill is, and the distance between two places.
    sites: ClassVar[dict[int, str]] = {}
    round_trip_s: ClassVar = 0.0

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.hosts = {
            number: [f"{ETCD}-{number}", balancer, f"web-{number}", f"{GATEWAY}-{number}"]
            for number, balancer in enumerate(self.balancers, 1)
        }
        self.webservers = [f"web-{number}" for number in self.hosts]
        self.urls: dict[str, float] = {}
        """Of the gateways to which visitors are sent, and since when. Other threads read it."""

    def _start_all(self) -> None:
        self.lan = Lan(self.sites, self.round_trip_s)
        self._resources.callback(self.lan.close)
        for number in self.hosts:
            self.lan.plug_in(number)
        addresses = {name: address(self.host_of(name)) for name in self._nodes_on(*self.hosts)}
        self.endpoint = ",".join(f"tcp://{addresses[name]}:{_BALANCER_PORT}" for name in self.balancers)
        self.members = tuple(
            EtcdMember(name, _ETCD_PORT, _ETCD_PORT + 1, host)
            for name, host in addresses.items()
            if name.startswith(ETCD)
        )
        for name in addresses:
            self._add(name, self._arguments_of(name))
        # Balancers and web servers wait for those before them by themselves.
        self.start(*self.nodes)
        self.open(*self.hosts)

    def _arguments_of(self, name: str) -> list[str]:
        for member in self.members:
            if member.name == name:
                return etcd_members.flags_of(member, self.members)
        number = self.host_of(name)
        own = ["--name", name, "--bind", address(number), "--no-keys"]
        if name in self.balancers:
            peers = etcd_members.peers_of(self.members)
            return [BALANCER, *own, "--port", str(_BALANCER_PORT), "--peers", peers]
        own += ["--balancer", self.endpoint, *(["--place", self.sites[number]] if self.sites else [])]
        if name in self.webservers:
            return [WEBSERVER, *own, "--port", "0"]
        return [GATEWAY, *own, "--port", str(_HTTP_PORT), "--mode", "proxy"]

    def host_of(self, name: str) -> int:
        return next(number for number, names in self.hosts.items() if name in names)

    def _nodes_on(self, *numbers: int) -> list[str]:
        return [name for number in numbers for name in self.hosts[number]]

    def _launch(self, name: str) -> None:
        with self.lan.on(self.host_of(name)):
            super()._launch(name)

    def switch_off(self, *numbers: int) -> None:
        """All that runs there ends at once, and nobody is told. Visitors are sent elsewhere just before."""
        self.urls = {url: since for url, since in self.urls.items() if url not in map(url_of, numbers)}
        interrupts.sleep(_LEAVE_S)
        for number in numbers:
            self.lan.unplug(number)
        self.kill(*self._nodes_on(*numbers))

    def switch_on(self, *numbers: int) -> None:
        """All of it is started again. Visitors come when it is told to be `open`."""
        for number in numbers:
            self.lan.plug_in(number)
        self.start(*self._nodes_on(*numbers))

    def reaches(self, one: int, other: int) -> bool:
        """Whether a connection from one host to the other is made."""
        with self.lan.on(one):
            try:
                socket.create_connection((address(other), _BALANCER_PORT), _REACHED_WITHIN_S).close()
            except TimeoutError:
                return False
        return True

    def open(self, *numbers: int) -> None:
        gateways = [name for name in self._nodes_on(*numbers) if name.startswith(GATEWAY)]
        self.urls = self.urls | {url_of(self.host_of(name)): time.monotonic() for name in gateways}


def url_of(number: int) -> str:
    return f"http://{address(number)}:{_HTTP_PORT}"
