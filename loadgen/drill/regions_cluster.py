"""A drill's cluster in two regions, of which either may go, and a third place for a member of etcd.

What lives here: what runs where. What must not: the network (lan.py).

Each region has two web servers, so that it can take uploads alone: in the north on two hosts, in the south on
one. Its clients have a host of their own, which is never switched off. The drill looks on from the third
place.
"""

from typing import Any, Final

from dws.supervisor.node_group import ETCD, GATEWAY
from loadgen.drill.hosts_cluster import HostsCluster, url_of

NORTH: Final = "north"
SOUTH: Final = "south"
ROUND_TRIP_S: Final = 0.04
#: The hosts of each region that have nodes, and the one of its clients.
HOSTS: Final = {NORTH: (1, 2), SOUTH: (3,)}
CLIENTS: Final = {NORTH: 5, SOUTH: 6}
_THIRD_PLACE: Final = 4
_REGION_OF: Final = {host: region for region in HOSTS for host in (*HOSTS[region], CLIENTS[region])}


class RegionsCluster(HostsCluster):
    sites = _REGION_OF
    round_trip_s = ROUND_TRIP_S

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        first, second, third = self.balancers
        self.hosts = {
            1: [f"{ETCD}-1", first, "web-1", f"{GATEWAY}-1"],
            2: [second, "web-2"],
            3: [f"{ETCD}-2", third, "web-3", "web-4", f"{GATEWAY}-2"],
            _THIRD_PLACE: [f"{ETCD}-3"],
            **{host: [] for host in CLIENTS.values()},
        }
        self.webservers = ["web-1", "web-2", "web-3", "web-4"]

    def region_of(self, name: str) -> str:
        """Of a balancer, web server or gateway."""
        return _REGION_OF[self.host_of(name)]

    def urls_for(self, region: str) -> dict[str, float]:
        """Where its visitors are sent: to its own gateway, unless that is switched off."""
        urls = self.urls
        return {url: urls[url] for url in map(url_of, HOSTS[region]) if url in urls} or urls
