"""The startup of every etcd member that dws runs, and the member list of a single-host cluster.

etcd members remember each other's addresses permanently. A single-host cluster therefore saves the addresses
in etcd.json before the first start, and its number of members never changes afterwards.
"""

import os
import platform
import random
import re
import shutil
import subprocess
from functools import lru_cache
from pathlib import Path
from typing import Final, NoReturn

import msgspec
from msgspec import Struct

from dws.errors import ConfigError, Refused
from dws.protocol.addresses import is_loopback
from dws.runtime.endpoints import announce
from dws.runtime.files.atomic_files import write_atomic
from dws.runtime.files.checked_files import entries_of, evict_from_cache, exists
from dws.runtime.files.store_directory import sync_file
from dws.supervisor.options import fault_of_port
from patterns.address import Address
from patterns.zeromq.resolver import addresses_of

HOST: Final = "127.0.0.1"
QUOTA_BYTES: Final = 2 << 30
_FILE: Final = "etcd.json"
_BINARY: Final = "etcd"
_TRIES: Final = 50
_HELP_TIMEOUT_S: Final = 60.0
#: etcd refuses to start on these processors (3.4 also on arm64), unless a variable confirms Go's name.
_GO_ARCHITECTURES: Final = {"aarch64": "arm64", "armv7l": "arm", "i686": "386", "riscv64": "riscv64"}

_FLAGS: Final = (
    # Detect a dead leader in half a second. Pre-vote keeps a returning member from forcing an election.
    *("--heartbeat-interval", "100", "--election-timeout", "500", "--pre-vote"),
    # etcd keeps log entries in memory until the next snapshot, and some have hundreds of kilobytes.
    *("--snapshot-count", "1000", "--quota-backend-bytes", str(QUOTA_BYTES)),
    # etcd never deletes a file of its log that it needs, but would keep five of them, with 61 MiB each.
    *("--max-wals", "1"),
    # A write is durable once it is in etcd's own log, so its database can be committed less often.
    *("--backend-batch-interval", "1s"),
    *("--logger", "zap", "--log-outputs", "stderr", "--log-level", "warn"),
)


class EtcdMember(Struct, frozen=True):
    """The address of one etcd member. `port` is for clients and `peer_port` is for the other members."""

    name: str
    port: int
    peer_port: int
    host: str = HOST


class _MembersFile(Struct, frozen=True):
    schema: int
    members: tuple[EtcdMember, ...]


class Tls(Struct, frozen=True):
    """The PEM files for mutual TLS. `pair` holds a host's certificate and its private key."""

    authority: Path
    pair: Path


def is_installed() -> bool:
    return shutil.which(_BINARY) is not None


def installed_version() -> str:
    """Return the version of the etcd in PATH, such as "3.5.16", or "" if there is none that runs."""
    try:
        path = shutil.which(_BINARY)
        return _version_of(path, os.stat(path).st_ctime_ns) if path else ""
    except (OSError, subprocess.TimeoutExpired):
        return ""  # for example, the package is being upgraded


@lru_cache(maxsize=1)
def _version_of(path: str, _changed_at_ns: int) -> str:
    found = re.search(r"etcd Version: (\d+\.\d+\.\d+)", _output_of(path, "--version"))
    return found[1] if found else ""


def _output_of(*command: str) -> str:
    done = subprocess.run(
        command, env=_environment(), capture_output=True, text=True, timeout=_HELP_TIMEOUT_S, check=False
    )
    return done.stdout + done.stderr


def check_installed() -> None:
    """Raise ConfigError if the etcd binary is not installed."""
    if not is_installed():
        raise ConfigError(
            "running several balancers requires etcd, which was not found in PATH: install it (Debian: apt"
            " install etcd-server), or start one balancer"
        )


def members_in(data: Path, balancers: int) -> tuple[EtcdMember, ...]:
    """Return the etcd members' names and ports from etcd.json. If that file is missing, choose and save them:
    one member per balancer, plus one if needed to make the number odd."""
    file = data / _FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=_MembersFile).members
    except FileNotFoundError:
        pass
    except msgspec.DecodeError as error:
        raise Refused(f"the etcd member list {file} is damaged: {error}") from None
    names = [f"etcd-{number}" for number in range(1, balancers + 1 + (balancers + 1) % 2)]
    ports = iter(_free_ports(2 * len(names)))
    members = tuple(EtcdMember(name, next(ports), next(ports)) for name in names)
    write_atomic(file, msgspec.json.encode(_MembersFile(1, members)).decode() + "\n")
    return members


def exist_in(data: Path) -> bool:
    """Return True if the cluster in `data` has ever run with several balancers."""
    return (data / _FILE).exists()


def forget(data: Path) -> None:
    """Delete all etcd data and the member list, so that the next start creates an empty etcd cluster."""
    for directory in data.glob("etcd-[0-9]*"):
        shutil.rmtree(directory)
    (data / _FILE).unlink(missing_ok=True)


