"""The options of a single-host cluster, and the checks that run before any of its processes starts."""

import re
import socket
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dws.errors import ConfigError, DwsError, ErrorReason
from dws.hazards import Hazard, Unsafe
from dws.protocol.addresses import host_error, host_name, is_loopback, is_wildcard
from dws.protocol.config import Config
from dws.settings.declarations import as_text, uses_cluster_certificates
from patterns.address import bracketed, is_ipv6
from patterns.zeromq.resolver import bind_address

#: The balancer uses consecutive ports for clients, web servers and heartbeats.
BALANCER_PORTS: Final = 3
#: A web server with fixed ports uses consecutive ones for pages, jobs and HTTP.
WEBSERVER_PORTS: Final = 3
#: The distance between the first ports of two balancers.
BALANCERS_APART: Final = 10
#: Each balancer brings an etcd member, and more members make etcd slower. Three survive the loss of one.
BALANCERS_MOST: Final = 7


class ClusterOptions(Struct, frozen=True, kw_only=True):
    """The options of a cluster that a `Supervisor` runs.

    Attributes:
        balancers: Several balancers share a log in etcd, which is started with an odd number of members.
        places: Failure domains, assigned to the web servers in turn. The gateway gets the first one.
        host: The address that the nodes bind, and announce unless `advertise` is set.
        port: The first balancer's first port. Each further balancer adds BALANCERS_APART.
        webserver_port: The first web server's first port; 0 picks free ones. Each further one adds
            WEBSERVER_PORTS.
        http_port: The gateway's port; 0 picks a free one. None turns off all HTTP.
        s3_port: The S3 gateway's port, or None. It shares the gateway's certificate, log and failure domain.
        console_port: The console's port, or None. Without keys, the console listens only on loopback.
        site: A directory to upload on the first start.
        rebuild: Rebuild the catalog from the web servers, on this start only.
        record: A directory in which the balancer and the web servers record their events.
        keys: The cluster's key file, created if it is missing. With None, the one in `data` is used, if any.
        node_settings: Values of declared settings by field name, passed to each node that has the setting.
    """

    data: Path
    webservers: int = 4
    balancers: int = 1
    places: tuple[str, ...] = ("",)
    host: str = "127.0.0.1"
    advertise: str = ""
    port: int = 5600
    webserver_port: int = 0
    http_port: int | None = None
    s3_port: int | None = None
    console_port: int | None = None
    config: Config = Config()
    site: Path | None = None
    rebuild: bool = False
    record: Path | None = None
    keys: Path | None = None
    restart: bool = True
    node_settings: dict[str, object] = {}

    @property
    def first_balancer_ports(self) -> range:
        """The first port of each balancer, or an empty range if they pick free ports."""
        count = self.balancers if self.port else 0
        return range(self.port, self.port + BALANCERS_APART * count, BALANCERS_APART)

    @property
    def webserver_ports(self) -> range:
        """The fixed ports of all web servers, if they have any."""
        count = WEBSERVER_PORTS * self.webservers if self.webserver_port else 0
        return range(self.webserver_port, self.webserver_port + count)

    @property
    def has_only_cluster_certificates(self) -> bool:
        """True if the gateways serve HTTPS with the cluster's certificates and no certificate file."""
        return uses_cluster_certificates(self.node_settings) and not self.node_settings.get("tls_cert")

    @property
    def has_http_endpoints(self) -> bool:
        """True if the web servers serve HTTP too. They must not offer an HTTPS site unencrypted."""
        return self.http_port is not None and not self.has_only_cluster_certificates


#: The key file in the data directory. Once it exists, the cluster always starts with keys.
KEYS_FILE: Final = "keys"


def check(options: ClusterOptions) -> None:
    """Raise ConfigError if a cluster cannot run with these options."""
    if not 1 <= options.webservers <= 1000:
        raise ConfigError(f"the number of web servers must be 1 to 1000, got {options.webservers}")
    if options.config.copies > options.webservers:
        raise ConfigError(
            f"{options.config.copies} copies of each file need as many web servers, but the cluster has"
            f" {options.webservers}: raise --webservers or lower --copies"
        )
    if not 1 <= options.balancers <= BALANCERS_MOST:
        raise ConfigError(f"the number of balancers must be 1 to {BALANCERS_MOST}, got {options.balancers}")
    if options.balancers > 1 and options.rebuild:
        raise ConfigError("--rebuild requires a single balancer; add the others after the rebuild")
    last_port = 65_536 - BALANCER_PORTS - BALANCERS_APART * (options.balancers - 1)
    if not 0 <= options.port <= last_port:
        raise ConfigError(f"invalid port {options.port}: use 1 to {last_port}, or 0 to pick free ports")
    _check_webserver_ports(options)
    if not 0 <= (options.http_port or 0) <= 65_535:
        raise ConfigError(f"invalid HTTP port {options.http_port}: use 1 to 65535, or 0 to pick a free one")
    for host in (options.host, options.advertise):
        if reason := host_error(host):
            raise ConfigError(reason)
    announced = options.advertise or options.host
    check_announced(announced)
    # Binding port 0 tests only whether the address belongs to this host.
    if reason := fault_of_port(options.host, 0):
        raise ConfigError(f"host {options.host}: {reason}; --host must be an address of this host")
    # The supervisor itself connects to the announced name, so it must resolve.
    listening, reached = address(options.host), address(announced)
    if listening != "::" and is_ipv6(listening) != is_ipv6(reached):
        raise ConfigError(
            f"--advertise {announced} is reached over IPv{6 if is_ipv6(reached) else 4}, on which --host"
            f" {options.host} does not listen; use --host :: to listen on both IPv4 and IPv6"
        )
    if options.site is not None and not options.site.is_dir():
        raise ConfigError(f"--site: {options.site} is not a directory")
    if options.record is not None and options.record.exists() and not options.record.is_dir():
        raise ConfigError(f"--record: {options.record} is not a directory")
    keys = options.keys or (options.data / KEYS_FILE).exists()
    check_has_keys(options.node_settings | {"bind": options.host, "keys": keys})


