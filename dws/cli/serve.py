"""serve: one node, in the foreground, until it is told to stop.

What lives here: from flags and settings to the nodes' own settings, and where
their log goes. What must not: what a node does (dws/nodes).
"""

import logging
import os
import socket
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from dws.addresses import host_fault
from dws.cli.session import Session, balancer_option, keys_option, pass_session, place_option
from dws.cli.settings import Settings, front_of
from dws.config import Config
from dws.errors import ConfigError
from dws.names import below
from dws.nodes.cluster_options import check_private
from dws.nodes.http_extra import has_s3, how_to_install
from dws.nodes.processes import AccessLogSettings

if TYPE_CHECKING:
    from dws.apps.node import AppNodeSettings
    from dws.nodes.recording import RecordSettings

_Command = TypeVar("_Command", bound=Callable[..., Any])

# Named flags for what people set most; --set reaches every field. Flag → field of Config.
NAMED = {"copies": "copies", "policy": "policy", "period": "period_s", "quota": "quota_bytes"}


def config_options(command: _Command) -> _Command:
    """--copies, --policy, --period, --quota and --set: they fill a Config (see `config_of`)."""
    for flag, metavar, meaning in (
        ("--quota", "SIZE", "The most a web server stores, such as 10GiB.  [env DWS_QUOTA_BYTES]"),
        ("--period", "SECONDS", "The statistics period.  [env DWS_PERIOD_S; default 30]"),
        ("--policy", "NAME", "How a holder is chosen.  [env DWS_POLICY; default least-load]"),
        ("--copies", "N", "Servers that store a page.  [env DWS_COPIES; default 2]"),
    ):
        command = click.option(flag, metavar=metavar, help=meaning)(command)
    return click.option(
        "--set", "pairs", metavar="KEY=VALUE", multiple=True,
        help="Any field of dws.config.Config, such as beat_s=0.5; repeatable.",
    )(command)  # fmt: skip


def config_of(settings: Settings, flags: dict[str, Any], pairs: tuple[str, ...]) -> Config:
    """Takes the named flags out of `flags`; what is left is the command's own."""
    return settings.config({field: flags.pop(flag) for flag, field in NAMED.items()}, pairs)


def listings_option(command: _Command) -> _Command:
    return click.option(
        "--listings",
        is_flag=True,
        default=None,
        help="List the pages of a folder that has no index.html.  [env DWS_LISTINGS]",
    )(command)


def workers_option(command: _Command) -> _Command:
    return click.option(
        "--workers",
        metavar="N|auto",
        help="Processes that serve HTTP on the one port. auto: one a core, as far as memory allows."
        "  [env DWS_HTTP_WORKERS; default 1]",
    )(command)


def max_stale_option(command: _Command) -> _Command:
    return click.option(
        "--max-stale",
        "max_stale_s",
        metavar="TIME",
        help="Show pages as they were up to so long ago, such as 1s, without asking the balancer each time;"
        " wants the mode proxy.  [env DWS_MAX_STALE_S; default 0]",
    )(command)


def tls_options(command: _Command) -> _Command:
    """--tls-cert and --tls-key: they fill `tls_of`'s fields."""
    for flag, meaning in (
        ("--tls-key", "The certificate's key, in PEM.  [env DWS_TLS_KEY]"),
        ("--tls-cert", "Speak HTTPS, with this certificate and its chain, in PEM.  [env DWS_TLS_CERT]"),
    ):
        command = click.option(flag, metavar="FILE", help=meaning)(command)
    return command


def tls_of(settings: Settings, flags: dict[str, Any]) -> dict[str, Any]:
    """Takes its flags out of `flags`, and tries the certificate: processes that are started later would say
    in their logs alone what is wrong with it."""
    names = ("tls_cert", "tls_key")
    files: dict[str, Path | None] = {name: settings.get(f"serve.{name}", flags.pop(name)) for name in names}
    if any(files.values()):
        from dws.http.certificates import certificate_of

        if certificate := certificate_of(files["tls_cert"], files["tls_key"]):
            certificate.check()
    return files


def access_log_options(command: _Command) -> _Command:
    """--access-log and --trust-proxy: they fill `access_log_settings`."""
    command = click.option(
        "--trust-proxy", metavar="ADDRESS", multiple=True,
        help="Take the visitor's address from this proxy's X-Forwarded-For, for the access log and for apps;"
        " an address or a network, such as 10.0.0.0/8; repeatable.  [env DWS_TRUST_PROXY]",
    )(command)  # fmt: skip
    return click.option(
        "--access-log", metavar="FILE",
        help="Add a line for each HTTP request, in the combined format; - is standard output."
        "  [env DWS_ACCESS_LOG]",
    )(command)  # fmt: skip


