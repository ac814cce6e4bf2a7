"""The supervisor of `dws cluster run`, which runs a whole cluster on one host, with a process for each node.

The data directory holds one folder per node (balancer/, gateway/, web-1/, etcd-1/ and so on), logs/, a lock
file that excludes a second supervisor, and cluster.json while the cluster runs. `wanted.py` lists the nodes.

A node that dies is restarted at once, then after 3 s, doubling up to 60 s. During startup only killed nodes
are restarted, and a node that exits by itself aborts the startup.
"""

import json
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any, Final, Self

import msgspec
from msgspec import Struct

from dws.auth.keys import ClusterKeys, admin_key
from dws.catalog.disk.findings import finding
from dws.config.upgrade import start_withholding
from dws.errors import ConfigError, DwsError, Refused, TimedOut, TryAgain, Unreachable
from dws.hazards import Unsafe, describe
from dws.protocol.messages import ALIVE, DRAINING, ServerStatus
from dws.runtime.files.atomic_files import retire, write_atomic
from dws.runtime.files.store_directory import CATALOG_NAME
from dws.runtime.processes import STANDARD_OUTPUT, Backoff, NodeProcess, exit_text
from dws.sdk.client import Client, connect
from dws.sdk.password_review import apply_addressed_passwords
from dws.sdk.root_defaults import ROOT_AUTHOR, contradiction, store_root_defaults
from dws.stores.etcd.address import NO_PEERS
from dws.supervisor import balancer_catalogs, etcd_members
from dws.supervisor.node_group import (
    BALANCER,
    CONSOLE,
    ETCD,
    GATEWAY,
    S3,
    WEBSERVER,
    NodeCommand,
    NodeGroup,
    lock_directory,
)
from dws.supervisor.options import (
    KEYS_FILE,
    ClusterOptions,
    address,
    balancer_name,
    check,
    check_ports,
    check_private,
    number_of,
    webservers_in,
)
from dws.supervisor.wanted import Situation, wanted_nodes
from dws.tenancy.records import ROOT
from patterns.address import Address
from patterns.zeromq import interrupts

#: The healthy states: a web server that is in sync and serving, or a balancer that is leader or standby.
_UP: Final = (ALIVE, DRAINING, "leading", "following")

