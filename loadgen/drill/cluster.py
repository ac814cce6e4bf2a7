"""The cluster of a drill: real processes, which stay down until they are started again.

What lives here: starting, killing, stopping and starting nodes, which of them have proxies before them, and
Ctrl-C's way to end all of it. What must not: when that is done (faults.py). A node is never started again by
itself: that would hide what a fault leads to.

Several balancers share as many members of etcd, or one more; each asks the one with its own number first.

With proxies before web servers every one announces an address of its own, 127.77.0.N, at which a proxy
listens for each of its sockets, and reaches the balancers through proxies of its own, too: so one server can
be cut off, from all others or one way. With proxies before balancers these announce 127.78.0.N likewise, and
reach etcd through others.
"""

import json
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Final, Self

import psutil

from dws.errors import DwsError, TimedOut
from dws.protocol.config import Config
from dws.runtime.endpoints import endpoints_of
from dws.runtime.processes import Backoff, NodeProcess
from dws.supervisor import etcd_members
from dws.supervisor.etcd_members import EtcdMember
from dws.supervisor.node_group import BALANCER, ETCD, WEBSERVER
from dws.supervisor.options import BALANCER_PORTS, balancer_name, config_flags
from loadgen.drill.agent_process import await_started
from loadgen.drill.disks import SmallDisk
from loadgen.drill.links import Links, NotPossible
from loadgen.drill.relay import BACK, FORWARD
from patterns.zeromq import interrupts

_NETWORKS: Final = {WEBSERVER: 77, BALANCER: 78}
_POLL_S: Final = 0.01
_UP_WITHIN_S: Final = 60.0
_STOP_WITHIN_S: Final = 10.0
_ETCD_ANSWERS_S: Final = 2.0