def check_has_keys(values: Mapping[str, object]) -> None:
    """Raise Unsafe if a node with these settings would open a cluster without keys to the network."""
    hosts = (str(values["bind"]), host_name(str(values.get("dashboard") or "localhost")))
    names = [it for it in hosts if not is_loopback(it)]
    if names and not (values["keys"] or values.get("no_keys")):
        text = "anyone could read and change every file of a cluster without keys that listens on"
        remedy = "add --keys (see `dws keys --help`)"
        raise Unsafe([Hazard(ErrorReason.EXPOSURE, text, names, remedy, "no_keys")])


def check_announced(host: str) -> None:
    """Raise ConfigError for a wildcard address, to which other hosts cannot connect."""
    if is_wildcard(host):
        raise ConfigError(
            f"cannot announce {bracketed(host)}: set --advertise to an address that other hosts can reach"
        )


def check_private(config: Config, keys: Path | None) -> None:
    """Raise ConfigError if pages are private but there are no cluster keys to sign access tokens with."""
    if config.private and keys is None:
        raise ConfigError(
            f"private prefixes such as {config.private[0]} require a cluster with keys, because tokens are"
            " signed with them. Add --keys; see `dws keys --help`"
        )


def _check_webserver_ports(options: ClusterOptions) -> None:
    ports = options.webserver_ports
    if not ports:
        return
    need = f"--webserver-port {ports[0]}: the web servers need ports {ports[0]} to {ports[-1]}"
    if ports[0] < 0 or ports[-1] > 65_535:
        raise ConfigError(f"{need}, but ports range from 1 to 65535")
    others = {options.http_port: "--http-port", options.s3_port: "--s3-port"}
    others[options.console_port] = "--console-port"
    for first in options.first_balancer_ports:
        others |= dict.fromkeys(range(first, first + BALANCER_PORTS), "--port")
    for port in ports:
        if port in others:
            raise ConfigError(f"{need}, but {others[port]} also uses port {port}")


def check_ports(options: ClusterOptions) -> None:
    """Raise DwsError if one of the cluster's fixed ports is in use."""

    def check_free(ports: Iterable[int | None], remedy: str) -> None:
        for port in filter(None, ports):
            if reason := fault_of_port(options.host, port):
                raise DwsError(f"port {port} on {options.host}: {reason}. {remedy}")

    for first in options.first_balancer_ports:
        check_free(
            range(first, first + BALANCER_PORTS),
            f"The balancer needs {first} to {first + BALANCER_PORTS - 1}: free these ports, or choose another"
            " --port (0 picks free ones)",
        )
    check_free(options.webserver_ports, "Free the port, or choose another --webserver-port")
    check_free(
        [options.http_port],
        "The gateway needs it: stop the program that uses it, or choose another --http-port (0 picks a free"
        " one; --no-http starts no gateway)",
    )
    check_free([options.s3_port], "Free the port, or choose another --s3-port")
    check_free([options.console_port], "Free the port, or choose another --console-port")


def fault_of_port(host: str, port: int) -> str:
    """Return the reason why the port cannot be bound, or "" if it can. Port 0 means any free port."""
    resolved = address(host)
    try:
        with socket.socket(socket.AF_INET6 if is_ipv6(resolved) else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if is_ipv6(resolved):
                # The nodes listen on both families, whatever this host's default is.
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            probe.bind((resolved, port))
    except OSError as error:
        return (error.strerror or str(error)).lower()
    return ""


def address(host: str) -> str:
    """Resolve `host` to an IP address. ZeroMQ resolves names when it connects, but not when it binds."""
    try:
        return bind_address(host)
    except OSError as error:
        raise ConfigError(f"host {host}: {error.strerror or error}") from None


def balancer_name(number: int) -> str:
    """Return the name of the `number`-th balancer: `balancer`, then `balancer-2`, and so on."""
    return "balancer" if number == 1 else f"balancer-{number}"


def webservers_in(data: Path) -> list[str]:
    """Return the names of the web servers that have a directory in `data`, in numeric order."""
    if not data.is_dir():
        return []
    names = (path.name for path in data.iterdir() if path.is_dir())
    return sorted(filter(number_of, names), key=number_of)


def number_of(name: str) -> int:
    """Return the number in a web server's name, such as 3 for `web-3`, or 0 for any other name."""
    match = re.fullmatch(r"web-([1-9]\d*)", name)
    return int(match[1]) if match else 0


def config_flags(config: Config) -> list[str]:
    """Return `--set` flags for the fields that differ from their defaults."""
    flags = []
    for field in msgspec.structs.fields(Config):
        if (value := getattr(config, field.name)) != field.default:
            flags += ["--set", f"{field.name}={as_text(value)}"]
    return flags