def access_log_settings(settings: Settings, flags: dict[str, Any]) -> AccessLogSettings:
    """Takes its flags out of `flags`, and tries the file, for the same reason as `tls_of`."""
    proxies = settings.get("serve.trust_proxy", flags.pop("trust_proxy") or None)
    if path := settings.get("serve.access_log", flags.pop("access_log")):
        from dws.http.log_file import check_writable

        check_writable(path)
    return AccessLogSettings(path, proxies)


def node_options(command: _Command) -> _Command:
    for flag, metavar, meaning in (
        ("--log-level", "LEVEL", "debug, info, warning or error.  [env DWS_LOG_LEVEL; default info]"),
        ("--port", "PORT", "0 takes free ones.  [env DWS_PORT]"),
        ("--advertise", "ADDRESS", "Announce this one, if it is not --bind.  [env DWS_ADVERTISE]"),
        ("--bind", "ADDRESS", "Listen on this address.  [env DWS_BIND; default 127.0.0.1]"),
        ("--data", "DIR", "Where it keeps its data.  [env DWS_DATA]"),
    ):
        command = click.option(flag, metavar=metavar, help=meaning)(command)
    command = keys_option(command)
    # A pipe whose other end the starter holds: the node ends with it.
    command = click.option("--lifeline", metavar="FD", type=int, hidden=True)(command)
    return config_options(command)


def record_options(command: _Command) -> _Command:
    """--record and --record-max: they fill `record_of`'s settings."""
    command = click.option(
        "--record-max", metavar="SIZE",
        help="Where a recording ends, at the latest.  [env DWS_RECORD_MAX; default 1GiB]",
    )(command)  # fmt: skip
    return click.option(
        "--record", metavar="PATH", type=click.Path(path_type=Path),
        help="Record what happens, for `dws sim replay`: a new file, or a directory for one each start."
        "  [env DWS_RECORD]",
    )(command)  # fmt: skip


def record_of(settings: Settings, flags: dict[str, Any]) -> "RecordSettings | None":
    """Takes its flags out of `flags`; what is left is the command's own."""
    flag = flags.pop("record_max")
    path = settings.get("serve.record", flags.pop("record"))
    if path is None:
        if flag is not None:
            raise click.UsageError("--record-max without --record: there is no recording to bound")
        return None
    from dws.nodes.recording import BYTES_MAX, RecordSettings

    size = settings.get("serve.record_max", flag)
    return RecordSettings(path, BYTES_MAX if size is None else size)


@click.group()
def serve() -> None:
    """Start one node by hand.

    For a whole cluster on one machine there is `dws cluster run`.
    """


@serve.command(
    epilog="""\b
Examples:
  dws serve balancer --data /var/lib/dws/balancer
  dws serve balancer --data ./balancer --bind 192.0.2.10 --copies 3 --set dead_s=30
  dws serve balancer --data ./balancer --rebuild     after the catalog was lost
  dws serve balancer --data ./balancer --bind 192.0.2.11 \\
      --peers etcd://192.0.2.11:2379,192.0.2.12:2379,192.0.2.13:2379
"""
)
@click.option("--rebuild", is_flag=True, help="Make the catalog anew from what the web servers hold.")
@click.option(
    "--peers",
    metavar="ETCD",
    help="Be one of several balancers, which share this etcd: etcd://HOST:2379,HOST:2379,HOST:2379."
    " none: go on alone.  [env DWS_PEERS; default alone]",
)
@click.option(
    "--name", metavar="NAME", help="What it is called in reports.  [env DWS_NAME; default this host's name]"
)
@record_options
@node_options
@pass_session
def balancer(
    session: Session, /, rebuild: bool, lifeline: int | None, pairs: tuple[str, ...], **flags: Any
) -> int:
    """Start the balancer. It takes three ports in a row: clients, servers, heartbeats.

    Its data directory keeps the catalog. If it is lost, or an old copy of it was put back, the web servers
    refuse the balancer until it is started with --rebuild; pages that were removed may then return.
    """
    settings = session.settings.of("balancer")
    config = config_of(settings, flags, pairs)
    record = record_of(settings, flags)
    data = _data(settings, flags)
    bind = settings.get("serve.bind", flags["bind"])
    # It announces itself to nobody, so unlike a web server it may leave this open.
    advertise = settings.get("serve.advertise", flags["advertise"])
    _check_hosts(bind, advertise)
    check_announced(advertise)
    port = settings.get("serve.port", flags["port"])
    peers = settings.get("serve.peers", flags["peers"])
    name = settings.get("serve.name", flags["name"]) or socket.gethostname()
    check_private(config, session.keys)
    _begin(settings, lifeline, flags)
    from dws.nodes.balancer import BalancerSettings
    from dws.nodes.balancer import serve as run

    port = 5600 if port is None else port
    return run(
        BalancerSettings(
            data=data,
            bind=bind,
            port=port,
            advertise=advertise,
            config=config,
            rebuild=rebuild,
            record=record,
            keys=session.keys,
            peers=peers,
            name=name,
        )
    )


