"""Three hosts of dws and of MinIO: transfers, disk space, memory, idle cost, and the loss of a host.

Each host has its own network namespace, and each cluster survives the loss of one host.
"""

import filecmp
import os
import random
import secrets
import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import psutil

import dws
from dws.host.overview.listing import HostEntry
from dws.protocol.limits import KIB, MIB
from dws.runtime.processes import node_environment
from loadgen.bench.bucket import NAME, Bucket
from loadgen.bench.one_host.servers import ACCESS_KEY, DWS, minio_environment, s3_environment, s5cmd_command
from loadgen.bench.peers import Child, DriverFailed, Missing, find, output_of
from loadgen.bench.process_usage import family_memory, peak_family_memory
from loadgen.bench.run import Run
from loadgen.bench.site_files import write_random_files
from loadgen.drill.lan import Lan, address
from patterns.zeromq import interrupts

# The clusters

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


# The measurements

_OBJECT_BYTES: Final = 4 * KIB
_INTERVAL_S: Final = 0.2

#: The end of each row's key, and the row's value.
_Figures = Iterator[tuple[str, float]]

_BUCKET: Final = f"s3://{NAME}"
_WORKERS: Final = 32
_LOSS_REQUESTS: Final = 100
_SMALL_LOSS_REQUESTS: Final = 10

#: The first checks of a new host's stores have ended by then.
_SETTLE_S: Final = 75.0
_MEASURE_S: Final = 60.0
_SMALL_S: Final = 2.0
_DAY_S: Final = 86_400
_IDLE_LOSS_REQUESTS: Final = 25


class Outcome(NamedTuple):
    """The result of one request. `error` is empty if the request succeeded."""

    key: str
    wait_s: float
    error: str = ""


def lose_leader(cluster: Cluster, count: int) -> tuple[list[Outcome], list[Outcome]]:
    """Switch the leader's host off, and return the outcomes of the next `count` reads and `count` writes.

    Requests start on a fixed schedule, so a server that stalls gets as many as one that refuses at once.
    """
    leader = cluster.leader()
    survivor, witness = (cluster.bucket(host) for host in HOSTS if host != leader)
    # These objects arrive through another host and are read once, so no read comes from a gateway's cache.
    for number in range(count):
        witness.ask("PUT", f"before/{number}", _content(f"before/{number}"))
    reads, writes = [], []
    with ThreadPoolExecutor(2 * count) as pool:
        cluster.switch_off(leader)
        for number in range(count):
            reads.append(pool.submit(timed_request, survivor, "GET", f"before/{number}"))
            writes.append(pool.submit(timed_request, survivor, "PUT", f"after/{number}"))
            interrupts.sleep(_INTERVAL_S)
        acknowledged = [write.result().key for write in writes if not write.result().error]
        for check in pool.map(lambda key: timed_request(witness, "GET", key), acknowledged):
            if check.error:
                raise DriverFailed(f"an acknowledged write cannot be read back: {check.error}")
    return [read.result() for read in reads], [write.result() for write in writes]


def timed_request(bucket: Bucket, method: str, key: str) -> Outcome:
    """Send one GET or PUT without retries. Raise DriverFailed if a GET returns wrong content."""
    content = _content(key)
    began = time.monotonic()
    try:
        body = bucket.ask(method, key, content if method == "PUT" else b"")
    except DriverFailed as error:
        return Outcome(key, time.monotonic() - began, str(error))
    if method == "GET" and body != content:
        raise DriverFailed(f"{bucket.url} returned wrong content for {key}")
    return Outcome(key, time.monotonic() - began)


def _content(key: str) -> bytes:
    return random.Random(key).randbytes(_OBJECT_BYTES)


