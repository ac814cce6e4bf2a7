"""A drill's cluster in a network of its own, which another network reaches only over a slow line.

The far network is a namespace with loopback, where the cluster's ports are found at the same address and
port. So programs there need no settings for it: `tcp://127.0.0.1:5555` is the balancer there, too.

There are as many web servers as a page can have copies: one more, far away, is then where a lost copy goes.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import psutil

from dws.supervisor.node_group import GATEWAY, WEBSERVER
from loadgen.drill import namespaces
from loadgen.drill.cluster import DrillCluster
from loadgen.drill.line import BACK, QUEUE_S
from loadgen.drill.relay import Relay

COPIES_MOST: Final = 3
_HOST: Final = "127.0.0.1"
#: Ports that programs there are given, so that they are free here as well.
_PORTS_THERE: Final = "20000 29999"
_SEND_LEAST_BYTES: Final = 1 << 16
_SEND_MOST_BYTES: Final = 1 << 22


class LineCluster(DrillCluster):
    """Until it is closed this thread is in that network."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.webservers = [f"web-{number}" for number in range(1, COPIES_MOST + 1)]

    def _start_all(self) -> None:
        self._resources.enter_context(namespaces.isolated())
        super()._start_all()

    @contextmanager
    def far(self, bytes_s: float, round_trip_s: float) -> Iterator[Relay]:
        """Make the far network, from which everything that listens now is reached, and yield its line.

        FORWARD leads from there to here. The nodes that were started there are killed at the end.
        """
        before = [*self.nodes]
        with ExitStack() as stack:
            self._far = namespaces.new()
            stack.callback(os.close, self._far)
            self._line = stack.enter_context(Relay(bytes_s, round_trip_s))
            stack.callback(lambda: self.kill_there(*(name for name in self.nodes if name not in before)))
            _limit_send_buffers(bytes_s, round_trip_s)
            with self.there():
                _limit_send_buffers(bytes_s, round_trip_s)
                Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(_PORTS_THERE)
            sockets = psutil.net_connections("tcp")
            self.show_there({each.laddr.port for each in sockets if each.status == psutil.CONN_LISTEN})
            yield self._line

    def there(self) -> AbstractContextManager[None]:
        """What is started within runs in the far network."""
        return namespaces.within(self._far)

    def show_there(self, ports: Iterable[int]) -> None:
        """What listens here at these ports is found there."""
        with self.there():
            for port in ports:
                self._line.listen((_HOST, port), (_HOST, port))

    def start_there(self, role: str, name: str) -> str:
        """A web server or gateway; its endpoint."""
        arguments = [role, "--name", name, "--port", "0", "--balancer", self.endpoint]
        self._add(name, arguments + (["--mode", "proxy"] if role == GATEWAY else []))
        with self.there():
            self.start(name)
            ports = self.ports(name)
        if role == WEBSERVER:
            for port in ports:
                self._line.listen((_HOST, port), (_HOST, port), BACK, self.there)
        return self.nodes[name].endpoint

    def kill_there(self, *names: str) -> None:
        """For good."""
        self.kill(*names)
        for name in names:
            del self.nodes[name]


def _limit_send_buffers(bytes_s: float, round_trip_s: float) -> None:
    """Have the programs of this thread's namespace buffer no more than TCP would for such a line: over
    loopback it would take in megabytes."""
    on_the_way = 2 * bytes_s * (round_trip_s + QUEUE_S)
    most = int(max(_SEND_LEAST_BYTES, min(_SEND_MOST_BYTES, on_the_way)))
    Path("/proc/sys/net/ipv4/tcp_wmem").write_text(f"4096 16384 {most}")
