"""Test hosts: containers in which systemd is PID 1, on a network without a route to the outside.

Each host has this machine's /usr, which is read-only except for /usr/local/bin. The rest of its file system
starts empty and is in memory. The hosts need root, systemd-nspawn, and a kernel that allows containers.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, Self

import psutil

from loadgen.drill.cgroups import child_cgroup, joining, own_cgroup
from tests.support.waiting import until

#: The packages of Debian that bring these commands: .ci/run installs them.
COMMANDS: Final = {"systemd-nspawn": "systemd-container", "ip": "iproute2", "nsenter": "util-linux"}
BRIDGE: Final = "dws"
#: The address of this machine's processes in the hosts' network.
OUTSIDE: Final = "192.0.2.1"
#: What is on a host's disk, if it has one.
_ON_DISK: Final = ("etc", "srv", "usr/local/bin", "var")
_ENVIRONMENT: Final = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin",
    "HOME": "/root",
    "LANG": "C.UTF-8",
    "PIP_NO_INDEX": "1",
    "PIP_FIND_LINKS": "/root/wheels",
}
#: The containers start only the network, whichever services this machine has installed.
_PRESET: Final = "enable systemd-networkd.service\nenable systemd-networkd-wait-online.service\ndisable *\n"
#: IPv6 autoconfiguration would delay the network by several seconds.
_NO_IPV6: Final = "LinkLocalAddressing=no\nIPv6AcceptRA=no\n"


class Missing(Exception):
    """This machine cannot run such hosts."""


@contextmanager
def network() -> Iterator[int]:
    """Create a network namespace with a bridge at OUTSIDE, and yield the id of a process in it."""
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
    """A host that is switched on while its context is entered.

    `shared` maps paths on the host to directories of this machine. `disk` keeps its files between boots.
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
        # Two containers in one cgroup would take each other's units for their own.
        parents = filter(None, map(own_cgroup, ["name=systemd", ""]))
        groups = [self._groups.enter_context(child_cgroup(parent, self.name)) for parent in parents]
        with self._log.open("w") as log:
            self._nspawn = subprocess.Popen(
                [*joining(groups), *self._command], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        try:
            until(self._is_up, f"{self.name} is up", every_s=0.2)
        except (AssertionError, Missing) as error:
            self.close()
            raise Missing(f"no container with systemd comes up: {error}: {self.log[-2000:]}") from None
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill all the host's processes, as a power cut does."""
        if leader := self._leader():
            with suppress(ProcessLookupError):
                os.kill(leader, signal.SIGKILL)
        if self._nspawn.poll() is None and not leader:
            self._nspawn.kill()
        self._nspawn.wait(60)
        self._groups.close()

    def switch_off(self) -> None:
        """Shut the host down cleanly."""
        # The shutdown may kill this command.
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
        """Return the output of a script that must succeed. It runs as root, with the variables in `more`."""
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

    def kill_after(self, verb: str, command: str) -> None:
        """Run a command, and kill it when it has run `systemctl VERB`."""
        script = f'#!/bin/sh\n/usr/bin/systemctl "$@" || exit\n[ "$1" != {verb} ] || kill -KILL $PPID\n'
        self.run(f"install -D /dev/stdin /root/killing/systemctl <<'END'\n{script}END")
        done = self.attempt(f"PATH=/root/killing:$PATH {command}")
        assert done.returncode in (-9, 137), done.stdout

    def fetched(self, url: str) -> str:
        """Return the body of a GET request from this host."""
        code = f"from urllib.request import urlopen; print(urlopen('{url}', timeout=60).read().decode())"
        return self.run(f'python3 -c "{code}"')

    def _leader(self) -> int:
        """Return this machine's id of the host's PID 1, or 0. At first, nspawn has only other children."""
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


Hosts = dict[str, Host]