def _transfer(run: Run, cluster: Cluster, s5cmd: str, directory: Path) -> _Figures:
    """Upload through one follower and download through the other, whose cache has not seen the objects."""
    uploads, downloads = (cluster.bucket(host) for host in sorted(set(HOSTS) - {cluster.leader()}))

    def time_s5cmd(via: Bucket, *arguments: str) -> float:
        command = [*s5cmd_command(s5cmd, via.url), f"--numworkers={_WORKERS}", *arguments]
        return run.time_command(command, s3_environment(via, directory))[0]

    def copy_folder(name: str) -> tuple[float, float]:
        """Return the seconds for the upload of a folder, and for its download."""
        folder, copy = directory / name, directory / "downloads"
        upload_s = time_s5cmd(uploads, "cp", f"{folder}/", f"{_BUCKET}/{name}/")
        download_s = time_s5cmd(downloads, "cp", f"{_BUCKET}/{name}/*", f"{copy}/")
        _, different, missing = filecmp.cmpfiles(folder, copy, os.listdir(folder), shallow=False)
        if different or missing:
            raise DriverFailed(f"{len(different)} downloaded files differ, and {len(missing)} are missing")
        shutil.rmtree(copy)
        return upload_s, download_s

    hosts = [[("host", cluster.pid(host))] for host in HOSTS]
    yield "idle-memory", max(family_memory(host).total() for host in hosts) / MIB
    time_s5cmd(uploads, "mb", _BUCKET)
    copy_folder("warm-up")
    with ExitStack() as samplers:
        peaks = [samplers.enter_context(peak_family_memory(host)) for host in hosts]
        for name in ("small", "large"):
            sizes = [file.stat().st_size for file in (directory / name).iterdir()]
            amount = len(sizes) if name == "small" else sum(sizes)
            before_bytes = cluster.disk_bytes()
            upload_s, download_s = copy_folder(name)
            yield f"{name}-up", amount / upload_s
            yield f"{name}-down", amount / download_s
            yield f"{name}-disk", (cluster.disk_bytes() - before_bytes) / sum(sizes)
    yield "peak-memory", max(peak.total_bytes for peak in peaks) / MIB


def _measure_loss(run: Run, cluster: Cluster) -> _Figures:
    with run.watched():
        reads, writes = lose_leader(cluster, _SMALL_LOSS_REQUESTS if run.result.small else _LOSS_REQUESTS)
    for kind, outcomes in (("read", reads), ("write", writes)):
        errors = [outcome.error for outcome in outcomes if outcome.error]
        yield f"{kind}-wait", max(outcome.wait_s for outcome in outcomes)
        yield f"{kind}-failed", len(errors)
        if errors:
            run.say(f"  (the last failure was {errors[-1]})")


def measure_three_hosts(run: Run, directory: Path) -> None:
    run.say("three hosts in network namespaces: dws, and MinIO")
    s5cmd = find("s5cmd", "conda-forge package s5cmd")
    write_random_files(directory / "warm-up", _WORKERS, run.sizes.page_bytes)
    write_random_files(directory / "small", run.sizes.pages // 5, run.sizes.page_bytes)
    write_random_files(directory / "large", 1, run.sizes.large_bytes // 2, ".bin")
    kinds: list[tuple[str, type[Cluster]]] = [("dws", DwsCluster), ("minio", MinIOCluster)]
    for side, kind in run.in_turn(kinds):
        if not any(key.startswith(f"{side}3-") for key in run.keys):
            continue
        with closing(Lan()) as lan, kind(run, lan, directory / side) as cluster:
            for row, value in chain(_transfer(run, cluster, s5cmd, directory), _measure_loss(run, cluster)):
                run.note(f"{side}3-{row}", value)


def _usage(cluster: Cluster, host: int) -> tuple[float, int]:
    """Return the CPU seconds of a host's processes, and the bytes that they have sent to the disk."""
    agent = psutil.Process(cluster.pid(host))
    family = agent, *agent.children(recursive=True)
    return sum(sum(it.cpu_times()[:4]) for it in family), sum(it.io_counters().write_bytes for it in family)


def _measure_idle(run: Run, cluster: Cluster) -> None:
    interrupts.sleep(_SMALL_S if run.result.small else _SETTLE_S)
    with run.watched():
        began, before = time.monotonic(), [_usage(cluster, host) for host in HOSTS]
        interrupts.sleep(_SMALL_S if run.result.small else _MEASURE_S)
        elapsed_s, after = time.monotonic() - began, [_usage(cluster, host) for host in HOSTS]
        cluster.bucket(HOSTS[0]).ask("PUT", "")
        # A host's first S3 request starts a process, which must not count as part of the failover.
        for host in HOSTS:
            cluster.bucket(host).ask("GET", "")
        reads, writes = lose_leader(cluster, _IDLE_LOSS_REQUESTS)
    if errors := [it.error for it in reads + writes if it.error]:
        raise DriverFailed(f"{len(errors)} requests failed after the loss of a host: {errors[-1]}")
    used = [(end[0] - start[0], end[1] - start[1]) for start, end in zip(before, after, strict=True)]
    run.note("hosts-idle-cpu", 100 * sum(cpu_s for cpu_s, _ in used) / len(used) / elapsed_s)
    run.note("hosts-idle-writes", max(size_bytes for _, size_bytes in used) / elapsed_s * _DAY_S / 1e9)
    run.note("hosts-idle-failover", max(it.wait_s for it in reads + writes))


def measure_idle_hosts(run: Run, directory: Path) -> None:
    run.say("three idle hosts in network namespaces, and the loss of the leader's host")
    with closing(Lan()) as lan, DwsCluster(run, lan, directory / "dws") as cluster:
        _measure_idle(run, cluster)
