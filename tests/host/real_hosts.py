"""Real `dws host run` processes on loopback addresses of their own."""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import psutil

import dws
from dws.auth.keys import admin_key
from dws.host.directory import HostDirectory
from dws.host.roster import Host, Roster
from dws.runtime.processes import node_environment
from tests.waiting import until

_DWS = (sys.executable, "-P", "-m", "dws")
HTTP_PORT = 8480


class RealHost:
    def __init__(self, data: Path, address: str) -> None:
        self.directory = HostDirectory(data)
        self.address = address
        self.process: subprocess.Popen[bytes] | None = None
        self.variables: dict[str, str] = {}
        self._log = data.with_suffix(".log")
        self._log_from = 0

    @property
    def url(self) -> str:
        return f"http://{self.address}:{HTTP_PORT}"

    @property
    def log(self) -> str:
        """The output since the last start."""
        return self._log.read_bytes()[self._log_from :].decode()

    @property
    def entry(self) -> Host:
        return self.directory.roster().host(self.directory.identity().host_id)

    def start(self, *flags: str, wait: bool = True, bind: bool = True) -> "RealHost":
        own = ["--data", str(self.directory.path), "--http-port", str(HTTP_PORT)]
        own += ["--bind" if bind else "--http-bind", self.address]
        with self._log.open("ab") as log:
            self._log_from = log.tell()
            command = [*_DWS, "host", "run", *own, *flags]
            variables = node_environment() | self.variables
            self.process = subprocess.Popen(command, stdout=log, stderr=log, env=variables)
        if wait:
            self.wait_for_log("\nup: ")
        return self

    def wait_for_log(self, text: str) -> None:
        until(lambda: text in self.log or self.process.poll() is not None, f"{text!r} in {self._log}")
        assert text in self.log, self.log

    def wait_for_roster(self, condition: Callable[[Roster], object], what: str) -> None:
        until(lambda: condition(self.directory.roster()), what)

    def nodes(self) -> dict[str, psutil.Process]:
        """Return the running nodes by the name of their data directory; the etcd member is `etcd`."""
        found = {}
        for child in psutil.Process(self.process.pid).children():
            with suppress(psutil.NoSuchProcess):
                words = child.cmdline()
                if "etcd" in words:
                    found["etcd"] = child
                elif "serve" in words:
                    found[Path(words[words.index("--data") + 1]).name] = child
        return found

    def command(self, *arguments: str, check: bool = True, **given: str) -> subprocess.CompletedProcess[str]:
        """Run `dws ARGUMENTS` on this host, with the `given` variables."""
        variables = node_environment() | {"DWS_KEYS": str(self.directory.keys)} | given
        done = subprocess.run(
            [*_DWS, *arguments], capture_output=True, text=True, env=variables, timeout=180, check=False
        )
        assert not (check and done.returncode), done.stdout + done.stderr
        return done

    def invite(self, *flags: str) -> str:
        return self.command("host", "invite", *flags).stdout.strip()

    def client(self, **options: object) -> dws.Client:
        return dws.connect(self.directory.balancers_url, key=admin_key(self.directory.keys), **options)

    def stop(self) -> int:
        self.process.terminate()
        return self.process.wait(120)

    def kill(self) -> None:
        """Switch the host off. The kernel kills its nodes together with the agent."""
        if self.process and self.process.poll() is None:
            nodes = psutil.Process(self.process.pid).children(recursive=True)
            self.process.kill()
            self.process.wait()
            until(lambda: all(map(_is_gone, nodes)), "the nodes die with their agent")


def _is_gone(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


class RealHosts:
    """Creates hosts on NETWORK.2, NETWORK.3 and so on. Each test process has its own network."""

    def __init__(self, directory: Path) -> None:
        self.network = f"127.{32 + os.getpid() // 256 % 200}.{os.getpid() % 256}"
        self.all: list[RealHost] = []
        self._directory = directory

    def new(self) -> RealHost:
        number = len(self.all) + 1
        self.all.append(RealHost(self._directory / f"host-{number}", f"{self.network}.{number + 1}"))
        return self.all[-1]

    def join(self, inviter: RealHost, *flags: str) -> RealHost:
        return self.new().start("--join", inviter.invite(), *flags)

    def close(self) -> None:
        for host in self.all:
            host.kill()
