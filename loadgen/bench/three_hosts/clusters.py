"""Clusters of dws and of MinIO that survive the loss of one of their three hosts."""

import os
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final

import msgspec

import dws
from dws.host.overview.listing import HostEntry
from dws.runtime.processes import node_environment
from loadgen.bench.bucket import Bucket
from loadgen.bench.one_host.servers import ACCESS_KEY, DWS, minio_environment
from loadgen.bench.peers import Child, Missing, find, output_of
from loadgen.bench.run import Run
from loadgen.drill.lan import Lan, address
from patterns.zeromq import interrupts

HOSTS: Final = (1, 2, 3)
_S3_PORT: Final = 9000
_START_TIMEOUT_S: Final = 180.0
_HEALTH_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 1.0
_STAT_BLOCK_BYTES: Final = 512


class _Listing(msgspec.Struct):
    """A part of the output of `dws host ls --json`."""

    hosts: list[HostEntry]
    survives_any_host: bool


class Cluster(Child, ABC):
    """One server on each host of a network that has no route to the outside."""

    def __init__(self, run: Run, lan: Lan, directory: Path) -> None:
        super().__init__()
        self._versions = run.result.versions
        self._lan = lan
        self._directory = directory.absolute()
        self._secret_key = secrets.token_hex(20)

    @abstractmethod
    def leader(self) -> int:
        """Return the host whose loss disturbs the cluster most."""

    @abstractmethod
    def _survives_a_loss(self) -> bool: ...

    def bucket(self, host: int) -> Bucket:
        return Bucket(f"http://{address(host)}:{_S3_PORT}", ACCESS_KEY, self._secret_key)

    def pid(self, host: int) -> int:
        return self._processes[HOSTS.index(host)].pid

    def disk_bytes(self) -> int:
        """Return the space that the files and directories of all hosts occupy."""
        blocks_by_inode = {}
        for host in HOSTS:
            for parent, _, names in os.walk(self._data(host)):
                for name in (".", *names):
                    # The servers remove temporary files at any time.
                    with suppress(FileNotFoundError):
                        status = Path(parent, name).lstat()
                        blocks_by_inode[status.st_ino] = status.st_blocks
        return sum(blocks_by_inode.values()) * _STAT_BLOCK_BYTES

    def switch_off(self, host: int) -> None:
        """Imitate a power failure. The cable goes first, so that no other host sees a connection close."""
        self._lan.unplug(host)
        self._processes[HOSTS.index(host)].kill()

    def close(self) -> None:
        # The data is thrown away, so an orderly shutdown would only cost time.
        for process in self._processes:
            process.kill()
        super().close()

    def _data(self, host: int) -> Path:
        return self._directory / f"host-{host}"

    def _log(self, host: int) -> Path:
        return self._data(host).with_suffix(".log")

    def _start_hosts(self, commands: Sequence[Sequence[str]], environment: Mapping[str, str]) -> None:
        for host, command in zip(HOSTS, commands, strict=True):
            self._data(host).mkdir(parents=True)
            self._lan.plug_in(host)
            with self._lan.on(host):
                self._run(command, self._log(host), self._directory, environment)
        deadline = time.monotonic() + _START_TIMEOUT_S
        while not self._survives_a_loss():
            for host, process in zip(HOSTS, self._processes, strict=True):
                if process.poll() is not None or time.monotonic() > deadline:
                    log_end = self._log(host).read_text("utf-8", "replace").strip()[-300:]
                    raise Missing(f"the {self._directory.name} cluster did not start: {log_end}")
            interrupts.sleep(_POLL_S)


class DwsCluster(Cluster):
    """Three voting hosts with the defaults: two copies, and encryption between the hosts."""

    def _start(self) -> None:
        find("etcd", "Debian package etcd-server")
        self._versions["dws"] = dws.__version__
        environment = node_environment() | {
            "DWS_HOSTS": ",".join(map(address, HOSTS)),
            "DWS_CLUSTER_SECRET": secrets.token_hex(32),
            "DWS_ROOT_USER": ACCESS_KEY,
            "DWS_ROOT_PASSWORD": self._secret_key,
            "DWS_S3_PORT": str(_S3_PORT),
            "DWS_PRIVATE_BY_DEFAULT": "false",
        }  # fmt: skip
        commands = [
            [*DWS, "host", "run", f"--data={self._data(host)}", f"--name=h{host}", f"--bind={address(host)}"]
            for host in HOSTS
        ]
        self._start_hosts(commands, environment)

    def leader(self) -> int:
        leaders = [entry.address for entry in self._list_hosts().hosts if entry.is_leader]
        if not leaders:
            raise Missing("the dws cluster has no leader")
        return next(host for host in HOSTS if address(host) in leaders)

    def _survives_a_loss(self) -> bool:
        are_up = all(b"\nup: " in self._log(host).read_bytes() for host in HOSTS)
        try:
            return are_up and self._list_hosts().survives_any_host
        except Missing:
            # The command fails while the hosts move the catalog to etcd, because no balancer leads.
            return False

    def _list_hosts(self) -> _Listing:
        # A client in this process could use ZeroMQ threads that were started outside the hosts' network.
        command = [*DWS, "host", "ls", f"--data={self._data(HOSTS[0])}", "--json"]
        return msgspec.json.decode(output_of(command, node_environment()), type=_Listing)


class MinIOCluster(Cluster):
    """Three nodes with one drive each. By default, an object has two data shards and one parity shard."""

    def _start(self) -> None:
        program = find("minio", "conda-forge package minio-server")
        environment = minio_environment(self._directory, self._secret_key)
        # Without a threshold, a distributed MinIO does not use directories on the root file system.
        environment["MINIO_ROOTDRIVE_THRESHOLD_SIZE"] = "1MiB"
        self._versions["MinIO"] = output_of([program, "--version"], environment).split()[2]
        drives = [f"{self.bucket(host).url}{self._data(host)}" for host in HOSTS]
        commands = [[program, "server", f"--address={address(host)}:{_S3_PORT}", *drives] for host in HOSTS]
        self._start_hosts(commands, environment)

    def leader(self) -> int:
        """Return the first node, because MinIO has no leader."""
        return HOSTS[0]

    def _survives_a_loss(self) -> bool:
        return all(map(self._can_be_spared, HOSTS))

    def _can_be_spared(self, host: int) -> bool:
        try:
            with closing(HTTPConnection(address(host), _S3_PORT, _HEALTH_TIMEOUT_S)) as connection:
                connection.request("GET", "/minio/health/cluster?maintenance=true")
                return connection.getresponse().status == HTTPStatus.OK
        except (OSError, HTTPException):
            return False
