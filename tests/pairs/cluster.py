"""The system under test: a cluster of real processes with keys, and the faults that it can suffer."""

import shutil
from contextlib import suppress
from pathlib import Path

from click.testing import CliRunner

import dws
from dws.access.exposure import guarded_prefix
from dws.auth.keys import ClusterKeys, admin_key
from dws.backup.encrypted.keys import RecoveryKey
from dws.cli.program import program
from dws.host.directory import save_document
from dws.nodes.directives import Directives
from dws.protocol.config import Config
from dws.protocol.messages import ALIVE, DEAD, PageVersion
from dws.protocol.names import CONFIG_PREFIX, LOCKS, reservation_name
from dws.runtime.processes import Backoff, NodeProcess
from dws.supervisor.options import config_flags
from patterns.address import Address
from tests.pairs.model import GROUPED_BUCKET, PROXY
from tests.waiting import until

#: Only a hang can reach this timeout.
WITHIN_S = 120.0
#: A killed server counts as dead after a second, but a slow one never does.
CONFIG = Config(
    down_dead_s=1.0, dead_s=WITHIN_S, sick_s=WITHIN_S, repair_after_s=0.0, garbage_s=0.5, rebuild_quiet_s=0.5
)
#: Release the quota of a silent upload soon. On a web server, this setting would discard slow uploads.
BALANCER_FLAGS = ["--set", "stage_idle_s=1"]
GATEWAYS = {"gateway": ["--mode", "proxy", "--workers", "1"], "s3": ["--workers", "1"], "console": []}


