"""Hosts of their own on this machine: containers in which systemd is PID 1, on a network that leads nowhere.

Each has this machine's /usr, read-only but for /usr/local/bin. The rest of its file system is empty and in
memory: a Debian without a setting. With a disk it finds its own part again when it is switched on again.
What lives here: starting and ending them, and running commands there.
What must not: what is installed and expected (test_three_hosts.py).

It takes root, systemd-nspawn, and a kernel that lets it. `Missing` says what there is not.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import psutil

from tests.waiting import until

#: The packages of Debian that bring these commands: .ci/run installs them.
COMMANDS: Final = {"systemd-nspawn": "systemd-container", "ip": "iproute2", "nsenter": "util-linux"}
BRIDGE: Final = "dws"
#: Of a process of this machine that is in their network.
OUTSIDE: Final = "192.0.2.1"
#: What is on a host's disk, if it has one.
_ON_DISK: Final = ("etc", "srv", "usr/local/bin", "var")
_ENVIRONMENT: Final = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
}
#: Of this machine's /usr the containers start no more than the network, whatever else is installed.
_PRESET: Final = "enable systemd-networkd.service\nenable systemd-networkd-wait-online.service\ndisable *\n"
#: The network would be up only when nobody had answered for some seconds.
_NO_IPV6: Final = "LinkLocalAddressing=no\nIPv6AcceptRA=no\n"
_BOOTS_WITHIN_S: Final = 120.0


class Missing(Exception):
    """This machine cannot run such hosts."""


@contextmanager
def network() -> Iterator[int]:
    """A network namespace with a bridge in it, where it is OUTSIDE; the id of a process that is there."""
    if os.geteuid() != 0:
        raise Missing("containers take root")
    for command, package in COMMANDS.items():
        if shutil.which(command) is None:
            raise Missing(f"there is no {command}: apt install {package}")
    holder = subprocess.Popen(
        ["unshare", "--net", "sh", "-c",
         f"ip link set lo up && ip link add {BRIDGE} type bridge && ip address add {OUTSIDE}/24 dev {BRIDGE}"
         f" && ip link set {BRIDGE} up && echo up && exec cat"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    )  # fmt: skip
    with holder:
        assert holder.stdin and holder.stdout
        if (said := holder.stdout.readline().strip()) != "up":
            raise Missing(f"no network of its own: {said}")
        yield holder.pid
        holder.stdin.close()


class Host:
    """One host, up until it is left. `shared` are directories of this machine, by their path there.

    disk: a directory of this machine for what it is to find again when it is entered once more.
    """

    def __init__(
        self,
        name: str,
        address: str,
        net: int,
        directory: Path,
        shared: Mapping[str, Path],
        disk: Path | None = None,
    ) -> None:
        self.name, self.address, self.net, self.disk = name, address, net, disk
        self._log = directory / f"{name}.log"
        self._groups = ExitStack()
        preset, link = directory / "test.preset", directory / f"{name}.network"
        preset.write_text(_PRESET)
        link.write_text(f"[Match]\nName=host0\n[Network]\nAddress={address}/24\n{_NO_IPV6}")
        binds = {
            "/etc/systemd/system-preset/00-test.preset": preset,
            "/etc/systemd/network/10-test.network": link,
            # What runuser(1) needs, and Debian has nowhere else.
            "/etc/pam.d": Path("/etc/pam.d"),
            "/etc/security": Path("/etc/security"),
        }
        own = ["--tmpfs=/usr/local/bin"]
        if disk is not None:
            own = [f"--bind={disk / place}:/{place}" for place in _ON_DISK]
            for place in _ON_DISK:
                (disk / place).mkdir(parents=True)
        self._command = [
            "nsenter", f"--net=/proc/{net}/ns/net", "systemd-nspawn", "--quiet", "--directory=/",
            "--volatile=yes", "--boot", "--register=no", "--keep-unit",
            # It keeps files in /run by the machine's name, and other tests have hosts that are called alike.
            f"--machine={name}-{os.getpid()}", f"--hostname={name}",
            f"--network-bridge={BRIDGE}", "--resolv-conf=off", "--timezone=off", "--link-journal=no",
            "--console=pipe", *own,
            *(f"--bind-ro={ours}:{theirs}" for theirs, ours in binds.items()),
            *(f"--bind={ours}:{theirs}" for theirs, ours in shared.items()),
            "systemd.unit=multi-user.target", "systemd.journald.forward_to_console=1",
        ]  # fmt: skip

    def __enter__(self) -> Self:
        groups = [self._groups.enter_context(_own_group(path, self.name)) for path in _systemds_groups()]
        join = "".join(f"echo $$ > {group}/cgroup.procs && " for group in groups)
        with self._log.open("w") as log:
            self._nspawn = subprocess.Popen(
                ["sh", "-c", f'{join}exec "$@"', "sh", *self._command],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        try:
            until(self._is_up, f"{self.name} is up", _BOOTS_WITHIN_S)
        except (AssertionError, Missing) as error:
            self.close()
            raise Missing(f"no container with systemd comes up: {error}: {self.log[-2000:]}") from None
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """As if it were unplugged: nothing in it is to outlive the test."""
        if leader := self._leader():
            with suppress(ProcessLookupError):
                os.kill(leader, signal.SIGKILL)
        if self._nspawn.poll() is None and not leader:
            self._nspawn.kill()
        self._nspawn.wait(60)
        self._groups.close()

    def switch_off(self) -> None:
        """As its power button does: every service is told to stop, and may take its time."""
        # It may be gone before the command has its answer.
        self.attempt("systemctl poweroff")
        until(lambda: self._nspawn.poll() is not None, f"{self.name} is off")
        self.close()

    @property
    def is_on(self) -> bool:
        return self._nspawn.poll() is None

    @property
    def log(self) -> str:
        return self._log.read_text("utf-8", "replace")

    def run(self, command: str, **more: str) -> str:
        """What a shell of root's prints there; fails unless it succeeds. `more` are variables."""
        done = self.attempt(command, **more)
        assert done.returncode == 0, f"{self.name}: {command}: status {done.returncode}\n{done.stdout}"
        return done.stdout

    def attempt(self, command: str, **more: str) -> subprocess.CompletedProcess[str]:
        leader = self._leader()
        assert leader, f"{self.name} is not up: {self.log[-2000:]}"
        return subprocess.run(
            ["nsenter", f"--target={leader}", "--all", "sh", "-ec", f"cd /root\n{command}"],
            env=_ENVIRONMENT | more, text=True, errors="replace", check=False,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def fetched(self, url: str) -> str:
        """What a browser there is given."""
        code = f"from urllib.request import urlopen; print(urlopen('{url}', timeout=60).read().decode())"
        return self.run(f'python3 -c "{code}"')

    def _leader(self) -> int:
        """Its PID 1, by its id here; 0 if there is none yet. systemd-nspawn has other children before."""
        if not self.is_on:
            return 0
        with suppress(psutil.Error):
            children = psutil.Process(self._nspawn.pid).children()
            return next((child.pid for child in children if child.name() == "systemd"), 0)
        return 0

    def _is_up(self) -> bool:
        if self._nspawn.poll() is not None:
            raise Missing(f"systemd-nspawn ended with status {self._nspawn.returncode}")
        if not self._leader():
            return False
        return self.attempt("systemctl is-active multi-user.target").returncode == 0


#: By their names.
Hosts = dict[str, Host]


def _systemds_groups() -> list[Path]:
    """This process's control groups in the hierarchies where systemd keeps its units."""
    found = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        places = {"name=systemd": ["systemd"], "": ["unified", ""]}.get(controllers, [])
        mounts = [Path("/sys/fs/cgroup") / place for place in places]
        found += [mount / path.lstrip("/") for mount in mounts if (mount / "cgroup.procs").exists()][:1]
    return found


@contextmanager
def _own_group(parent: Path, name: str) -> Iterator[Path]:
    """Two containers in one would take each other's units for their own."""
    group = parent / f"dws-test-{os.getpid()}-{name}"
    group.mkdir()
    yield group
    for directory, _, _ in os.walk(group, topdown=False):
        until(lambda: _removed(Path(directory)), f"{directory} is empty")  # noqa: B023


def _removed(group: Path) -> bool:
    """The kernel takes its time with processes that have ended."""
    try:
        group.rmdir()
    except FileNotFoundError:
        pass
    except OSError:
        return False
    return True
