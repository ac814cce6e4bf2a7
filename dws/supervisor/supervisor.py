"""A supervisor that runs a whole cluster on one host, with each node in its own process.

    with Supervisor(ClusterOptions(data=Path("dws-data"), port=0)) as cluster:
        with cluster.client() as client: ...
        cluster.kill("web-2")

The data directory holds one folder per node (balancer/, gateway/, web-1/, etcd-1/ and so on), logs/, a lock
file that excludes a second supervisor, and cluster.json while the cluster runs.

A node that dies is restarted at once, then after 3 s, doubling up to 60 s. During startup only killed nodes
are restarted, and a node that exits by itself aborts the startup.
"""

import json
import signal
import threading
import time
from collections.abc import Callable, Sequence
from operator import itemgetter
from pathlib import Path
from typing import IO, Any, Final, Self

import msgspec
from msgspec import Struct

from dws.access.exposure import storing_stages
from dws.auth.keys import ClusterKeys, admin_key
from dws.errors import ConfigError, DwsError, Refused, TimedOut, TryAgain, Unreachable
from dws.protocol.addresses import is_loopback
from dws.protocol.messages import ALIVE, DRAINING, ServerStatus
from dws.runtime.processes import STANDARD_OUTPUT, Backoff, NodeProcess
from dws.sdk.client import Client, connect
from dws.sdk.inputs.file_scan import PlannedFile, scan_tree
from dws.stores.atomic_files import retire, write_atomic
from dws.stores.catalog.findings import finding
from dws.stores.etcd.address import NO_PEERS
from dws.stores.store_directory import CATALOG_NAME
from dws.supervisor import balancer_catalogs, etcd_members
from dws.supervisor.node_group import (
    BALANCER,
    CONSOLE,
    ETCD,
    GATEWAY,
    S3,
    WEBSERVER,
    NodeGroup,
    exit_text,
    lock_directory,
)
from dws.supervisor.options import (
    BALANCERS_APART,
    KEYS_FILE,
    WEBSERVER_PORTS,
    ClusterOptions,
    address,
    balancer_name,
    check,
    check_ports,
    check_private,
    node_flags,
    number_of,
    webservers_in,
)
from patterns.address import Address
from patterns.zeromq import interrupts

#: The healthy states: a web server that is in sync and serving, or a balancer that is leader or standby.
_UP: Final = (ALIVE, DRAINING, "leading", "following")

_LOOPBACK: Final = "127.0.0.1"
_POLL_S: Final = 0.05
#: The timeout of one request that checks whether a balancer has become the leader.
_LEADER_CHECK_S: Final = 2.0
#: The slowest expected rate at which a balancer without a saved replica map finds the pages of its catalog.
_CATALOG_BYTES_S: Final = 2_000_000
_STILL_WAITING_S: Final = 5.0
_SITES_FILE: Final = "sites.json"
_REBUILD: Final = "--rebuild"


class NodeInfo(Struct, frozen=True):
    """A node's entry in cluster.json. While the node is down, `pid` is 0 and `endpoint` is empty."""

    name: str
    role: str
    pid: int
    endpoint: str


