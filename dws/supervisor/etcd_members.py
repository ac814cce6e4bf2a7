"""Configuration and startup of the etcd members that back the balancers of a single-host cluster.

etcd members remember each other's addresses permanently. The addresses are therefore saved in etcd.json
before the first start, and the number of members never changes afterwards.
"""

import os
import random
import shutil
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NoReturn

import msgspec
from msgspec import Struct

from dws.errors import ConfigError, Refused
from dws.runtime.endpoints import announce
from dws.stores.atomic_files import write_atomic
from dws.stores.etcd import how_to_install
from dws.supervisor.options import fault_of_port
from patterns.address import Address

HOST: Final = "127.0.0.1"
_FILE: Final = "etcd.json"
_BINARY: Final = "etcd"
_TRIES: Final = 50

_FLAGS: Final = (
    # Detect a dead leader in half a second. Pre-vote keeps a returning member from forcing an election.
    *("--heartbeat-interval", "100", "--election-timeout", "500", "--pre-vote"),
    # etcd keeps log entries in memory until the next snapshot, and some have hundreds of kilobytes.
    *("--snapshot-count", "5000", "--quota-backend-bytes", str(2 << 30)),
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


def check_installed() -> None:
    """Raise ConfigError if the etcd binary or its Python client is not installed."""
    if shutil.which(_BINARY) is None:
        raise ConfigError(
            "running several balancers requires etcd, which was not found in PATH: install it (Debian: apt"
            " install etcd-server), or start one balancer"
        )
    if find_spec("etcd3gw") is None:
        raise ConfigError(f"running several balancers requires the package etcd3gw: {how_to_install()}")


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
    """Return the `dws serve` arguments that start this etcd member."""
    cluster = ",".join(f"{each.name}={Address(each.host, each.peer_port).url('http')}" for each in members)
    own = ["--name", member.name, "--port", str(member.port), "--peer-port", str(member.peer_port)]
    return ["etcd", *own, "--cluster", cluster]


def run(member: EtcdMember, data: Path, cluster: str) -> NoReturn:
    """Replace this process with etcd, running as `member`. `cluster` is the value for etcd's
    --initial-cluster option, which also determines this member's host."""
    check_installed()
    peer = dict(each.split("=", 1) for each in cluster.split(","))[member.name]
    client = Address(Address.parse(peer).host, member.port).url("http")
    announce(data, "etcd", member.name, client)
    arguments = [
        *(_BINARY, "--name", member.name, "--data-dir", str(data / "member"), *_FLAGS),
        *("--listen-client-urls", client, "--advertise-client-urls", client),
        *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
        *("--initial-cluster", cluster, "--initial-cluster-token", "dws"),
    ]
    # Drop ETCD_* variables meant for another etcd on this host, which would override etcd's defaults.
    environment = {key: value for key, value in os.environ.items() if not key.startswith("ETCD_")}
    # etcd inherits the lifeline pipe to the parent process.
    os.execvpe(_BINARY, arguments, environment)
