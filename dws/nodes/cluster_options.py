"""What a cluster on one machine is to be, and whether it can be.

What lives here: `ClusterOptions`, the checks that come before any process is
started, and the flags by which nodes get their settings. What must not: running
anything (supervisor.py).
"""

import re
import socket
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from dws.addresses import host_fault
from dws.config import REDIRECT, Config
from dws.errors import ConfigError, DwsError
from dws.nodes.http_extra import how_to_install, is_installed
from dws.nodes.processes import AccessLogSettings, tls_flags

#: The balancer's ports follow one another: clients, servers, heartbeats.
BALANCER_PORTS: Final = 3
#: From the first port of one balancer to that of the next.
BALANCERS_APART: Final = 10
#: More members make etcd slower, and three survive the loss of one.
BALANCERS_MOST: Final = 7


class ClusterOptions(Struct, frozen=True, kw_only=True):
    """What cluster to run.

    balancers: several share a log in etcd, of which there are as many members, and an odd number.
    places: dealt out to the web servers in turn; the gateway is in the first.
    port: the first of the first balancer's; the next one's are BALANCERS_APART further.
    host: what nodes bind and, unless `advertise` says otherwise, announce.
    site: a directory to upload at the first start.
    rebuild: make the catalog anew from what the web servers hold, once, at this start.
    record: a directory in which the balancer and the web servers record all that happens to them.
    http_port: the gateway's; 0 takes a free one; None: no gateway, and web servers without HTTP endpoints.
    s3_port: that of a door for S3, with the gateway's certificate, log and place; None: there is none.
    s3_hosts: the host names by which clients reach the S3 gateway.
    http_mode, listings, public_urls, sites, max_stale_s: as in the gateway's settings.
    tls_cert, tls_key: for HTTPS, at the gateway and the web servers.
    access_log: one for the gateway and the web servers.
    keys: the nodes' file, made if it is not there. None: that of the data directory, if it has one.
    """

    data: Path
    webservers: int = 4
    balancers: int = 1
    places: tuple[str, ...] = ()
    host: str = "127.0.0.1"
    advertise: str = ""
    port: int = 5600
    http_port: int | None = None
    s3_port: int | None = None
    http_mode: str = REDIRECT
    listings: bool = False
    public_urls: tuple[str, ...] = ()
    sites: dict[str, str] = {}
    max_stale_s: float = 0.0
    tls_cert: Path | None = None
    tls_key: Path | None = None
    access_log: AccessLogSettings = AccessLogSettings()
    config: Config = Config()
    site: Path | None = None
    rebuild: bool = False
    record: Path | None = None
    keys: Path | None = None
    restart: bool = True
    restart_first_s: float = 3.0
    restart_most_s: float = 60.0
    s3_hosts: tuple[str, ...] = ()
    start_timeout_s: float = 120.0
    log_level: str = "info"


#: In the data directory: the nodes' file of a cluster that was started with keys, and has them ever after.
KEYS_FILE: Final = "keys"


def check(options: ClusterOptions) -> None:
    """Raise ConfigError if no such cluster can run."""
    if not 1 <= options.webservers <= 1000:
        raise ConfigError(f"{options.webservers} web servers: wanted 1 to 1000")
    if options.config.copies > options.webservers:
        raise ConfigError(
            f"{options.config.copies} copies of each page need as many web servers, and there would be"
            f" {options.webservers}: start more, or ask for fewer copies"
        )
    if not 1 <= options.balancers <= BALANCERS_MOST:
        raise ConfigError(f"{options.balancers} balancers: wanted 1 to {BALANCERS_MOST}")
    if options.balancers > 1 and options.rebuild:
        raise ConfigError("a catalog is rebuilt by one balancer; start several of them after that")
    last_port = 65_536 - BALANCER_PORTS - BALANCERS_APART * (options.balancers - 1)
    if not 0 <= options.port <= last_port:
        raise ConfigError(f"port {options.port}: wanted 0 (free ones) to {last_port}")
    if options.http_port is not None:
        _check_http(options.http_port)
    for host in (options.host, options.advertise):
        if fault := host_fault(host):
            raise ConfigError(fault)
    announced = options.advertise or options.host
    if announced in ("0.0.0.0", "*", "::"):
        raise ConfigError(
            f"{announced} is no address to announce: say --advertise with the one that clients connect to"
        )
    # Any free port: what is found is that the address is none of this machine's.
    if fault := fault_of_port(options.host, 0):
        raise ConfigError(f"host {options.host}: {fault}; --host wants an address of this machine")
    # The supervisor looks there for the cluster, too.
    address(announced)
    if options.site is not None and not options.site.is_dir():
        raise ConfigError(f"{options.site} is not a directory to upload")
    if options.record is not None and options.record.exists() and not options.record.is_dir():
        raise ConfigError(
            f"{options.record} is not a directory to record into: each start makes a file in it"
        )


