"""A whole cluster on one machine: balancers, web servers, if wanted a gateway and an S3 door, each a process.

What lives here: which nodes there are and where their data lie, starting them
and waiting until all are in sync, starting again what dies, stopping in order,
and cluster.json. What must not: how one process is run (processes.py), which
clusters can be (cluster_options.py), flags (dws/cli/whole_cluster.py), and anything of the
protocol but a client's status.

    with Supervisor(ClusterOptions(data=Path("dws-data"), port=0)) as cluster:
        with cluster.client() as client: ...
        cluster.kill("web-2")

The data directory holds balancer/, gateway/, web-1/ …, logs/, cluster.json while it runs,
and a lock that keeps a second supervisor out. Of several balancers, the others have balancer-2/ …, and the
members of their etcd etcd-1/ …. A thread watches the nodes from
start to stop. One that dies is started again at once, then after 3 s, doubling up to 60 s;
also while the cluster starts, if it was killed. One that ends by itself then ends the start.

Stopping: the door, the gateway and then the balancers first, then the web servers at once. After
the balancers have gone nothing new is acknowledged, and what was acknowledged is on disks.
The members of etcd come last, one after the other: each that leads hands over to one that is there.
"""

import fcntl
import json
import signal
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import IO, TYPE_CHECKING, Any, Final, Self

import msgspec
from msgspec import Struct

from dws.errors import ConfigError, DwsError, Refused, TimedOut, TryAgain, Unreachable
from dws.messages import ALIVE, DRAINING, ServerStatus
from dws.nodes import etcd_members
from dws.nodes.cluster_options import (
    BALANCERS_APART,
    KEYS_FILE,
    ClusterOptions,
    address,
    balancer_name,
    check,
    check_http_port,
    check_ports,
    check_private,
    check_s3_port,
    node_flags,
    number_of,
    webservers_in,
)
from dws.nodes.keys import ClusterKeys, admin_key
from dws.nodes.processes import STANDARD_OUTPUT, Backoff, NodeProcess, again_text
from dws.nodes.trees import PlannedFile, scan_tree
from dws.stores.etcd import NO_PEERS
from dws.stores.whole_files import write_whole
from patterns.zeromq import interrupts

if TYPE_CHECKING:
    from dws.nodes.client import Client

BALANCER: Final = "balancer"
GATEWAY: Final = "gateway"
S3: Final = "s3"
WEBSERVER: Final = "webserver"
ETCD: Final = "etcd"

#: States of a web server that is in sync and serves, and of one of several balancers that can lead.
_UP: Final = (ALIVE, DRAINING, "leading", "following")

#: In this order.
_STOPPED_AT_ONCE: Final = (S3, GATEWAY, BALANCER, WEBSERVER)

_POLL_S: Final = 0.05
#: For one question whether a balancer leads yet.
_LEADS_S: Final = 2.0
_STILL_WAITING_S: Final = 5.0
_STOP_WITHIN_S: Final = 10.0
_SITES_FILE: Final = "sites.json"
_REBUILD: Final = "--rebuild"


class NodeInfo(Struct, frozen=True):
    """A node as cluster.json names it; pid 0 and no endpoint while it is down."""

    name: str
    role: str
    pid: int
    endpoint: str