class Supervisor:
    """Starts, restarts and stops the nodes of a local cluster. `say` gets status lines, from any thread."""

    def __init__(self, options: ClusterOptions, say: Callable[[str], None] | None = None) -> None:
        self.options = options
        self.review_site: Callable[[Sequence[PlannedFile]], object] = lambda files: None
        """A hook that is called with the files of the initial site before they are uploaded."""
        self.endpoint = ""
        """The balancers' endpoints, separated by commas."""
        self.url = ""
        """The HTTP gateway's base URL, or "" if there is no gateway."""
        self.s3_url = ""
        """The S3 gateway's base URL, or "" if there is no S3 gateway."""
        self.console_url = ""
        """The console's URL, or "" if there is no console."""
        self.keys: Path | None = None
        """The path of the cluster key file, or None if the cluster runs without authentication."""
        self._say = say or (lambda line: None)
        self._lock_file: IO[str] | None = None
        self._nodes = NodeGroup(self._say, restarts=options.restart, address=self._address)
        self._repairing: set[str] = set()
        """The balancers that exited during startup with a damaged catalog. One restart may repair it."""
        # Protects the node processes: the watcher thread starts and reaps them while callers kill and stop.
        self._nodes_lock = threading.RLock()
        self._watcher: threading.Thread | None = None
        self._stop_watching = threading.Event()

    def start(self) -> Self:
        """Start all nodes, and return when every web server is in sync. On any exception, all nodes are
        stopped first. If the program uses patterns.zeromq.interrupts, a signal raises KeyboardInterrupt."""
        check(self.options)
        if self.options.balancers > 1:
            etcd_members.check_installed()
        if not self.options.data.exists():
            # The ports are checked again below. Checking now avoids creating the directory for nothing.
            check_ports(self.options)
        try:
            self._lock()
            self._refuse_fewer()
            self._load_keys()
            if self.options.record is not None:
                self.options.record.mkdir(parents=True, exist_ok=True)
            self._start_balancers()
            self._start_fronts()
            self._start_webservers()
            self.wait_until_alive(self._start_timeout_s, starting=True)
            for node in self._balancers:
                node.arguments = [each for each in node.arguments if each != _REBUILD]
            # Write the file again, because a node may have been killed and restarted in the meantime.
            self._renew_cluster_file()
            self._watcher = threading.Thread(target=self._watch, name="supervisor")
            self._watcher.start()
            if self.options.site is not None:
                self._upload_site(self.options.site)
        except BaseException:
            self.stop()
            raise
        return self

    @property
    def _start_timeout_s(self) -> float:
        """The time limit for each step of a start, which grows with the catalog."""
        catalog = self.options.data / balancer_name(1) / CATALOG_NAME
        size_bytes = catalog.stat().st_size if catalog.exists() else 0
        return self.options.start_timeout_s + size_bytes // _CATALOG_BYTES_S

    def _lock(self) -> None:
        self._lock_file = lock_directory(self.options.data)
        interrupts.leftovers.append(self._unlink_cluster_file)

    def _load_keys(self) -> None:
        own = self.options.data / KEYS_FILE
        self.keys = self.options.keys or (own if own.exists() else None)
        if self.keys is not None:
            self.keys = self.keys.absolute()
            # Validate the keys here, so that an error is reported once and not by every node.
            ClusterKeys.load_or_make(self.keys)
        check_private(self.options.config, self.keys)

    def client(self, **options: Any) -> Client:
        """Return a client for this cluster, with admin rights."""
        return connect(self.endpoint, key=admin_key(self.keys) if self.keys else None, **options)

    def _refuse_fewer(self) -> None:
        """Refuse to start fewer web servers than last time: the others may hold a page's only copies."""
        before = webservers_in(self.options.data)
        left_out = [name for name in before if number_of(name) > self.options.webservers]
        if left_out:
            most = max(map(number_of, before))
            raise Refused(
                f"{self.options.data} has the pages of {most} web servers, but only {self.options.webservers}"
                f" would be started. Some pages may exist only on {', '.join(left_out)}. Start"
                f" {most} web servers, or choose another directory"
            )

    @property
    def _balancers(self) -> list[NodeProcess]:
        return [node for node in self._nodes if node.role == BALANCER]

    def _start_balancers(self) -> None:
        options = self.options
        check_ports(self.options)
        alone = options.balancers == 1
        has_catalog = not alone and balancer_catalogs.last_ran_alone(options.data)
        peers = self._leave_etcd() if alone else self._start_etcd(reset=has_catalog)
        for number in range(options.balancers):
            port = options.port and options.port + BALANCERS_APART * number
            arguments = [BALANCER, "--bind", address(options.host), "--port", str(port)]
            arguments += [_REBUILD] if options.rebuild else []
            arguments += ["--peers", peers] if peers else []
            name = balancer_name(number + 1)
            if not alone:
                arguments += ["--name", name, "--advertise", options.advertise or options.host]
            node = self._start_node(name, BALANCER, arguments)
            if has_catalog and number == 0:
                self._await_lead(node)
        for node in self._balancers:
            self._pin_port(node)
        self.endpoint = ",".join(map(self._address, self._balancers))

    def _await_lead(self, node: NodeProcess) -> None:
        """Wait until this balancer is the leader. The first leader's page catalog initializes etcd, so a
        balancer with an empty catalog must not win the first election."""
        self._await_announced(node)
        self.endpoint = self._address(node)
        deadline = time.monotonic() + self._start_timeout_s
        while True:
            self._check_starting()
            try:
                with self.client(timeout_s=_LEADER_CHECK_S) as client:
                    client.stat(["/index.html"])  # any page will do, because only the leader replies
                return
            except (TimedOut, TryAgain, Unreachable):
                if time.monotonic() > deadline:
                    raise

    def _start_etcd(self, *, reset: bool) -> str:
        """Start etcd and return the balancers' --peers value. With `reset`, delete etcd's data first."""
        data = self.options.data
        if reset:
            balancer_catalogs.retire_other_catalogs(data)
            etcd_members.forget(data)
        members = etcd_members.members_in(data, self.options.balancers)
        for member in members:
            self._start_node(member.name, ETCD, etcd_members.flags_of(member, members))
        return etcd_members.peers_of(members)

    def _leave_etcd(self) -> str:
        """Return a single balancer's --peers value: "" normally, or "none" if the cluster once had several
        balancers. In that case, first give it the newest of their catalogs."""
        if not etcd_members.exist_in(self.options.data):
            return ""
        if taken := balancer_catalogs.adopt_newest(self.options.data):
            self._say(f"{BALANCER} continues with the page catalog of {taken}, which is newer than its own")
        return NO_PEERS

    def _start_fronts(self) -> None:
        options = self.options
        if options.http_port is not None:
            self.url = self._start_front(GATEWAY, options.http_port)
        if options.s3_port is not None:
            self.s3_url = self._start_front(S3, options.s3_port)
        if options.console_port is not None:
            flags = (
                [] if options.node_settings.get("public_urls") or not self.url else ["--public-url", self.url]
            )
            # Without keys the console has no login.
            if self.keys is None and not is_loopback(options.host):
                flags += ["--bind", _LOOPBACK, "--advertise", _LOOPBACK]
            self.console_url = self._start_front(CONSOLE, options.console_port, flags)

    def _start_front(self, role: str, port: int, flags: Sequence[str] = ()) -> str:
        """Start a gateway or the console, and return its URL. `flags` override the usual ones."""
        node = self._start_member(role, role, ["--port", str(port), *flags])
        self._pin_port(node)
        return node.endpoint

    def _start_member(self, name: str, role: str, flags: Sequence[str]) -> NodeProcess:
        """Start a node that connects to the balancers."""
        options = self.options
        arguments = [role, "--name", name, "--balancer", self.endpoint, "--bind", address(options.host)]
        arguments += ["--advertise", options.advertise or options.host, *flags]
        return self._start_node(name, role, arguments)

    def _pin_port(self, node: NodeProcess) -> None:
        """Wait until the node is up, and make it keep its port, so that its address survives a restart."""
        self._await_announced(node)
        node.arguments[node.arguments.index("--port") + 1] = str(Address.parse(node.endpoint).port)

    def _start_webservers(self) -> None:
        fixed_ports = iter(self.options.webserver_ports)
        for number in range(1, self.options.webservers + 1):
            pages_port, jobs_port, http_port = (str(next(fixed_ports, 0)) for _ in range(WEBSERVER_PORTS))
            flags = ["--port", pages_port, "--jobs-port", jobs_port]
            flags += ["--http-port", http_port] if self.options.has_http_endpoints else []
            self._start_member(f"web-{number}", WEBSERVER, flags)
        for node in self._nodes:
            self._await_announced(node)
        self._renew_cluster_file()

    def _start_node(self, name: str, role: str, arguments: Sequence[str]) -> NodeProcess:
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
        node.shares_stdout = role in (GATEWAY, S3, CONSOLE, WEBSERVER) and log_path == STANDARD_OUTPUT
        node.rotate_log()
        self._nodes.start(node)
        return node

    def _await_announced(self, node: NodeProcess) -> None:
        """Wait until the node is up. A balancer may take longer while it logs the progress of a migration."""
        deadline = time.monotonic() + self._start_timeout_s
        report_at, last_line = time.monotonic() + _STILL_WAITING_S, ""
        first_pid = node.pid
        while not node.announced():
            self._check_starting()
            if node.role == BALANCER and (now := time.monotonic()) >= min(report_at, deadline):
                report_at = now + _STILL_WAITING_S
                if (lines := node.tail()) and lines[-1] != last_line:
                    last_line = lines[-1]
                    self._say(f"waiting for {node.name}: {last_line}")
                    if node.pid == first_pid:  # a balancer that keeps being killed must still time out
                        deadline = now + self._start_timeout_s
            if time.monotonic() > deadline:
                raise TimedOut(_failure(node, f"did not start in {self._start_timeout_s:g} s"))
            time.sleep(_POLL_S)

    def _check_starting(self) -> None:
        """Check the nodes during startup, and restart any that were killed by a signal. Raise DwsError if a
        node exited by itself, which usually means that its settings are wrong."""
        interrupts.check()
        for node in self._nodes:
            code = node.exit_code()
            if code and self.options.restart and node.name not in self._repairing and finding(node.data):
                self._repairing.add(node.name)
            elif code is not None and (code >= 0 or not self.options.restart):
                raise DwsError(_failure(node, f"did not start: {exit_text(code)}"))
            self._nodes.tend(node, code)

    def wait_until_alive(self, timeout_s: float, *, starting: bool = False) -> None:
        """Wait until all web servers are registered and in sync, or raise TimedOut naming the late ones."""
        began = reported_at = time.monotonic()
        with self.client(timeout_s=min(2.0, timeout_s)) as client:
            while True:
                if starting:
                    self._check_starting()
                missing = self._not_alive(client)
                if not missing:
                    return
                now = time.monotonic()
                if now - began > timeout_s:
                    text = f"nodes not in sync with the balancer after {timeout_s:g} s: {missing}"
                    raise TimedOut(text + self._last_error())
                if now - reported_at > _STILL_WAITING_S:
                    reported_at = now
                    self._say(f"waiting for {missing}{self._last_error()}")
                time.sleep(_POLL_S)

    def _last_error(self) -> str:
        """Return the last error logged by a node, preferring the balancer. It often explains a slow start."""
        with self._nodes_lock:
            found = [(node.log, node.last_error()) for node in self._nodes]
        return next((f"\n  {log}: {line}" for log, line in found if line), "")

    def _not_alive(self, client: Client) -> str:
        """Return the nodes that are not yet up and in sync, with their states, or "" if all are ready."""
        with self._nodes_lock:
            down = [node.name for node in self._nodes if not (node.is_running() and node.announced())]
            # The balancer that replies also reports the states of the other balancers.
            roles = (WEBSERVER, BALANCER) if self.options.balancers > 1 else (WEBSERVER,)
            endpoints = {node.name: self._address(node) for node in self._nodes if node.role in roles}
        if down:
            return ", ".join(f"{name} (down)" for name in down)
        try:
            # Match by endpoint, to ignore the state of a previous process with the same name.
            status = client.status()
            states = {(server.name, server.endpoint): self._state(server) for server in status.servers}
            states |= {(each.name, each.endpoint): each.state for each in status.balancers}
        except (Unreachable, TimedOut):
            return "balancer (not responding)"
        found = {name: states.get((name, endpoint), "not registered") for name, endpoint in endpoints.items()}
        return ", ".join(f"{name} ({state})" for name, state in found.items() if state not in _UP)

    def _state(self, server: ServerStatus) -> str:
        if server.state in _UP and self.options.has_http_endpoints and not server.http_endpoint:
            return "no HTTP endpoint yet"
        return server.state

    def _upload_site(self, site: Path) -> None:
        """Upload the directory `site`, unless an earlier start did: that would overwrite later edits."""
        done_file = self.options.data / _SITES_FILE
        done = _sites_in(done_file)
        if done is None:
            # The file exists only after an upload, and repeating that upload would undo later changes.
            self._say(
                f"{site} was not uploaded: {done_file}, the record of earlier uploads, is damaged."
                f" Run `dws put {site}` to upload changes, or delete that file to upload at the next start"
            )
            return
        if str(site.resolve()) in done:
            self._say(f"{site} was uploaded at an earlier start; run `dws put {site}` to upload changes")
            return
        files = scan_tree(site)
        self.review_site(files)
        with self.client() as client:
            result = client.upload_files(files, on_progress=lambda _: interrupts.check())
        write_atomic(done_file, json.dumps([*done, str(site.resolve())]) + "\n")
        self._say(
            f"uploaded {site}: {result.pages:,} pages, {result.bytes:,} bytes, copies {result.copies}, "
            f"{result.skipped:,} unchanged"
        )

    @property
    def nodes(self) -> list[NodeInfo]:
        with self._nodes_lock:
            return [
                NodeInfo(node.name, node.role, node.pid or 0, self._address(node)) for node in self._nodes
            ]

    def node(self, name: str) -> NodeInfo:
        for node in self.nodes:
            if node.name == name:
                return node
        raise ConfigError(f"unknown node {name}; the nodes are {', '.join(n.name for n in self.nodes)}")

    def log(self, name: str) -> Path:
        self.node(name)
        return self.options.data / "logs" / f"{name}.log"

    def kill(self, name: str, number: int = signal.SIGKILL) -> int:
        """Send a signal to a node and return its pid. After SIGKILL, also wait for the process to exit."""
        self.node(name)
        with self._nodes_lock:
            node = next(node for node in self._nodes if node.name == name)
            pid = node.pid
            if pid is None or not node.is_running():
                raise DwsError(f"{name} is not running")
            node.signal(number)
            if number == signal.SIGKILL:
                node.reap()
            return pid

    def _address(self, node: NodeProcess) -> str:
        """Return a node's advertised endpoint. A balancer itself may only know its bind address."""
        if node.role != BALANCER or not node.endpoint:
            return node.endpoint
        host = self.options.advertise or self.options.host
        return Address(host, Address.parse(node.endpoint).port).endpoint

    def _watch(self) -> None:
        """Run the watcher thread, which restarts dead nodes, updates cluster.json and rotates large logs."""
        while not self._stop_watching.wait(_POLL_S):
            with self._nodes_lock:
                if self._nodes.watch():
                    self._renew_cluster_file()
                for node in self._nodes:
                    node.cut_log()

    def wait(self) -> None:
        """Block until a termination signal arrives. The caller must still call stop()."""
        while not interrupts.wait(_STILL_WAITING_S):
            pass

    def stop(self) -> bool:
        """Stop all nodes in order, and return False if any had to be killed. A second call does nothing."""
        self._stop_watching.set()
        if self._watcher is not None:
            self._watcher.join()
            self._watcher = None
        with self._nodes_lock:
            is_clean = self._nodes.stop(list(self._nodes))
        if self._lock_file is not None:
            interrupts.leftovers.remove(self._unlink_cluster_file)
            lock, self._lock_file = self._lock_file, None
            with lock:
                self._unlink_cluster_file()
        return is_clean

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _unlink_cluster_file(self) -> None:
        retire(self.options.data / "cluster.json")

    def _renew_cluster_file(self) -> None:
        """Rewrite cluster.json. A failure is only logged, as a full disk must not prevent node restarts."""
        try:
            self._write_cluster_file()
        except (OSError, DwsError) as error:
            self._say(f"cannot update cluster.json, so it is out of date until the next change: {error}")

    def _write_cluster_file(self) -> None:
        info = {
            "schema": 1,
            "balancers": self.endpoint.split(","),
            "gateways": [self.url] if self.url else [],
            "s3": self.s3_url or None,
            "console": self.console_url or None,
            "keys": str(self.keys) if self.keys else None,
            "nodes": [msgspec.structs.asdict(node) for node in self.nodes],
        }
        write_atomic(self.options.data / "cluster.json", json.dumps(info, indent=2) + "\n", keep_spare=True)


def _failure(node: NodeProcess, what: str) -> str:
    lines = "\n  ".join(node.tail() or ["(nothing)"])
    return f"{node.name} {what}. The last lines of {node.log}:\n  {lines}"


def site_parts(files: Sequence[PlannedFile], count: int) -> list[list[PlannedFile]]:
    """Split a site into parts to upload in order: any password files, then up to `count` other parts.

    Only programs written against dws 0.5.0 call this. `Client.upload_files` spreads a site by itself.
    """
    *protecting, others = map(list, storing_stages(lambda: files, itemgetter(0)))
    parts = [*protecting, *(others[first::count] for first in range(count))]
    return [part for part in parts if part] or [[]]


def _sites_in(file: Path) -> list[str] | None:
    """Return the directories that `file` lists as already uploaded, or None if the file is damaged."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=list[str])
    except FileNotFoundError:
        return []
    except msgspec.DecodeError:
        return None