def check_private(config: Config, keys: Path | None) -> None:
    """Raise ConfigError where pages would be private, and nobody could read them."""
    if config.private and keys is None:
        raise ConfigError(
            f"only a cluster with keys can have private pages, such as those below {config.private[0]}:"
            " tokens are made with them. Say --keys; `dws keys --help` has more"
        )


def _check_http(port: int) -> None:
    if not 0 <= port <= 65_535:
        raise ConfigError(f"HTTP port {port}: wanted 0 (a free one) to 65535")
    if not is_installed():
        raise ConfigError(f"{how_to_install()}; or start no gateway, by --no-http")


def check_http_port(host: str, port: int) -> None:
    """Raise, naming it, if the gateway's port is taken."""
    fault = fault_of_port(host, port)
    if fault:
        raise DwsError(
            f"port {port} on {host}: {fault}. The gateway needs it: stop what uses it, or choose another"
            " --http-port (0 takes a free one; --no-http starts no gateway)"
        )


def check_s3_port(host: str, port: int) -> None:
    """The same for the S3 door's."""
    if fault := fault_of_port(host, port):
        raise DwsError(f"port {port} on {host}: {fault}. Stop what uses it, or choose another --s3-port")


def check_ports(host: str, port: int) -> None:
    """Raise, naming it, if a port of the balancer's is taken. The balancer itself finds later takers."""
    for number in range(port, port + BALANCER_PORTS):
        fault = fault_of_port(host, number)
        if fault:
            raise DwsError(
                f"port {number} on {host}: {fault}. The balancer needs"
                f" {port} to {port + BALANCER_PORTS - 1}: stop what uses them, or choose another --port"
                " (0 takes free ones)"
            )


def fault_of_port(host: str, port: int) -> str:
    """Why this port cannot be bound (0: any); empty if it can."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address(host), port))
        except OSError as error:
            return (error.strerror or str(error)).lower()
    return ""


def address(host: str) -> str:
    """The IPv4 address to bind: ZeroMQ resolves names where it connects, not where it binds."""
    try:
        return socket.gethostbyname(host)
    except OSError as error:
        raise ConfigError(f"host {host}: {error.strerror or error}") from None


def balancer_name(number: int) -> str:
    """balancer, balancer-2, balancer-3 …"""
    return "balancer" if number == 1 else f"balancer-{number}"


def webservers_in(data: Path) -> list[str]:
    """The names of the web servers that have a data directory here, in order."""
    if not data.is_dir():
        return []
    names = (path.name for path in data.iterdir() if path.is_dir())
    return sorted(filter(number_of, names), key=number_of)


def number_of(name: str) -> int:
    """3 for web-3; 0 for what is no web server's name."""
    match = re.fullmatch(r"web-([1-9]\d*)", name)
    return int(match[1]) if match else 0


def front_flags(options: ClusterOptions) -> list[str]:
    """How the gateway shows pages, as flags of `dws serve gateway`."""
    flags = ["--mode", options.http_mode, *(["--listings"] if options.listings else [])]
    for url in options.public_urls:
        flags += ["--public-url", url]
    for host, prefix in options.sites.items():
        flags += ["--site", f"{host}={prefix}"]
    if options.max_stale_s:
        flags += ["--max-stale", f"{options.max_stale_s:.3f}s"]
    return flags + tls_flags(options.tls_cert, options.tls_key) + options.access_log.flags()


def place_flags(options: ClusterOptions, number: int = 1) -> list[str]:
    """Where the web server of this number is, as flags of `dws serve`."""
    places = options.places
    return ["--place", places[(number - 1) % len(places)]] if places else []


def config_flags(config: Config) -> list[str]:
    """What differs from the defaults, as flags of `dws serve`."""
    flags = []
    for field in msgspec.structs.fields(Config):
        value = getattr(config, field.name)
        if value != field.default:
            text = ",".join(map(str, value)) if isinstance(value, tuple) else str(value)
            flags += ["--set", f"{field.name}={text}"]
    return flags