class Supervisor:
    """Runs one cluster. `say` gets a line for people about each event, from any thread."""

    def __init__(self, options: ClusterOptions, say: Callable[[str], None] | None = None) -> None:
        self.options = options
        self.review_site: Callable[[Sequence[PlannedFile]], object] = lambda files: None
        """Called with the files of the first site, before they are uploaded."""
        self.endpoint = ""
        """The balancer's; of several, all, with commas between them."""
        self.url = ""
        """The gateway's, without a path; empty if there is none."""
        self.s3_url = ""
        """The same of the S3 door."""
        self.keys: Path | None = None
        """The nodes' file, once they have one."""
        self._say = say or (lambda line: None)
        self._lock_file: IO[str] | None = None
        self._nodes: list[NodeProcess] = []
        # Guards the nodes' processes: the watching thread starts and reaps, callers kill and stop.
        self._guard = threading.RLock()
        self._watcher: threading.Thread | None = None
        self._stop_watching = threading.Event()

    # -- start ----------------------------------------------------------------------------

    def start(self) -> Self:
        """Start all nodes and return when every web server is in sync; raises, with nothing left running.

        KeyboardInterrupt among others, where the program notes signals: see patterns.zeromq.interrupts.
        """
        check(self.options)
        if self.options.balancers > 1:
            etcd_members.check_installed()
        if not self.options.data.exists():
            # Once more below, but here a start that is refused leaves no directory behind.
            self._check_ports()
        try:
            self._lock()
            self._refuse_fewer()
            self._take_keys()
            if self.options.record is not None:
                self.options.record.mkdir(parents=True, exist_ok=True)
            self._start_balancers()
            self._start_fronts()
            self._start_webservers()
            self.wait_until_alive(self.options.start_timeout_s, starting=True)
            for node in self._balancers:
                node.arguments = [each for each in node.arguments if each != _REBUILD]
            # As they are now: one may have been killed and started again.
            self._write_cluster_file()
            self._watcher = threading.Thread(target=self._watch, name="supervisor")
            self._watcher.start()
            if self.options.site is not None:
                self._upload_site(self.options.site)
        except BaseException:
            self.stop()
            raise
        return self

    def _check_ports(self) -> None:
        options = self.options
        for number in range(options.balancers if options.port else 0):
            check_ports(options.host, options.port + BALANCERS_APART * number)
        if options.http_port:
            check_http_port(options.host, options.http_port)
        if options.s3_port:
            check_s3_port(options.host, options.s3_port)

    def _lock(self) -> None:
        self.options.data.mkdir(parents=True, exist_ok=True)
        file = (self.options.data / "supervisor.lock").open("a")
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.close()
            raise Refused(
                f"a cluster runs on {self.options.data} already; stop it first, or choose another directory"
            ) from None
        self._lock_file = file
        interrupts.leftovers.append(self._unlink_cluster_file)

    def _take_keys(self) -> None:
        own = self.options.data / KEYS_FILE
        self.keys = self.options.keys or (own if own.exists() else None)
        if self.keys is not None:
            self.keys = self.keys.absolute()
            # What is wrong with them is better said here than by each node.
            ClusterKeys.load_or_make(self.keys)
        check_private(self.options.config, self.keys)

    def client(self, **options: Any) -> "Client":
        """Of this cluster, for all that there is to do."""
        from dws.nodes.client import connect

        return connect(self.endpoint, key=admin_key(self.keys) if self.keys else None, **options)

    def _refuse_fewer(self) -> None:
        """A page may have both its copies on servers that would not be started."""
        before = webservers_in(self.options.data)
        left_out = [name for name in before if number_of(name) > self.options.webservers]
        if left_out:
            most = max(map(number_of, before))
            raise Refused(
                f"{self.options.data} has the pages of {most} web servers and {self.options.webservers} would"
                f" be started: pages may have all their copies on {', '.join(left_out)}. Start"
                f" {most} web servers, or choose another directory"
            )

    @property
    def _balancers(self) -> list[NodeProcess]:
        return [node for node in self._nodes if node.role == BALANCER]

    def _start_balancers(self) -> None:
        options = self.options
        self._check_ports()
        alone = options.balancers == 1
        has_catalog = not alone and self._has_been_alone()
        peers = self._leave_etcd() if alone else self._start_etcd(anew=has_catalog)
        for number in range(options.balancers):
            port = options.port and options.port + BALANCERS_APART * number
            arguments = [BALANCER, "--bind", address(options.host), "--port", str(port)]
            arguments += [_REBUILD] if options.rebuild else []
            arguments += ["--peers", peers] if peers else []
            name = balancer_name(number + 1)
            if not alone:
                arguments += ["--name", name, "--advertise", options.advertise or options.host]
            node = self._node(name, BALANCER, arguments)
            node.start()
            if has_catalog and number == 0:
                self._await_lead(node)
        for node in self._balancers:
            self._await_announced(node)
            # A balancer that is started again must be where clients and servers look for it.
            node.arguments[node.arguments.index("--port") + 1] = node.endpoint.rpartition(":")[2]
        self.endpoint = ",".join(map(self._address, self._balancers))

    def _has_been_alone(self) -> bool:
        """Whether the first balancer has a catalog, and etcd nothing of it."""
        from dws.nodes import balancer_catalogs

        return balancer_catalogs.has_been_alone(self.options.data)

    def _await_lead(self, node: NodeProcess) -> None:
        """Until this balancer leads: one of the others would begin the log with an empty catalog."""
        self._await_announced(node)
        self.endpoint = self._address(node)
        deadline = time.monotonic() + self.options.start_timeout_s
        while True:
            self._check_starting()
            try:
                with self.client(timeout_s=_LEADS_S) as client:
                    client.stat(["/index.html"])  # any page: only the leader answers
                return
            except (TimedOut, TryAgain, Unreachable):
                if time.monotonic() > deadline:
                    raise

    def _start_etcd(self, *, anew: bool) -> str:
        """What the balancers are told of it. anew: with nothing in it."""
        data = self.options.data
        if anew:
            from dws.nodes import balancer_catalogs

            balancer_catalogs.set_others_aside(data)
            etcd_members.forget(data)
        members = etcd_members.members_in(data, self.options.balancers)
        for member in members:
            self._node(member.name, ETCD, etcd_members.flags_of(member, members)).start()
        return etcd_members.peers_of(members)

    def _leave_etcd(self) -> str:
        """The same, for a balancer that is alone."""
        if not etcd_members.are_in(self.options.data):
            return ""
        from dws.nodes import balancer_catalogs

        if taken := balancer_catalogs.take_newest(self.options.data):
            self._say(f"{BALANCER} goes on with the catalog of {taken}, which is newer than its own")
        return NO_PEERS

    def _start_fronts(self) -> None:
        options = self.options
        if options.http_port is not None:
            self.url = self._start_front(GATEWAY, options.http_port)
        if options.s3_port is not None:
            self.s3_url = self._start_front(S3, options.s3_port)

    def _start_front(self, role: str, port: int) -> str:
        """The gateway or the S3 door; its URL."""
        arguments = [
            *(role, "--name", role, "--balancer", self.endpoint, "--port", str(port)),
            *("--bind", address(self.options.host)),
            *("--advertise", self.options.advertise or self.options.host),
        ]
        node = self._node(role, role, arguments)
        node.start()
        self._await_announced(node)
        # Links to one that is started again must still lead to it.
        node.arguments[node.arguments.index("--port") + 1] = node.endpoint.rpartition(":")[2]
        return node.endpoint

    def _start_webservers(self) -> None:
        http = ["--http-port", "0"] if self.url else []
        for number in range(1, self.options.webservers + 1):
            name = f"web-{number}"
            arguments = [
                *(WEBSERVER, "--name", name, "--balancer", self.endpoint, "--port", "0"),
                *("--bind", address(self.options.host)),
                *("--advertise", self.options.advertise or self.options.host),
                *http,
            ]
            self._node(name, WEBSERVER, arguments).start()
        for node in self._nodes:
            self._await_announced(node)
        self._write_cluster_file()

    def _node(self, name: str, role: str, arguments: Sequence[str]) -> NodeProcess:
        options = self.options
        data = options.data / name
        log = options.data / "logs" / f"{name}.log"
        common = ["--data", str(data)]
        if role != ETCD:
            common += node_flags(options, role, number_of(name) or 1)
            common += ["--keys", str(self.keys)] if self.keys is not None else []
        if options.record is not None and role in (BALANCER, WEBSERVER):
            common += ["--record", str(options.record)]
        backoff = Backoff(options.restart_first_s, options.restart_most_s)
        node = NodeProcess(name, role, [*arguments, *common], data, log, backoff)
        log_path = options.node_settings.get("access_log", options.access_log.path)
        node.shares_stdout = role in (GATEWAY, S3, WEBSERVER) and log_path == STANDARD_OUTPUT
        node.rotate_log()
        self._nodes.append(node)
        return node

    def _await_announced(self, node: NodeProcess) -> None:
        deadline = time.monotonic() + self.options.start_timeout_s
        while not node.announced():
            self._check_starting()
            if time.monotonic() > deadline:
                raise TimedOut(_failure(node, f"did not start in {self.options.start_timeout_s:g} s"))
            time.sleep(_POLL_S)

    def _check_starting(self) -> None:
        """While the cluster starts, a node that ends by itself is a failure: its settings are wrong, say. One
        that was killed is none: it is started again, until the time for the start is over."""
        interrupts.check()
        for node in self._nodes:
            code = node.exit_code()
            if code is not None:
                if code >= 0 or not self.options.restart:
                    raise DwsError(_failure(node, f"did not start: {_how(code)}"))
                self._node_ended(node)
            if self._is_due(node):
                node.start()

    def wait_until_alive(self, timeout_s: float, *, starting: bool = False) -> None:
        """Until the balancer has every web server in sync. Raises TimedOut, naming those that are not."""
        began = told_at = time.monotonic()
        with self.client(timeout_s=min(2.0, timeout_s)) as client:
            while True:
                if starting:
                    self._check_starting()
                missing = self._not_alive(client)
                if not missing:
                    return
                now = time.monotonic()
                if now - began > timeout_s:
                    raise TimedOut(f"not in sync after {timeout_s:g} s: {missing}{self._troubles()}")
                if now - told_at > _STILL_WAITING_S:
                    told_at = now
                    self._say(f"waiting for {missing}{self._troubles()}")
                time.sleep(_POLL_S)

    def _troubles(self) -> str:
        """The last error that a node logged, the balancer's if it has one: most often why all wait."""
        with self._guard:
            found = [(node.log, node.last_error()) for node in self._nodes]
        return next((f"\n  {log}: {line}" for log, line in found if line), "")

    def _not_alive(self, client: "Client") -> str:
        """Each node that is not up and in sync, and what it is instead; empty if there is none."""
        with self._guard:
            down = [node.name for node in self._nodes if not (node.is_running() and node.announced())]
            # The balancer that answers knows of the others, if there are others.
            roles = (WEBSERVER, BALANCER) if self.options.balancers > 1 else (WEBSERVER,)
            wanted = {node.name: self._address(node) for node in self._nodes if node.role in roles}
        if down:
            return ", ".join(f"{name} (down)" for name in down)
        try:
            # By endpoint: the state of a process that has died since does not count.
            status = client.status()
            states = {(server.name, server.endpoint): self._state(server) for server in status.servers}
            states |= {(each.name, each.endpoint): each.state for each in status.balancers}
        except (Unreachable, TimedOut):
            return "balancer (no answer)"
        found = {name: states.get((name, endpoint), "not heard of") for name, endpoint in wanted.items()}
        return ", ".join(f"{name} ({state})" for name, state in found.items() if state not in _UP)

    def _state(self, server: ServerStatus) -> str:
        if server.state in _UP and self.url and not server.http_endpoint:
            return "no HTTP endpoint yet"
        return server.state

    # -- the first site ---------------------------------------------------------------------

    def _upload_site(self, site: Path) -> None:
        """Upload the directory, unless that was done before: later changes are the cluster's own."""
        done_file = self.options.data / _SITES_FILE
        done = _sites_in(done_file)
        if done is None:
            # It is written after an upload. To repeat that would undo what was changed since.
            self._say(
                f"{site} is not uploaded: {done_file}, which says whether that was done before, is damaged."
                f" `dws put {site}` uploads what has changed; delete the file to have the next start do it"
            )
            return
        if str(site.resolve()) in done:
            self._say(f"{site} was uploaded at an earlier start; `dws put {site}` uploads what has changed")
            return
        files = scan_tree(site)
        self.review_site(files)
        with self.client() as client:
            result = client.upload_files(files, on_progress=lambda _: interrupts.check())
        write_whole(done_file, json.dumps([*done, str(site.resolve())]) + "\n")
        self._say(
            f"uploaded {site}: {result.pages:,} pages, {result.bytes:,} bytes, copies {result.copies}, "
            f"{result.skipped:,} unchanged"
        )

    # -- while it runs ------------------------------------------------------------------------

    @property
    def nodes(self) -> list[NodeInfo]:
        with self._guard:
            return [
                NodeInfo(node.name, node.role, node.pid or 0, self._address(node)) for node in self._nodes
            ]

    def node(self, name: str) -> NodeInfo:
        for node in self.nodes:
            if node.name == name:
                return node
        raise ConfigError(f"no node is called {name}: there are {', '.join(n.name for n in self.nodes)}")

    def log(self, name: str) -> Path:
        self.node(name)
        return self.options.data / "logs" / f"{name}.log"

    def kill(self, name: str, number: int = signal.SIGKILL) -> int:
        """Send a node a signal; its pid. After SIGKILL it is dead, until the watch starts it again."""
        self.node(name)
        with self._guard:
            node = next(node for node in self._nodes if node.name == name)
            pid = node.pid
            if pid is None or not node.is_running():
                raise DwsError(f"{name} is not running")
            node.signal(number)
            if number == signal.SIGKILL:
                node.reap()
            return pid

    def _address(self, node: NodeProcess) -> str:
        """Where others find it: a balancer may know only what it is bound to."""
        if node.role != BALANCER or not node.endpoint:
            return node.endpoint
        return f"tcp://{self.options.advertise or self.options.host}:{node.endpoint.rpartition(':')[2]}"

    def _watch(self) -> None:
        """The thread: reaps nodes that died, starts them again, keeps cluster.json and logs right."""
        down: set[str] = set()
        while not self._stop_watching.wait(_POLL_S):
            with self._guard:
                changed = False
                for node in self._nodes:
                    if node.exit_code() is not None:
                        self._node_ended(node)
                        down.add(node.name)
                        changed = True
                    elif self._is_due(node):
                        node.start()
                        changed = True
                    elif node.name in down and node.announced():
                        down.discard(node.name)
                        self._say(f"{node.name} is back, pid {node.pid}, {self._address(node)}")
                        changed = True
                    node.cut_log()
                if changed:
                    self._renew_cluster_file()

    def _is_due(self, node: NodeProcess) -> bool:
        if not self.options.restart or node.restart_at is None or interrupts.is_ending():
            return False
        return time.monotonic() >= node.restart_at

    def _node_ended(self, node: NodeProcess) -> None:
        pid, code, was_up = node.pid, node.exit_code(), bool(node.endpoint)
        delay = node.ended()
        again = again_text(delay) if self.options.restart else "it stays down"
        self._say(f"{node.name} (pid {pid}) {_how(code)}; {again}")
        if not was_up or (code or 0) > 0:
            self._say("\n".join(f"  {line}" for line in node.tail()) or f"  {node.log} is empty")

    # -- stop -------------------------------------------------------------------------------------

    def wait(self) -> None:
        """Until a signal is noted. stop() is still to be called."""
        while not interrupts.wait(_STILL_WAITING_S):
            pass

    def stop(self) -> bool:
        """Stop all nodes, in order; whether all stopped by themselves. Again: nothing."""
        self._stop_watching.set()
        if self._watcher is not None:
            self._watcher.join()
            self._watcher = None
        unwilling: list[str] = []
        with self._guard:
            together = [[node for node in self._nodes if node.role == role] for role in _STOPPED_AT_ONCE]
            for nodes in [*together, *([node] for node in self._nodes if node.role == ETCD)]:
                for node in nodes:
                    node.terminate()
                until = time.monotonic() + _STOP_WITHIN_S
                unwilling += [node.name for node in nodes if not node.wait(until)]
            self._nodes = []
        if self._lock_file is not None:
            interrupts.leftovers.remove(self._unlink_cluster_file)
            lock, self._lock_file = self._lock_file, None
            with lock:
                self._unlink_cluster_file()
        if unwilling:
            self._say(f"killed, since they did not stop in {_STOP_WITHIN_S:g} s: {', '.join(unwilling)}")
        return not unwilling

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def _unlink_cluster_file(self) -> None:
        (self.options.data / "cluster.json").unlink(missing_ok=True)

    def _renew_cluster_file(self) -> None:
        """A full disk is no reason to leave nodes down."""
        try:
            self._write_cluster_file()
        except (OSError, DwsError) as error:
            self._say(f"cluster.json is out of date until the next change: {error}")

    def _write_cluster_file(self) -> None:
        told = {
            "schema": 1,
            "balancers": self.endpoint.split(","),
            "gateways": [self.url] if self.url else [],
            "s3": self.s3_url or None,
            "keys": str(self.keys) if self.keys else None,
            "nodes": [msgspec.structs.asdict(node) for node in self.nodes],
        }
        write_whole(self.options.data / "cluster.json", json.dumps(told, indent=2) + "\n")


def _how(code: int | None) -> str:
    if code is not None and code < 0:
        return f"was ended by {signal.Signals(-code).name}"
    return f"ended with status {code}"


def _failure(node: NodeProcess, what: str) -> str:
    lines = "\n  ".join(node.tail() or ["(nothing)"])
    return f"{node.name} {what}. The last lines of {node.log}:\n  {lines}"


def _sites_in(file: Path) -> list[str] | None:
    """The sites that were uploaded at earlier starts; None if the file is damaged, so that nobody knows."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=list[str])
    except FileNotFoundError:
        return []
    except msgspec.DecodeError:
        return None
