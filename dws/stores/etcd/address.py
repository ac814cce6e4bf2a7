"""The address of an etcd cluster: `etcd://h1:2379,h2:2379,h3:2379/PREFIX`. Keys are stored under PREFIX/."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl

from msgspec import Struct

from dws.errors import ConfigError
from dws.protocol.addresses import PORT_MAX, host_error
from patterns.address import Address, ipv6_error, plain_host

EXAMPLE: Final = "etcd://192.0.2.11:2379,192.0.2.12:2379,192.0.2.13:2379"
PORT: Final = 2379
PREFIX: Final = "dws"
#: The key prefix in the etcd that `dws host run` manages.
MANAGED_PREFIX: Final = "dws-managed"
#: The --peers value that makes a former HA balancer run alone.
NO_PEERS: Final = "none"

_ADDRESS: Final = re.compile(r"(etcds?)://([^/?#]*)(?:/([^?#]*))?(?:\?([^#]*))?")
_MEMBER: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(?::([0-9]{1,5}))?", re.ASCII)
_PREFIX: Final = re.compile(r"[A-Za-z0-9._-]+(/[A-Za-z0-9._-]+)*", re.ASCII)
_FILES: Final = ("ca", "cert", "key")


class EtcdAddress(Struct, frozen=True):
    """The members and key prefix of an etcd cluster. `ca`, `cert` and `key` are PEM files for TLS."""

    members: tuple[tuple[str, int], ...]
    prefix: str = PREFIX
    is_secure: bool = False
    ca: str = ""
    cert: str = ""
    key: str = ""

    @property
    def addresses(self) -> list[Address]:
        return [Address(host, port) for host, port in self.members]

    @property
    def scheme(self) -> str:
        return "https" if self.is_secure else "http"


def parse_etcd_address(text: str) -> EtcdAddress:
    """Parse `etcd://HOST:PORT,…/PREFIX` or `etcds://…?ca=FILE&cert=FILE&key=FILE`. Raises ConfigError."""
    address = _ADDRESS.fullmatch(text)
    if address is None:
        raise ConfigError(f"{text!r} is not an etcd address such as {EXAMPLE}; use etcds:// for TLS")
    scheme, hosts, prefix, query = address.groups()
    prefix = (prefix or "").strip("/") or PREFIX
    if not _PREFIX.fullmatch(prefix):
        raise ConfigError(
            f"{text!r}: invalid key prefix {prefix!r}: use letters, digits and - . _, with / as a separator"
        )
    is_secure = scheme == "etcds"
    return EtcdAddress(
        tuple(_members_in(hosts, text)), prefix, is_secure, **_files_in(query, is_secure, text)
    )


def _members_in(hosts: str, text: str) -> Iterator[tuple[str, int]]:
    if "@" in hosts:
        raise ConfigError(f"{text!r}: user names are not supported; use a certificate (etcds://…?cert=&key=)")
    seen = set()
    for each in hosts.split(","):
        match = _MEMBER.fullmatch(each)
        if (match is None or match[2]) and (error := ipv6_error(each)):
            raise ConfigError(f"{text!r}: invalid etcd member: {error}")
        if match is None or host_error(match[1]):
            raise ConfigError(f"{text!r}: invalid etcd member {each!r}: use HOST:PORT, like 192.0.2.11:2379")
        member = plain_host(match[1]), int(match[2] or PORT)
        if not 1 <= member[1] <= PORT_MAX:
            raise ConfigError(f"{text!r}: invalid port in {each!r}: it must be from 1 to {PORT_MAX}")
        if member in seen:
            raise ConfigError(f"{text!r} lists the member {each} twice")
        seen.add(member)
        yield member


def _files_in(query: str | None, is_secure: bool, text: str) -> dict[str, str]:
    files = dict(parse_qsl(query or "", keep_blank_values=True))
    if unknown := [name for name in files if name not in _FILES]:
        raise ConfigError(f"{text!r}: unknown parameter {unknown[0]!r}; use ca=FILE&cert=FILE&key=FILE")
    if files and not is_secure:
        raise ConfigError(f"{text!r}: certificates require TLS: use etcds://")
    if bool(files.get("cert")) != bool(files.get("key")):
        raise ConfigError(f"{text!r}: cert and key must be given together")
    for name, file in files.items():
        if not Path(file).is_file():
            raise ConfigError(f"{text!r}: {name}={file} is not a file")
    return files
