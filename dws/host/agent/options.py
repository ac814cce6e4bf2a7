"""The settings that one host gets from its own flags, variables and dws.toml."""

from pathlib import Path
from typing import Final

from msgspec import Struct

from dws.host.joining.admission import HostList
from dws.tenancy.provisioning import Provisions

LOOPBACK: Final = "127.0.0.1"


class HostOptions(Struct, frozen=True, kw_only=True):
    """The options of `dws host run`. Without `name`, `address`, `port` or `place`, the roster's value stays.

    Attributes:
        address: Where the other hosts reach this one.
        bind: The address to listen on, if it differs from that address.
        wildcard: The address that stands for all of this machine's addresses.
        other_balancers: Balancers outside the roster, which share the operator's etcd.
        nodes: For each role that this host may run, its settings by field name.
        config: The fields of `Config` that apply only to this host, as text.
        shared: The cluster-wide settings that this host was given, as text by setting key.
    """

    name: str = ""
    address: str = ""
    bind: str = ""
    port: int = 0
    place: str | None = None
    wildcard: str = "::"
    disks: tuple[Path, ...] = ()
    rebuild: bool = False
    other_balancers: tuple[str, ...] = ()
    nodes: dict[str, dict[str, object]] = {}
    config: dict[str, str] = {}
    shared: dict[str, str] = {}
    hosts: HostList | None = None
    provisions: Provisions = Provisions()