_UPGRADE_RETRY_S: Final = 30.0
_POLL_S: Final = 0.05
_START_TIMEOUT_S: Final = 120.0
#: The timeout of one request that checks whether a balancer has become the leader.
_LEADER_CHECK_S: Final = 2.0
#: The slowest expected rate at which a balancer without a saved replica map finds the pages of its catalog.
_CATALOG_BYTES_S: Final = 2_000_000
_STILL_WAITING_S: Final = 5.0
_SITES_FILE: Final = "sites.json"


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
        self._situation = Situation(options=options, is_rebuilding=options.rebuild)
        self._say = say or (lambda line: None)
        self._lock_file: IO[str] | None = None
        self._nodes = NodeGroup(self._say, self._address)
        self._repairing: set[str] = set()
        """The balancers that exited during startup with a damaged catalog. One restart may repair it."""
        # Protects the node processes: the watcher thread starts and reaps them while callers list and stop.
        self._nodes_lock = threading.RLock()
        self._watcher: threading.Thread | None = None
        self._stop_watching = threading.Event()

    @property
    def endpoint(self) -> str:
        """The balancers' endpoints, separated by commas."""
        return self._situation.balancers

    @property
    def url(self) -> str:
        return self.url_of(GATEWAY)

    @property
    def keys(self) -> Path | None:
        """The path of the cluster key file, or None if the cluster runs without authentication."""
        return self._situation.keys

    def url_of(self, role: str) -> str:
        """Return the base URL of the gateway, the S3 gateway or the console, or "" if there is none."""
        return self._situation.endpoints.get(role, "")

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
            self._start_nodes()
            self.wait_until_alive(self._start_timeout_s, starting=True)
            self._situation.is_rebuilding = False
            self._renew_arguments()
            # Write the file again, because a node may have been killed and restarted in the meantime.
            self._renew_cluster_file()
            self._watcher = threading.Thread(target=self._watch, name="supervisor")
            self._watcher.start()
            self._store_root_defaults()
            if not self._start_withholding():
                threading.Thread(target=self._await_withholding, name="upgrade", daemon=True).start()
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
        return _START_TIMEOUT_S + size_bytes // _CATALOG_BYTES_S

    def _lock(self) -> None:
        self._lock_file = lock_directory(self.options.data)
        interrupts.leftovers.append(self._unlink_cluster_file)

    def _load_keys(self) -> None:
        own = self.options.data / KEYS_FILE
        if keys := self.options.keys or (own if own.exists() else None):
            self._situation.keys = keys.absolute()
            # Validate the keys here, so that an error is reported once and not by every node.
            ClusterKeys.load_or_make(self._situation.keys)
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
                f"{self.options.data} has the data of {most} web servers, but only {self.options.webservers}"
                f" would be started. Some files may exist only on {', '.join(left_out)}. Start"
                f" {most} web servers, or choose another directory"
            )

    def _start_nodes(self) -> None:
        """Start the nodes one role after another, because the later ones need the earlier ones' addresses."""
        check_ports(self.options)
        self._situation.bind = address(self.options.host)
        has_catalog = self._choose_peers()
        for role in (ETCD, BALANCER, GATEWAY, S3, CONSOLE, WEBSERVER):
            for wanted in (each for each in wanted_nodes(self._situation) if each.role == role):
                node = self._start_node(wanted)
                if has_catalog and wanted.name == balancer_name(1):
                    self._await_lead(node)
            for node in self._nodes:
                self._await_up(node)
        self._renew_cluster_file()

    def _choose_peers(self) -> bool:
        """Prepare the catalogs and etcd for the number of balancers, which may have changed. Return True if
        several balancers must start from the first one's catalog."""
        data, situation = self.options.data, self._situation
        if self.options.balancers == 1:
            if etcd_members.exist_in(data):
                situation.peers = NO_PEERS
                if taken := balancer_catalogs.adopt_newest(data):
                    self._say(
                        f"{BALANCER} continues with the catalog of {taken}, which is newer than its own"
                    )
            return False
        if has_catalog := balancer_catalogs.last_ran_alone(data):
            balancer_catalogs.retire_other_catalogs(data)
            etcd_members.forget(data)
        situation.members = etcd_members.members_in(data, self.options.balancers)
        situation.peers = etcd_members.peers_of(situation.members)
        return has_catalog

    def _await_lead(self, node: NodeProcess) -> None:
        """Wait until this balancer is the leader. The first leader's page catalog initializes etcd, so a
        balancer with an empty catalog must not win the first election."""
        self._await_up(node)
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

    def _start_node(self, wanted: NodeCommand) -> NodeProcess:
        backoff = Backoff() if self.options.restart else None
        log = self.options.data / "logs" / f"{wanted.name}.log"
        node = NodeProcess(wanted.name, wanted.role, wanted.arguments, wanted.data, log, backoff)
        logs_visits = self.options.node_settings.get("access_log") == STANDARD_OUTPUT
        node.shares_stdout = logs_visits and node.role not in (ETCD, BALANCER)
        node.rotate_log()
        self._nodes.start(node)
        return node

    def _await_up(self, node: NodeProcess) -> None:
        """Wait until the node is up. A balancer or a front end then keeps its address across restarts."""
        self._await_announced(node)
        if node.role not in (ETCD, WEBSERVER) and node.name not in self._situation.endpoints:
            self._situation.endpoints[node.name] = self._address(node)
            self._renew_arguments()

    def _renew_arguments(self) -> None:
        wanted = {each.name: each for each in wanted_nodes(self._situation)}
        for node in self._nodes:
            node.arguments = list(wanted[node.name].arguments)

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

    def _store_root_defaults(self) -> None:
        """Make `/` private, or public if it is to hold the initial site, and turn its history on."""
        try:
            with self.client() as client:
                if self.keys:
                    client.internal.run(store_root_defaults, self.options.site is not None)
                else:
                    client.internal.run(apply_addressed_passwords, ROOT_AUTHOR)
        except DwsError as error:
            # A cluster whose disks are full must start, so that files can be removed.
            self._say(f"/ keeps no history until a later start can store its settings: {error}")

    def _start_withholding(self) -> bool:
        """Return False if a separate node is too old for that, or if the cluster cannot store it now."""
        try:
            with self.client() as client:
                return client.internal.run(start_withholding)
        except DwsError as error:
            self._say(f"cannot start withholding guarded files yet: {error}")
            return False

    def _await_withholding(self) -> None:
        while not (self._stop_watching.wait(_UPGRADE_RETRY_S) or self._start_withholding()):
            pass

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
        with self.client() as client:
            if self.keys and (root := client.bucket(ROOT).settings) and not root.public:
                raise Refused(contradiction("--site", root))
            try:
                result = client.upload(site, on_progress=lambda _: interrupts.check())
            except Unsafe as error:
                # Only `dws put` has the options that accept a hazard, and it needs the running cluster.
                cause = describe(error.hazards)
                return self._say(f"{site} was not uploaded, because {cause}. Then run `dws put {site}`")
        write_atomic(done_file, json.dumps([*done, str(site.resolve())]) + "\n")
        self._say(
            f"uploaded {site}: {result.pages:,} files, {result.bytes:,} bytes, copies {result.copies}, "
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
            "s3": self.url_of(S3) or None,
            "console": self.url_of(CONSOLE) or None,
            "keys": str(self.keys) if self.keys else None,
            "nodes": [msgspec.structs.asdict(node) for node in self.nodes],
        }
        write_atomic(self.options.data / "cluster.json", json.dumps(info, indent=2) + "\n", keep_spare=True)


def _failure(node: NodeProcess, what: str) -> str:
    lines = "\n  ".join(node.tail() or ["(nothing)"])
    return f"{node.name} {what}. The last lines of {node.log}:\n  {lines}"


def _sites_in(file: Path) -> list[str] | None:
    """Return the directories that `file` lists as already uploaded, or None if the file is damaged."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=list[str])
    except FileNotFoundError:
        return []
    except msgspec.DecodeError:
        return None
