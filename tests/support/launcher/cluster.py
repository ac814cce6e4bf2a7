"""What a test can do with a cluster of any layout: connect, run commands, inspect it, and add nodes."""

import json
import secrets
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path

from click.testing import Result

import dws
from dws.auth.keys import ClientKey, ClusterKeys
from dws.protocol.messages import ClusterStatus, PageStat, ServerStatus
from dws.protocol.roles import ADMIN
from dws.runtime.processes import Backoff, NodeProcess
from dws.supervisor.supervisor import BALANCER, WEBSERVER
from loadgen.drill.agent_process import await_started
from tests.support.launcher.commands import run_dws, spawn_dws
from tests.support.launcher.transports import HOST_COMMANDS
from tests.support.launcher.wire import Wire
from tests.support.waiting import WITHIN_S, suspend, until


def new_keys(path: Path) -> Path:
    ClusterKeys.new(datetime.now(UTC)).save(path)
    return path


def new_name() -> str:
    """Return a name for a bucket or an access key that no other test uses."""
    return f"b{secrets.token_hex(6)}"


def config_flags(settings: Mapping[str, object]) -> list[str]:
    return [word for field, value in settings.items() for word in ("--set", f"{field}={value}")]


class Cluster(ABC):
    """A cluster of real processes. `settings` are fields of Config.

    Attributes:
        endpoint: The balancers' address for clients.
        keys: The key file, if the cluster has one.
        gateway: The URL of the sites, without a trailing slash. `s3` and `console` are alike.
        nodes: The nodes that were added with `add`. Nothing restarts them.
        uses_tunnel: Whether an admin's commands run as on a laptop.
    """

    endpoint = gateway = s3 = console = ""
    uses_tunnel = False

    def __init__(self, directory: Path, keys: Path | None, settings: dict[str, object]) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.keys = keys
        self.nodes: dict[str, NodeProcess] = {}
        self._settings = settings
        self._resources = ExitStack()

    @abstractmethod
    def begin(self) -> None:
        """Start the cluster, and return when it accepts uploads."""

    def close(self) -> None:
        with self._resources:
            self.kill(*self.nodes)

    # Clients

    def key(self, role: str = ADMIN) -> ClientKey | None:
        return ClusterKeys.load(self.keys).client(role, datetime.now(UTC)) if self.keys else None

    def client(self, **options) -> dws.Client:
        return dws.connect(self.endpoint, **{"key": self.key(), "timeout_s": WITHIN_S} | options)

    @cached_property
    def admin(self) -> dws.Client:
        """A client that is closed together with the cluster."""
        return self._resources.enter_context(self.client())

    @cached_property
    def admin_token(self) -> str:
        """The token of an admin access key named `laptop`."""
        return self.admin.create_access_key("laptop", admin=True).token

    def use_tunnel(self) -> None:
        """Send an admin's commands through the tunnel from now on."""
        self.gateway = self.gateway or self.serve("gateway", "tunnel-gateway")
        assert self.admin_token  # created now, so that no test sees the audit log change
        self.uses_tunnel = True

    def tunnel_client(self, **options) -> dws.Client:
        """Return a client that reaches the cluster only through its gateway."""
        return dws.connect(self.gateway, **{"token": self.admin_token, "timeout_s": WITHIN_S} | options)

    @property
    def laptop_environment(self) -> dict[str, str | None]:
        """The variables that make a command use the tunnel."""
        return dict.fromkeys(self.environment) | {"DWS_GATEWAY": self.gateway, "DWS_TOKEN": self.admin_token}

    def open_root(self) -> None:
        """Make `/` public and without history, as in a cluster without keys."""
        with self.client() as client:
            client.set_bucket("/", public=True, history_s=0)

    def bucket(self, **settings) -> str:
        """Create a bucket, and return its name."""
        return self.admin.create_bucket(new_name(), **settings).name

    @property
    def environment(self) -> dict[str, str]:
        """The variables that point a command at this cluster, with its key file."""
        return {"DWS_BALANCER": self.endpoint} | ({"DWS_KEYS": str(self.keys)} if self.keys else {})

    def variables_for(self, arguments: Sequence[object], env: Mapping = {}) -> dict[str, str | None]:
        """Return a command's variables. The tunnel replaces only the key file or the admin's client key."""
        variables = {**self.environment, **env}
        if self.uses_tunnel and arguments[0] not in HOST_COMMANDS:
            key = variables.get("DWS_KEY")
            if key == self.key().line() if key else variables["DWS_KEYS"]:
                direct = dict.fromkeys(("DWS_BALANCER", "DWS_KEYS", "DWS_KEY"))
                variables = self.laptop_environment | variables | direct
        return variables

    def command(self, *arguments: object, env: Mapping = {}, **options) -> Result:
        """Call `run_dws` for this cluster. A variable whose value is None is unset."""
        return run_dws(*arguments, env=self.variables_for(arguments, env), **options)

    def spawn(self, *arguments: object, env: Mapping = {}, **options) -> subprocess.Popen:
        """Call `spawn_dws` for this cluster."""
        return spawn_dws(*arguments, env=self.variables_for(arguments, env), **options)

    # Nodes

    def add(
        self, name: str, *flags: object, role: str = "", data: str = "", port: int | None = None,
        settings: Mapping[str, object] = {},
    ) -> NodeProcess:  # fmt: skip
        """Prepare a `dws serve`. The default role is web server, or balancer if the name starts with that."""
        role = role or (BALANCER if name.startswith(BALANCER) else WEBSERVER)
        path = self.directory / (data or name)
        if role == BALANCER:
            arguments = [role, "--port", self.port if port is None else port]
        else:
            arguments = [role, "--port", port or 0, "--name", name, "--balancer", self.endpoint]
        arguments += ["--data", path, *config_flags({**self._settings, **settings})]
        arguments += [*(["--keys", self.keys] if self.keys else []), *flags]
        log = self.directory / f"{name}.log"
        self.nodes[name] = NodeProcess(name, role, list(map(str, arguments)), path, log, Backoff())
        return self.nodes[name]

    def serve(self, role: str, name: str, *flags: object, **options) -> str:
        """Add and start a node, such as another gateway, and return its URL."""
        node = self.add(name, *flags, role=role, **options)
        self.start(name)
        return node.endpoint.rstrip("/")

    def start(self, *names: str) -> None:
        """Start nodes, and return when they listen."""
        for name in names:
            self.nodes[name].start()
        await_started([self.nodes[name] for name in names], 2 * WITHIN_S)

    def start_refused(self, name: str) -> str:
        """Start a node that must exit with an error, and return its log."""
        self.nodes[name].start()
        code = until(self.nodes[name].exit_code, f"{name} has exited")
        assert code > 0, f"{name} exited with {code}"
        return self.log(name)

    def kill(self, *names: str) -> None:
        for name in names:
            self.nodes[name].signal(signal.SIGKILL)
        for name in names:
            self.nodes[name].wait(time.monotonic() + WITHIN_S)

    def stop(self, *names: str) -> None:
        for name in names:
            self.nodes[name].terminate()
        for name in names:
            assert self.nodes[name].wait(time.monotonic() + WITHIN_S), f"{name} did not stop"

    def pause(self, *names: str) -> None:
        for name in names:
            suspend(self.nodes[name].pid)

    def resume(self, *names: str) -> None:
        for name in names:
            self.nodes[name].signal(signal.SIGCONT)

    def is_running(self, name: str) -> bool:
        return self.nodes[name].is_running()

    def data(self, name: str) -> Path:
        """Return a node's data directory."""
        return self.nodes[name].data if name in self.nodes else self.directory / name

    def node(self, name: str) -> dict:
        """Return what a node has announced, including its `pid` and `endpoint`."""
        return json.loads((self.data(name) / "node.json").read_bytes())

    def log(self, name: str) -> str:
        path = self.nodes[name].log
        return path.read_text("utf-8", "replace") if path.exists() else ""

    def wait_logged(self, name: str, text: str) -> None:
        until(lambda: text in self.log(name), f"{text!r} in the log of {name}")

    # The balancer's view

    @property
    def port(self) -> int:
        return int(self.endpoint.rpartition(":")[2])

    def status(self) -> ClusterStatus:
        with self.client() as client:
            return client.status()

    def servers(self) -> dict[str, ServerStatus]:
        return {server.name: server for server in self.status().servers}

    def wait_servers(self, condition: Callable[[dict[str, ServerStatus]], object], what: str) -> None:
        with self.client() as client:
            until(lambda: condition({server.name: server for server in client.status().servers}), what)

    def wait_state(self, name: str, state: str) -> None:
        self.wait_servers(lambda known: name in known and known[name].state == state, f"{name} is {state}")

    def http_endpoints(self) -> dict[str, str]:
        """Return the URL of each live web server that has one."""

        def settled() -> ClusterStatus | None:
            status = self.status()
            # A busy machine makes a server suspect for a moment.
            return None if any(server.state == "suspect" for server in status.servers) else status

        servers = until(settled, "no server is suspect").servers
        return {it.name: it.http_endpoint for it in servers if it.state == "alive" and it.http_endpoint}

    def holders(self, name: str) -> list[str]:
        with self.client() as client:
            [stat] = client.stat([name])
            return [holder.name for holder in stat.holders] if stat else []

    def copies(self, names: Iterable[str]) -> dict[str, dict[str, bytes | None]]:
        """Return, for each page, the content that each of its live holders delivers."""
        names = list(names)
        with self.client() as client, Wire(self.key()) as wire:
            stats = until(lambda: _unless_suspect(client.stat(names)), "no holder is suspect")
            endpoints = {server.name: server.endpoint for server in client.status().servers}
            return {
                name: {
                    holder.name: wire.page(endpoints[holder.name], stat.record)
                    for holder in (stat.holders if stat else ())
                    if holder.state == "alive"
                }
                for name, stat in zip(names, stats, strict=True)
            }

    def check_stored(self, name: str, body: bytes, copies: int = 2) -> None:
        self.check_all_stored({name: body}, copies)

    def check_all_stored(self, pages: dict[str, bytes], copies: int = 2) -> None:
        """Assert that each page reads back, and that at least `copies` servers hold its exact content."""
        with self.client() as client:
            assert client.get_many(list(pages)) == pages
        for name, held in self.copies(pages).items():
            assert len(held) >= copies, f"{name} is on {sorted(held)} only"
            assert all(each == pages[name] for each in held.values()), f"{name} differs on {sorted(held)}"


def accepts_uploads(server: ServerStatus) -> bool:
    # The free space is known from the first heartbeat on.
    return server.state == "alive" and server.bytes_free > 0


def _unless_suspect(stats: list[PageStat | None]) -> list[PageStat | None] | None:
    return None if any(it.state == "suspect" for stat in stats if stat for it in stat.holders) else stats