class DrillCluster:
    """Balancers, and web servers called web-1, web-2, … on free ports, in `directory`. keys: their file, if
    they are to have any. proxies: the role of the nodes that have proxies before them; "": none."""

    def __init__(
        self,
        directory: Path,
        webservers: int,
        config: Config,
        *,
        balancers: int = 1,
        proxies: str = "",
        log_level: str = "info",
        keys: Path | None = None,
    ) -> None:
        self.directory = directory
        self.config = config
        self.endpoint = ""
        """The balancer's; of several, all, with commas between them."""
        self.nodes: dict[str, NodeProcess] = {}
        self.balancers = [balancer_name(number) for number in range(1, balancers + 1)]
        self.webservers = [f"web-{number}" for number in range(1, webservers + 1)]
        self.members: tuple[EtcdMember, ...] = ()
        """Of etcd."""
        self.disks: dict[str, SmallDisk] = {}
        self._resources = ExitStack()
        self.links = self._resources.enter_context(closing(Links()))
        self._proxies = proxies
        self._log_level = log_level
        self._keys = keys
        self._started_s: dict[str, float] = {}

    # -- start and end ------------------------------------------------------------------------

    def __enter__(self) -> Self:
        try:
            self._start_all()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def small_disk(self, name: str, size_bytes: int) -> None:
        """Give a node, not started yet, a small disk of its own. Raises NotPossible."""
        try:
            self.disks[name] = SmallDisk(self.directory / name, size_bytes)
            self._resources.callback(self.disks[name].close)
        except OSError as error:
            raise NotPossible(error.strerror or str(error)) from error

    def _start_all(self) -> None:
        self._start_balancers()
        for number, name in enumerate(self.webservers, 1):
            arguments = [WEBSERVER, "--name", name, "--port", "0"]
            if self._proxies == WEBSERVER:
                arguments += ["--balancer", self._through_proxies(name, number)]
                arguments += ["--bind", "127.0.0.1", "--advertise", _address(WEBSERVER, number)]
            else:
                arguments += ["--balancer", self.endpoint]
            self._add(name, arguments)
        self.start(*self.webservers)

    def _start_balancers(self) -> None:
        if len(self.balancers) > 1:
            self._start_etcd()
        for number, name in enumerate(self.balancers, 1):
            arguments = [BALANCER, "--port", "0"]
            if self.members:
                arguments += ["--name", name, "--peers", self._peers_of(name, number)]
            if self._proxies == BALANCER:
                arguments += ["--bind", "127.0.0.1", "--advertise", _address(BALANCER, number)]
            self._add(name, arguments)
        self.start(*self.balancers)
        endpoints = []
        for number, name in enumerate(self.balancers, 1):
            node = self.nodes[name]
            port = node.endpoint.rpartition(":")[2]
            # Where it is started again it must be found again.
            node.arguments[node.arguments.index("--port") + 1] = port
            host = _address(BALANCER, number) if self._proxies == BALANCER else "127.0.0.1"
            endpoints.append(f"tcp://{host}:{port}")
        self.endpoint = ",".join(endpoints)

    def _start_etcd(self) -> None:
        self.members = etcd_members.members_in(self.directory, len(self.balancers))
        for member in self.members:
            self._add(member.name, etcd_members.flags_of(member, self.members))
        self.start(*(member.name for member in self.members))

    def _peers_of(self, name: str, number: int) -> str:
        """How a balancer reaches etcd: the first is the one that it asks."""
        members = (*self.members[number - 1 :], *self.members[: number - 1])
        if self._proxies != BALANCER:
            return etcd_members.peers_of(members)
        address = _address(BALANCER, number)
        self.links.put(to_etcd(name), BACK, address, [member.port for member in members])
        return f"etcd://{','.join(f'{address}:{member.port}' for member in members)}"

    def _add(self, name: str, arguments: list[str]) -> None:
        data, log = self.directory / name, self.directory / "logs" / f"{name}.log"
        common = ["--data", str(data)]
        if arguments[0] != ETCD:
            common += ["--log-level", self._log_level, *config_flags(self.config)]
            common += ["--keys", str(self._keys)] if self._keys else []
        self.nodes[name] = NodeProcess(name, arguments[0], [*arguments, *common], data, log, Backoff())

    def close(self) -> None:
        """End everything, whatever state it is in: what fails does not keep the rest from it.

        Nodes are killed: what an orderly end would write is about to be removed.
        """
        with self._resources as stack:
            until = time.monotonic() + _STOP_WITHIN_S
            for node in self.nodes.values():
                stack.callback(node.wait, until)
            for node in self.nodes.values():
                stack.callback(node.signal, signal.SIGKILL)

    # -- processes -------------------------------------------------------------------------------

    def start(self, *names: str) -> None:
        """Start nodes, and return when they listen. Raises DwsError with the node's last words."""
        for name in names:
            self._launch(name)
            self._started_s[name] = time.monotonic()
        await_started([self.nodes[name] for name in names], _UP_WITHIN_S)
        for name in names:
            if self.nodes[name].role == self._proxies:
                self._put_proxies_before(name)

    def _launch(self, name: str) -> None:
        self.nodes[name].start()

    def up_s(self, name: str) -> float:
        """Since it was started last, or went on after it stood still."""
        return time.monotonic() - self._started_s[name]

    def kill(self, *names: str) -> None:
        """SIGKILL, at once; returns when they are gone."""
        for name in names:
            self.nodes[name].signal(signal.SIGKILL)
        for name in names:
            node = self.nodes[name]
            node.reap()
            if node.exit_code() != -signal.SIGKILL:
                raise DwsError(f"{name} exited with status {node.exit_code()} before it could be killed")
            node.wait(time.monotonic())

    def pause(self, name: str) -> None:
        """SIGSTOP; returns when every thread of it stands still."""
        self.nodes[name].signal(signal.SIGSTOP)
        self._await_status(name, lambda status: status == psutil.STATUS_STOPPED)

    def resume(self, name: str) -> None:
        self.nodes[name].signal(signal.SIGCONT)
        self._started_s[name] = time.monotonic()
        self._await_status(name, lambda status: status != psutil.STATUS_STOPPED)

    def _await_status(self, name: str, condition: Callable[[str], bool]) -> None:
        process = psutil.Process(self.nodes[name].pid)
        give_up = time.monotonic() + _STOP_WITHIN_S
        while not condition(process.status()):
            if time.monotonic() > give_up:
                raise TimedOut(f"{name} is still {process.status()} after the signal")
            interrupts.sleep(_POLL_S)

    def leader_of_etcd(self) -> str:
        """The member that leads, by its own word."""
        for member in self.members:
            link = HTTPConnection(member.host, member.port, timeout=_ETCD_ANSWERS_S)
            with closing(link), suppress(OSError):
                link.request("POST", "/v3/maintenance/status", b"{}")
                told = json.load(link.getresponse())
                if told["header"]["member_id"] == told.get("leader"):
                    return member.name
        raise TimedOut("etcd has no leader")

    def ports(self, name: str) -> list[int]:
        """At which a node listens; it runs where this thread is."""
        found = psutil.Process(self.nodes[name].pid).net_connections("tcp")
        return sorted(each.laddr.port for each in found if each.status == psutil.CONN_LISTEN)

    def data(self, name: str) -> Path:
        return self.nodes[name].data

    @property
    def stores(self) -> list[str]:
        """Nodes that have one of ours on their disk."""
        return [*self.balancers, *self.webservers]

    def set_argument(self, name: str, *arguments: str) -> None:
        """Add to what a node is started with from now on."""
        self.nodes[name].arguments += arguments

    def drop_arguments(self, name: str, *arguments: str) -> None:
        node = self.nodes[name]
        node.arguments = [each for each in node.arguments if each not in arguments]

    def ended(self) -> str:
        """Nodes that ended by themselves, how, and their last words; empty if there is none."""
        codes = {name: node.exit_code() for name, node in self.nodes.items()}
        return "\n".join(
            "\n  ".join([f"{name} exited unexpectedly with status {code}", *self.nodes[name].tail()[-3:]])
            for name, code in codes.items()
            if code is not None
        )

    # -- the network ----------------------------------------------------------------------------------

    def _through_proxies(self, name: str, number: int) -> str:
        """How a web server reaches the balancers."""
        address = _address(WEBSERVER, number)
        first = [int(endpoint.rpartition(":")[2]) for endpoint in endpoints_of(self.endpoint)]
        ports = [port + offset for port in first for offset in range(BALANCER_PORTS)]
        self.links.put(name, BACK, address, ports)
        return ",".join(f"tcp://{address}:{port}" for port in first)

    def _put_proxies_before(self, name: str) -> None:
        """A node listens at 127.0.0.1 and announces another address: there, at the same ports."""
        role = self.nodes[name].role
        same = self.webservers if role == WEBSERVER else self.balancers
        self.links.put(name, FORWARD, _address(role, same.index(name) + 1), self.ports(name))


def to_etcd(balancer: str) -> str:
    """What a balancer's way to etcd is called among the links; its own name is that of all others."""
    return f"{balancer} to {ETCD}"


def _address(role: str, number: int) -> str:
    """Of the whole 127.0.0.0/8 every address is this machine."""
    return f"127.{_NETWORKS[role]}.{number // 250}.{number % 250 + 1}"
