"""A drill's cluster in a network of its own, to which others have a slow line.

What lives here: that network, and nodes at the other end of the line. What must not: the line (far.py), and
what goes over it (line_faults.py).

There are as many web servers as a page can have copies: one more, far away, is then where a lost copy goes.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from loadgen.drill import namespaces
from loadgen.drill.cluster import WEBSERVER, DrillCluster
from loadgen.drill.far import Far, listening_ports, send_as_over
from loadgen.drill.hosts_cluster import GATEWAY

COPIES_MOST: Final = 3


class LineCluster(DrillCluster):
    """Until it is closed this thread is in that network."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.webservers = [f"web-{number}" for number in range(1, COPIES_MOST + 1)]
        self._outside = -1
        self._far: Far | None = None

    def _start_all(self) -> None:
        home = namespaces.new()
        self._outside = os.open(namespaces.OWN, os.O_RDONLY)
        try:
            namespaces.enter(home)
        finally:
            os.close(home)
        super()._start_all()

    def close(self) -> None:
        super().close()
        if self._outside >= 0:
            namespaces.enter(self._outside)
            os.close(self._outside)
            self._outside = -1

    @contextmanager
    def far(self, bytes_s: float, round_trip_s: float) -> Iterator[Far]:
        """A place behind such a line, from which everything that listens now is reached. What was started
        there is killed at the end."""
        send_as_over(bytes_s, round_trip_s)
        with Far(bytes_s, round_trip_s) as self._far:
            self._far.show_there(listening_ports())
            before = [*self.nodes]
            try:
                yield self._far
            finally:
                self.kill_there(*(name for name in self.nodes if name not in before))
        self._far = None

    def start_there(self, role: str, name: str) -> str:
        """A web server or gateway; its endpoint."""
        arguments = [role, "--name", name, "--port", "0", "--balancer", self.endpoint]
        self._add(name, arguments + (["--mode", "proxy"] if role == GATEWAY else []))
        assert self._far is not None
        with self._far.on():
            self.start(name)
            ports = self.ports(name)
        if role == WEBSERVER:
            self._far.show_here(ports)
        return self.nodes[name].endpoint

    def kill_there(self, *names: str) -> None:
        """For good."""
        self.kill(*names)
        for name in names:
            del self.nodes[name]
