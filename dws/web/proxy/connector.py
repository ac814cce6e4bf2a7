"""Connects a process's relays to their upstreams: directly, or through the hosts that they belong to."""

import logging
import os
import socket
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from dws.errors import Refused
from dws.host.roster import DISKS_OFFSET, Roster
from dws.runtime.endpoints import BEATS_OFFSET
from dws.tenancy.records import Proxy, ProxyUpstream
from dws.tenancy.upstreams import parse_upstream, why_forbidden
from dws.web.base.link import ClusterLink
from dws.web.proxy.connection import UpstreamConnection
from dws.web.proxy.dialer import Dialer, NotConnected
from dws.web.proxy.memory import AppMemory
from patterns.address import is_ipv6

if TYPE_CHECKING:
    from dws.web.proxy.host_link import HostLink

_log = logging.getLogger("dws.proxy")


class Connector:
    """The connections of one process to upstreams. `record_of` returns the proxy with a name, or None."""

    def __init__(
        self, link: ClusterLink, memory: AppMemory, record_of: Callable[[str], Proxy | None]
    ) -> None:
        self._link = link
        self._memory = memory
        self._record_of = record_of
        self._dialer = Dialer()
        self._roster: Roster | None = None
        self._roster_stamp = 0
        self._hosts: HostLink | None = None

    async def connect(self, proxy: Proxy, upstream: ProxyUpstream) -> UpstreamConnection:
        """Open a connection. Raises NotConnected."""
        if proxy.sealed_headers:
            remedy = f"give them again with `dws proxy set {proxy.name} --request-header`"
            raise NotConnected(f"the proxy's request headers were encrypted for another key file; {remedy}")
        self._read_roster()
        if upstream.host_id in ("", self._link.host_id):
            address = parse_upstream(upstream.url, tls_name=proxy.tls_name)
            return await self._dialer.connect(address, self._why_forbidden, verify_tls=proxy.verify_tls)
        if self._roster is None:
            raise NotConnected("only the gateways of `dws host run` can reach the upstream of a host")
        if (host := self._roster.host(upstream.host_id)) is None:
            remedy = f"run `dws proxy set {proxy.name} URL`" if type(proxy) is Proxy else "change `on`"
            raise NotConnected(f"its host is no longer in the cluster; {remedy}")
        return await self._host_link().connect(host, proxy.name, upstream.url)

    def tick(self, records: Iterable[Proxy], *, serves_hosts: bool) -> None:
        """Listen for other hosts while there are some, and an upstream belongs to this host."""
        own_id, own = self._link.host_id, None
        if serves_hosts and own_id and any(it.host_id == own_id for each in records for it in each.upstreams):
            self._read_roster()
            own = self._roster.host(own_id) if self._roster and len(self._roster.hosts) > 1 else None
        if own is not None or self._hosts is not None:
            self._host_link().listen_at(own.proxy_link if own else None)

    def ending(self) -> None:
        if self._hosts is not None:
            self._hosts.listen_at(None)

    def is_busy(self) -> bool:
        return self._hosts is not None and self._hosts.is_busy()

    def close(self) -> None:
        if self._hosts is not None:
            self._hosts.close()

    def _host_link(self) -> "HostLink":
        if self._hosts is None:
            # Imported lazily, because a cluster with one host never needs it.
            from dws.web.proxy.host_link import HostLink

            assert self._link.keyring is not None  # every host has keys
            self._hosts = HostLink(
                self._link.keyring, self._link.host_id, self._dialer, self._memory.streams, self._connect_own
            )
        return self._hosts

    async def _connect_own(self, name: str, url: str) -> UpstreamConnection:
        """Connect for another host, which can reach only what an admin has configured for this one."""
        await self._link.watch.recent()
        proxy = self._record_of(name)
        for upstream in proxy.upstreams if proxy else ():
            if proxy and (upstream.url, upstream.host_id) == (url, self._link.host_id):
                return await self.connect(proxy, upstream)
        raise NotConnected("its host does not know this upstream yet")

    def _read_roster(self) -> None:
        if (directory := self._link.host_directory) is None:
            return
        try:
            if (stamp := directory.roster_file.stat().st_ctime_ns) != self._roster_stamp:
                self._roster_stamp = stamp
                self._roster = directory.roster()
        except (OSError, Refused) as error:
            # The host's agent repairs the file.
            _log.debug("keeping the previous list of hosts: %s", error)

    def _why_forbidden(self, address: str, port: int) -> str:
        if port:
            return why_forbidden(address, port, self._listeners(), _is_own_address)
        # A web server keeps its socket in its data directory, which may be on a disk of its own.
        link, path = self._link, Path(os.path.realpath(address))
        folders = [link.calls.data_directory(it) for it in link.calls.directory.servers]
        folders.append(link.host_directory.path if link.host_directory else None)
        is_own = any(it is not None and path.is_relative_to(os.path.realpath(it)) for it in folders)
        return f"{address} is in a data directory of dws; give the application's socket" if is_own else ""

    def _listeners(self) -> set[tuple[str, int]]:
        """Return the addresses and ports of all nodes that this process knows of."""
        link = self._link
        found = set(link.listeners)
        urls = [(it, 1 + BEATS_OFFSET) for it in link.balancers.endpoints]
        for server in link.calls.directory.servers.values():
            urls += (server.endpoint, 1), (server.http, 1)
        for url, count in ((urlsplit(text), count) for text, count in urls):
            if url.hostname and url.port:
                found |= {(url.hostname, url.port + offset) for offset in range(count)}
        for host in self._roster.hosts if self._roster else ():
            address = "0.0.0.0" if host.id == link.host_id else host.address
            found |= {(address, host.port + it) for it in range(DISKS_OFFSET + 2 * len(host.servers))}
        return found


def _is_own_address(address: str) -> bool:
    family = socket.AF_INET6 if is_ipv6(address) else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as trial:
            trial.bind((address, 0))
    except OSError:
        return False
    return True