@serve.command(
    epilog="""\b
Examples:
  dws serve webserver --name web-1 --data /var/lib/dws/web-1
  dws serve webserver --name web-2 --data ./web-2 --bind 0.0.0.0 \\
      --advertise 192.0.2.12 --balancer tcp://192.0.2.10:5600 --quota 200GiB
  dws serve webserver --name web-3 --data ./web-3 --http-port 8081
"""
)
# Taken since scripts give it, and without effect: each server serves the whole site.
@click.option("--gateway", hidden=True, expose_value=False)
@click.option(
    "--http-port",
    metavar="PORT",
    type=click.IntRange(-1, 65_535),
    help="Serve HTTP beside it, on this port; 0 takes a free one and keeps it."
    "  [env DWS_HTTP_PORT; default no HTTP]",
)
@click.option(
    "--jobs-port",
    metavar="PORT",
    help="Where the balancer's orders come in; 0 takes a free port.  [env DWS_JOBS_PORT; default 0]",
)
@workers_option
@listings_option
@tls_options
@access_log_options
@click.option("--name", metavar="NAME", help="What it is called in reports.  [env DWS_NAME]")
@record_options
@node_options
@place_option
@balancer_option
@pass_session
def webserver(
    session: Session,
    /,
    http_port: int | None,
    jobs_port: str | None,
    listings: bool | None,
    lifeline: int | None,
    pairs: tuple[str, ...],
    **flags: Any,
) -> int:
    """Start a web server. It stores pages in its data directory, by which it is known ever after."""
    settings = session.settings.of("webserver")
    config = config_of(settings, flags, pairs)
    record = record_of(settings, flags)
    name = settings.get("serve.name", flags["name"])
    if not name:
        raise click.UsageError("a web server needs a name: --name web-1, or DWS_NAME")
    bind = settings.get("serve.bind", flags["bind"])
    advertise = settings.get("serve.advertise", flags["advertise"])
    _check_hosts(bind, advertise)
    check_announced(advertise or bind)
    data = _data(settings, flags)
    port = settings.get("serve.port", flags["port"]) or 0
    ports = settings.get("serve.jobs_port", jobs_port), settings.get("serve.http_port", http_port)
    tls = tls_of(settings, flags)
    log = access_log_settings(settings, flags)
    workers = settings.get("serve.http_workers", flags["workers"])
    balancer, place = session.balancer, session.place
    _begin(settings, lifeline, flags)
    _look_up(balancer)
    from dws.nodes.endpoint_process import HttpSettings
    from dws.nodes.webserver import WebServerSettings
    from dws.nodes.webserver import serve as run

    return run(
        WebServerSettings(
            name=name,
            data=data,
            balancer=balancer,
            bind=bind,
            advertise=advertise,
            port=port,
            jobs_port=ports[0],
            config=config,
            http=HttpSettings(
                ports[1], settings.get("serve.listings", listings), access_log=log, workers=workers, **tls
            ),
            record=record,
            keys=session.keys,
            place=place,
        )
    )