class Cluster:
    """A balancer, web servers, gateways and proxies. Each method returns once its change is in effect."""

    def __init__(self, directory: Path, server_count: int, upstream: str) -> None:
        self.directory = directory
        self.servers = [f"web-{number + 1}" for number in range(server_count)]
        self.key_file = directory / "keys"
        ClusterKeys.load_or_make(self.key_file)
        self._recovery_key = RecoveryKey.generate()
        self.is_full = False
        self._nodes: dict[str, NodeProcess] = {}
        self._balancer = ""
        self._upstream = upstream
        self._directives = directory / "directives.json"
        save_document(self._directives, Directives(CONFIG.copies))
        self._admin: dws.Client | None = None

    @property
    def admin(self) -> dws.Client:
        if self._admin is None:
            self._admin = dws.connect(self._balancer, key=admin_key(self.key_file), timeout_s=WITHIN_S)
        return self._admin

    @property
    def dead_servers(self) -> list[str]:
        return [name for name in self.servers if name not in self._nodes]

    @property
    def is_healthy(self) -> bool:
        return not (self.dead_servers or self.is_full)

    @property
    def accepts_uploads(self) -> bool:
        return not self.is_full and len(self.servers) - len(self.dead_servers) >= CONFIG.copies

    def endpoint(self, name: str) -> str:
        node = self._nodes[name]
        until(lambda: node.announced() or not node.is_running(), f"{name} to start")
        assert node.is_running(), "\n".join(node.tail())
        return node.endpoint

    @property
    def environment(self) -> dict[str, str]:
        """The variables that point a command at this cluster, and at no settings file."""
        settings = {"BALANCER": self._balancer, "KEYS": self.key_file, "TIMEOUT_S": WITHIN_S, "CONFIG": ""}
        settings["BACKUP_KEY"] = self._recovery_key.text
        return {f"DWS_{name}": str(value) for name, value in settings.items()}

    def command(self, *arguments: str | Path, exit_codes: tuple[int, ...] = (0,)) -> str:
        """Run a `dws` command in this process, and return its standard output."""
        result = CliRunner().invoke(program, list(map(str, arguments)), env=self.environment)
        assert result.exit_code in exit_codes, result.output
        return result.stdout

    def versions(self, folder: str) -> dict[tuple[str, int], PageVersion]:
        """Return the current and kept versions in a folder, except delete markers and deploy locks."""
        listing = self.admin.version_listing(folder)
        assert not listing.more, "the sequence is too long for one listing"
        pages = (each for each in listing.versions if each.record and not each.name.endswith(LOCKS))
        return {(page.name, page.version): page for page in pages}

    def start(self) -> None:
        """Start a new, empty cluster. It shares only the key file with any earlier one."""
        self.is_full = False
        self._start("balancer", "balancer", "--port", "0")
        self._balancer = self.endpoint("balancer")
        for role, flags in GATEWAYS.items():
            self._start(role, role, "--port", "0", *flags)
        self.start_servers(self.servers)

    def close(self) -> None:
        """Kill all nodes and delete their data. Their logs stay."""
        if self._admin is not None:
            self._admin.close()
            self._admin = None
        self._kill(list(self._nodes))
        shutil.rmtree(self.directory / "nodes", ignore_errors=True)

    def start_servers(self, names: list[str]) -> None:
        quota = ["--quota", "1"] if self.is_full else []
        for name in names:
            self._start(name, "webserver", "--name", name, "--port", "0", "--jobs-port", "0", *quota)
        self._await_servers()

    def kill_servers(self, names: list[str]) -> None:
        self._await_repair()
        self._kill(names)
        self._await_servers()

    def replace_server(self, old: str, new: str, *, is_dead: bool) -> None:
        """Take the steps of `dws host remove` after another host has joined."""
        self._await_repair()
        self.servers.insert(self.servers.index(old), new)
        self.start_servers([new])
        if not is_dead:
            self.command("node", "drain", old)
        self._kill([old])
        self.servers.remove(old)
        self._await_servers()
        self.admin.forget(old)
        self._await_repair()

    def has_proxy(self, bucket: str) -> bool:
        return f"proxy-{bucket}" in self._nodes

    def start_proxy(self, bucket: str) -> None:
        group = ["--group", "east", "--hash-by", "header:host"] if bucket == GROUPED_BUCKET else []
        self._start(f"proxy-{bucket}", "proxy", self._upstream, "--at", f"/{bucket}/{PROXY}", *group)
        reservation = reservation_name(f"/{bucket}/{PROXY}/")
        until(lambda: all(self.admin.stat([reservation])), "the reservation of the proxy's prefix")

    def stop_proxy(self, bucket: str) -> None:
        def is_known() -> bool:
            return f"/{bucket}/{PROXY}/" in (it.prefix for it in self.admin.status().apps if it.state != DEAD)

        until(is_known, "a restarted balancer to find the proxy")
        self._kill([f"proxy-{bucket}"])
        until(lambda: not is_known(), "the proxy to count as dead")

    def remove_app_groups(self, bucket: str) -> None:
        for group in self.admin.status().app_groups:
            if group.prefix.startswith(f"/{bucket}/"):
                self.command("app-group", "rm", group.prefix, group.name)

    def change_copies(self, copies: int) -> None:
        save_document(self._directives, Directives(copies))
        until(lambda: (now := self.admin.status()).copies == copies and not now.repair.missing, "the copies")

    def set_full(self, is_full: bool) -> None:
        """Restart the live web servers with or without a disk quota that they already exceed."""
        self._await_repair()
        live = [name for name in self.servers if name in self._nodes]
        self.is_full = is_full
        self._kill(live)
        self.start_servers(live)

    def restart_balancer(self) -> None:
        self._kill(["balancer"])
        self._start_balancer_again()

    def rebuild(self) -> None:
        """Delete the balancer's data, and rebuild the catalog from the live web servers."""
        self._kill(["balancer"])
        shutil.rmtree(self.directory / "nodes" / "balancer")
        self._start_balancer_again("--rebuild")

    def await_garbage_collection(self) -> None:
        until(lambda: not self.admin.status().garbage, "the deletion of garbage")

    def _await_repair(self) -> None:
        """If possible, wait until each page has its copies, and each server the configuration and guards."""

        def is_repaired() -> bool:
            names = [record.name for record in self.admin.list(CONFIG_PREFIX)]
            names += filter(guarded_prefix, (record.name for record in self.admin.list("/")))
            is_spread = all(len(page.holders) == len(self.servers) for page in self.admin.stat(names))
            return is_spread and not any(self.admin.status().page_copies[: CONFIG.copies])

        if self.is_healthy:
            until(is_repaired, "the repair")

    def _start_balancer_again(self, *flags: str) -> None:
        self._start("balancer", "balancer", "--port", str(Address.parse(self._balancer).port), *flags)
        self.endpoint("balancer")
        self._await_servers()

    def _start(self, name: str, role: str, *flags: str) -> None:
        data = self.directory / "nodes" / name
        arguments = [role, "--data", str(data), "--keys", str(self.key_file), "--bind", "127.0.0.1", *flags]
        arguments += config_flags(CONFIG)
        arguments += BALANCER_FLAGS if role == "balancer" else ["--balancer", self._balancer]
        arguments += ["--directives", str(self._directives)] if role == "balancer" else []
        log = self.directory / f"{name}.log"
        self._nodes[name] = NodeProcess(name, role, arguments, data, log, Backoff())
        self._nodes[name].start()

    def _kill(self, names: list[str]) -> None:
        for name in names:
            self._nodes.pop(name).wait(until=0.0)

    def _await_servers(self) -> None:
        expected = {(self.endpoint(name), ALIVE) for name in self.servers if name in self._nodes}

        def balancer_agrees() -> bool:
            with suppress(dws.errors.TryAgain):
                servers = self.admin.status().servers
                return {(each.endpoint, each.state) for each in servers if each.state != DEAD} == expected
            return False

        until(balancer_agrees, "the balancer to know which web servers are alive")