def _free_ports(count: int) -> list[int]:
    """Return consecutive free ports below the ephemeral range, so outgoing connections cannot take them."""
    for _ in range(_TRIES):
        first = random.randrange(20_000, 32_000 - count)
        ports = list(range(first, first + count))
        if not any(fault_of_port(HOST, port) for port in ports):
            return ports
    raise Refused(f"cannot find {count} consecutive free ports on {HOST} in {_TRIES} tries")


def peers_of(members: tuple[EtcdMember, ...]) -> str:
    """Return the balancers' --peers value for these etcd members."""
    return f"etcd://{','.join(str(Address(member.host, member.port)) for member in members)}"


def flags_of(member: EtcdMember, members: tuple[EtcdMember, ...]) -> list[str]:
    """Return the `dws serve` arguments that start this member of a single-host cluster."""
    cluster = ",".join(f"{each.name}={Address(each.host, each.peer_port).url('http')}" for each in members)
    return serve_arguments(member, cluster)


def serve_arguments(member: EtcdMember, cluster: str) -> list[str]:
    """Return the `dws serve` arguments for a member, given the value of etcd's --initial-cluster option."""
    own = ["--name", member.name, "--port", str(member.port), "--peer-port", str(member.peer_port)]
    return ["etcd", *own, "--cluster", cluster]


def has_data(data: Path) -> bool:
    """Return True if the member that runs in `data` has its Raft log and its database."""
    state = data / "member" / "member"
    return any(it.suffix == ".wal" for it in entries_of(state / "wal")) and exists(state / "snap" / "db")


def run(
    member: EtcdMember,
    data: Path,
    cluster: str,
    *,
    token: str = "dws",
    joins: bool = False,
    tls: Tls | None = None,
    bind: str = "",
) -> NoReturn:
    """Replace this process with etcd, running as `member`.

    Args:
        cluster: The value for etcd's --initial-cluster option, which also determines this member's host.
        token: Tells this etcd cluster from earlier ones on the same addresses.
        joins: True if the member was added to a running cluster.
        bind: The address to listen on, if it is not the member's host.
    """
    check_installed()
    scheme = "https" if tls else "http"
    peer = Address.parse(dict(each.split("=", 1) for each in cluster.split(","))[member.name])
    client = Address(peer.host, member.port).url(scheme)
    listen = _ip_address(bind or peer.host)
    arguments = [
        *(_BINARY, "--name", member.name, "--data-dir", str(data / "member"), *_FLAGS),
        *("--listen-client-urls", Address(listen, member.port).url(scheme)),
        *("--listen-peer-urls", Address(listen, peer.port).url(scheme)),
        *("--advertise-client-urls", client, "--initial-advertise-peer-urls", peer.url(scheme)),
        *("--initial-cluster", cluster, "--initial-cluster-token", token),
        *("--initial-cluster-state", "existing" if joins else "new"),
        *(_tls_flags(tls) if tls else ()),
    ]
    if tls is None and is_loopback(listen):
        # By default, etcd lets every web page read it, through CORS or DNS rebinding.
        arguments += ["--cors", client, "--host-whitelist", f"localhost,{listen},{peer.host}"]
    _forget_dropped_writes(data / "member" / "member" / "wal")
    announce(data, "etcd", member.name, client)
    # etcd inherits the lifeline pipe to the parent process.
    os.execvpe(_BINARY, arguments, _environment())


def _forget_dropped_writes(log: Path) -> None:
    """Make etcd read its log from the disk, because the page cache keeps what a failed fsync has dropped.

    etcd would continue its log after such an entry, and lose everything behind that gap at the next reboot.
    """
    for path in entries_of(log):
        if path.suffix == ".wal":
            with path.open("rb") as file:
                sync_file(file.fileno(), path)
            evict_from_cache(path)


def _ip_address(host: str) -> str:
    """Resolve a host name, because etcd listens only on IP addresses."""
    try:
        return addresses_of(host)[0]
    except OSError as error:
        raise ConfigError(f"etcd cannot listen on {host}: {error}; add that name to /etc/hosts") from None


def _tls_flags(tls: Tls) -> list[str]:
    flags = [
        *(f"cert-file={tls.pair}", f"key-file={tls.pair}"),
        *(f"trusted-ca-file={tls.authority}", "client-cert-auth"),
    ]
    # A host with several addresses may connect from one that is not in its certificate. The authority's
    # signature is still verified. The option has lost its prefix in etcd 3.6.
    any_source = "peer-skip-client-san-verification"
    prefix = "--" if f"--{any_source}" in _output_of(_BINARY, "--help") else "--experimental-"
    return [*(f"--{side}{flag}" for side in ("", "peer-") for flag in flags), prefix + any_source]


def _environment() -> dict[str, str]:
    # Drop the settings of another etcd on this host, and proxies, which etcd would use to reach its peers.
    environment = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith("ETCD_") and not key.lower().endswith("_proxy")
    }
    if architecture := _GO_ARCHITECTURES.get(platform.machine()):
        environment["ETCD_UNSUPPORTED_ARCH"] = architecture
    # Collecting garbage twice as often saves a fifth of the memory, and costs a fifth more CPU time.
    # One core is enough for a balancer's log, and Go then wakes a third less often while etcd is idle.
    return {"GOGC": "50", "GOMAXPROCS": "1"} | environment