@serve.command(hidden=True)
@click.option("--name", required=True)
@click.option("--server", required=True)
@workers_option
@listings_option
@tls_options
@access_log_options
@node_options
@place_option
@balancer_option
@pass_session
def http(
    session: Session,
    /,
    name: str,
    server: str,
    listings: bool | None,
    lifeline: int | None,
    pairs: tuple[str, ...],
    **flags: Any,
) -> int:
    """Start a web server's HTTP endpoint. The web server itself does that: see --http-port there."""
    settings = session.settings
    data = _data(settings, flags)
    balancer, place = session.balancer, session.place
    bind = settings.get("serve.bind", flags["bind"])
    advertise = settings.get("serve.advertise", flags["advertise"])
    port = settings.get("serve.port", flags["port"]) or 0
    tls = tls_of(settings, flags)
    log = access_log_settings(settings, flags)
    workers = settings.get("serve.http_workers", flags["workers"])
    _begin(settings, lifeline, flags)
    from dws.http.endpoint import serve_endpoint
    from dws.nodes.endpoint_process import EndpointProcessSettings, HttpSettings

    return serve_endpoint(
        EndpointProcessSettings(
            name=name,
            data=data,
            server=server,
            balancer=balancer,
            bind=bind,
            advertise=advertise,
            http=HttpSettings(port, bool(listings), access_log=log, workers=workers, **tls),
            keys=session.keys,
            place=place,
        )
    )


@serve.command(hidden=True)
@click.option("--name", required=True)
@click.option("--port", type=int, required=True)
@click.option("--peer-port", type=int, required=True)
@click.option("--cluster", required=True)
@click.option("--data", type=click.Path(path_type=Path), required=True)
@click.option("--lifeline", type=int)
def etcd(name: str, port: int, peer_port: int, cluster: str, data: Path, lifeline: int | None) -> None:
    """Start a member of etcd. `dws cluster run` does that, for several balancers."""
    if lifeline is not None:
        from patterns.zeromq.lifeline import tie

        tie(lifeline)
    from dws.nodes.etcd_members import EtcdMember, run

    run(EtcdMember(name, port, peer_port), data, cluster)


@serve.command(
    epilog="""\b
Examples:
  dws serve gateway
  dws serve gateway --port 80 --bind 0.0.0.0 --advertise www.example.org --balancer tcp://192.0.2.10:5600
  dws serve gateway --mode proxy --public-url https://www.example.org --site www.example.org=/www
"""
)
@click.option(
    "--site",
    "sites",
    metavar="HOST=PREFIX",
    multiple=True,
    help="Show browsers that come by this host name the pages below this prefix, such as"
    " www.example.org=/www; wants --mode proxy; repeatable.  [env DWS_SITES]",
)
@click.option(
    "--public-url",
    "public_urls",
    metavar="URL",
    multiple=True,
    help="How browsers reach this gateway, such as https://www.example.org; repeatable."
    "  [env DWS_PUBLIC_URL]",
)
@workers_option
@listings_option
@tls_options
@access_log_options
@click.option(
    "--mode",
    metavar="MODE",
    help="redirect: send browsers to the best web server. proxy: serve all pages itself, so that browsers"
    " need reach no other.  [env DWS_HTTP_MODE; default redirect]",
)
@max_stale_option
@click.option("--name", metavar="NAME", help="What it is called in reports.  [env DWS_NAME; default gateway]")
@node_options
@place_option
@balancer_option
@pass_session
def gateway(
    session: Session,
    /,
    mode: str | None,
    max_stale_s: str | None,
    listings: bool | None,
    public_urls: tuple[str, ...],
    sites: tuple[str, ...],
    lifeline: int | None,
    pairs: tuple[str, ...],
    **flags: Any,
) -> int:
    """Start a gateway, where browsers find the cluster's pages.

    Port 8080 unless told otherwise; the dashboard is at /_dws/. A gateway keeps nothing: any number may run.
    With --data it writes there where it is, in node.json.
    """
    settings = session.settings.of("gateway")
    config_of(settings, flags, pairs)
    bind = settings.get("serve.bind", flags["bind"])
    advertise = settings.get("serve.advertise", flags["advertise"])
    check_announced(advertise or bind)
    port = settings.get("serve.port", flags["port"])
    name = settings.get("serve.name", flags["name"]) or "gateway"
    data = settings.get("serve.data", flags["data"])
    front = front_of(settings, mode, listings, public_urls, sites, max_stale_s) | tls_of(settings, flags)
    log = access_log_settings(settings, flags)
    workers = settings.get("serve.http_workers", flags["workers"])
    balancer, place = session.balancer, session.place
    _begin(settings, lifeline, flags)
    _look_up(balancer)
    from dws.http.gateway import GatewaySettings
    from dws.http.gateway import serve as run

    return run(
        GatewaySettings(
            name=name,
            balancer=balancer,
            bind=bind,
            advertise=advertise,
            port=8080 if port is None else port,
            data=data,
            keys=session.keys,
            place=place,
            access_log=log,
            workers=workers,
            **front,
        )
    )


@serve.command(
    epilog="""\b
Examples:
  dws serve s3
  dws serve s3 --bind 192.0.2.10 --keys /etc/dws/keys --tls-cert tls.pem --tls-key tls.key
"""
)
@workers_option
@tls_options
@access_log_options
@click.option("--name", metavar="NAME", help="What it is called in its log.  [env DWS_NAME; default s3]")
@click.option(
    "--s3-hostname",
    metavar="NAME",
    multiple=True,
    help="A host name by which clients reach this gateway; repeatable. Requests for other names are then"
    " refused, since they may contain a bucket.  [env DWS_S3_HOSTNAME]",
)
@node_options
@place_option
@balancer_option
@pass_session
def s3(session: Session, /, lifeline: int | None, pairs: tuple[str, ...], **flags: Any) -> int:
    """Start a door for S3 clients: buckets are prefixes, objects are pages.

    Port 9000 unless told otherwise. It keeps nothing: any number may run. `dws token --s3` makes access keys;
    in a cluster without keys any will do. With --data it writes there where it is, in node.json.
    """
    if not has_s3():
        raise ConfigError(how_to_install())
    from dws.s3.process import DoorSettings
    from dws.s3.process import serve as run

    settings = session.settings.of("s3")
    config_of(settings, flags, pairs)
    port = settings.get("serve.port", flags["port"])
    door = DoorSettings(
        name=settings.get("serve.name", flags["name"]) or "s3",
        balancer=session.balancer,
        bind=settings.get("serve.bind", flags["bind"]),
        advertise=settings.get("serve.advertise", flags["advertise"]),
        port=9000 if port is None else port,
        data=settings.get("serve.data", flags["data"]),
        keys=session.keys,
        place=session.place,
        access_log=access_log_settings(settings, flags),
        workers=settings.get("serve.http_workers", flags["workers"]),
        s3_hosts=settings.get("serve.s3_hostname", flags["s3_hostname"] or None),
        **tls_of(settings, flags),
    )
    _begin(settings, lifeline, flags)
    _look_up(door.balancer)
    return run(door)


@serve.command("http-worker", hidden=True)
@click.argument("role", type=click.Choice(["gateway", "http", "s3"]))
@click.argument("worker")
@click.argument("settings")
@click.option("--log-level")
@click.option("--lifeline", type=int)
@pass_session
def http_worker(
    session: Session, /, role: str, worker: str, settings: str, lifeline: int | None, **flags: Any
) -> None:
    """One process of a gateway, an S3 door or a web server's HTTP. They start it: see --workers there."""
    _begin(session.settings, lifeline, flags)
    from dws.http.workers import Worker, decoded

    if role == "gateway":
        from dws.http import gateway

        gateway.serve_as_worker(decoded(settings, gateway.GatewaySettings), decoded(worker, Worker))
    elif role == "s3":
        from dws.s3.process import DoorSettings, serve_on

        serve_on(decoded(settings, DoorSettings), decoded(worker, Worker).listening_socket())
    else:
        from dws.http import endpoint
        from dws.nodes.endpoint_process import EndpointProcessSettings

        endpoint.serve_as_worker(decoded(settings, EndpointProcessSettings), decoded(worker, Worker))


def app_options(command: _Command) -> _Command:
    """What both the command for people and the one for a single process take."""
    for flag, kind, metavar, meaning in (
        ("--timeout", float, "SECONDS", "How long the app may take to begin an answer.  [default 60]"),
        ("--threads", click.IntRange(1, 4096), "N", "Requests that a process works on at once."
         "  [default 8; 256 for ASGI]"),
        ("--name", str, "NAME", "What it is called in reports, and drained by.  [default APP-HOST-NUMBER]"),
        ("--at", str, "PREFIX", "Answer all URLs below this, such as /shop. /: those that have no page."),
    ):  # fmt: skip
        is_needed = flag == "--at"
        command = click.option(flag, type=kind, metavar=metavar, help=meaning, required=is_needed)(command)
    return click.argument("app", metavar="MODULE:NAME")(command)


@serve.command(
    "app",
    epilog="""\b
Examples:
  dws serve app shop:app --at /shop
  dws serve app mysite.wsgi --at / --workers 4 --balancer tcp://192.0.2.10:5600 --bind 192.0.2.13
  dws serve app shop:app --at /shop --reload          while you write it
""",
)
@app_options
@click.option(
    "--workers", type=click.IntRange(1, 256), default=1, metavar="N", help="Processes.  [default 1]"
)
@click.option("--reload", is_flag=True, help="Start it anew when a Python file below this directory changes.")
@node_options
@place_option
@balancer_option
@pass_session
def app(
    session: Session, /, app: str, workers: int, reload: bool, lifeline: int | None, pairs: tuple[str, ...],
    **flags: Any,
) -> int:  # fmt: skip
    """Serve a WSGI or ASGI app: a callable of a Python module, as a part of the cluster's site.

    Gateways and web servers find it by themselves, and send it what comes below its prefix.
    """
    if reload and flags["port"]:
        raise click.UsageError("--reload wants free ports: the new processes start before the old ones end")
    node = _app_node(session, app, lifeline, pairs, flags)
    from dws.apps.master import run_master

    return run_master(node, workers, Path.cwd() if reload else None)


@serve.command("app-worker", hidden=True)
@click.option("--since", type=float, required=True)
@app_options
@node_options
@place_option
@balancer_option
@pass_session
def app_worker(
    session: Session, /, app: str, lifeline: int | None, pairs: tuple[str, ...], **flags: Any
) -> int:
    """One process of an app. `dws serve app` starts them."""
    node = _app_node(session, app, lifeline, pairs, flags)
    from dws.apps.worker import run_worker

    return run_worker(node)


def _app_node(
    session: Session, app: str, lifeline: int | None, pairs: tuple[str, ...], flags: dict[str, Any]
) -> "AppNodeSettings":
    settings = session.settings.of("app")
    config_of(settings, flags, pairs)
    bind = settings.get("serve.bind", flags["bind"])
    advertise = settings.get("serve.advertise", flags["advertise"])
    check_announced(advertise or bind)
    port = settings.get("serve.port", flags["port"]) or 0
    try:
        prefix = below(flags["at"])
    except ValueError as error:
        raise click.UsageError(f"--at: {error}") from None
    name = settings.get("serve.name", flags["name"])
    balancer, place = session.balancer, session.place
    _begin(settings, lifeline, flags)
    _look_up(balancer)
    from dws.apps.node import AppNodeSettings

    module = app.partition(":")[0].rpartition(".")[2]
    return AppNodeSettings(
        app=app,
        name=name or f"{module}-{socket.gethostname()}-{os.getpid()}",
        prefix=prefix,
        balancer=balancer,
        room=flags["threads"] or 0,
        timeout_s=flags["timeout"] or 60.0,
        since=flags.get("since") or time.time(),
        bind=bind,
        advertise=advertise,
        port=port,
        keys=session.keys,
        place=place,
    )


def check_announced(address: str) -> None:
    """Refuse to tell others an address that means every machine itself."""
    if address in ("0.0.0.0", "*", "::"):
        raise ConfigError(f"{address} is no address to announce: say --advertise with one that others reach")


def _check_hosts(*hosts: str) -> None:
    for host in hosts:
        if fault := host_fault(host):
            raise ConfigError(fault)


def _look_up(balancer: str) -> None:
    from dws.nodes.host_names import log_unknown

    log_unknown(balancer)


def _data(settings: Settings, flags: dict[str, Any]) -> Path:
    directory: Path | None = settings.get("serve.data", flags["data"])
    if directory is None:
        raise click.UsageError("a node needs a data directory: --data DIR, or DWS_DATA")
    return directory


def _begin(settings: Settings, lifeline: int | None, flags: dict[str, Any]) -> None:
    """What comes before a node's own start: its tie to its parent process, its log and its scheduling.

    Called once nothing can be wrong with the arguments any more: it changes the process for good.
    """
    level = settings.get("log_level", flags["log_level"])
    if lifeline is not None:
        from patterns.zeromq.lifeline import tie

        tie(lifeline)
    from patterns.zeromq.process import prepare_process

    prepare_process()
    log_to_stderr(level)


def log_to_stderr(level: str) -> None:
    """One line an event, UTC time first."""
    handler = logging.StreamHandler(sys.stderr)
    line = "%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s"
    formatter = logging.Formatter(line, "%Y-%m-%dT%H:%M:%S")
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
