"""cluster run: a whole cluster on this machine, in the foreground.

What lives here: from flags and settings to a supervisor's options, and what is said when it is up. What must
not: which processes there are, and their lives (dws/nodes/supervisor.py).
"""

import shlex
import sys
from functools import partial
from pathlib import Path
from typing import Any

import click

from dws.cli import exits
from dws.cli.serve import (
    access_log_options,
    access_log_settings,
    config_of,
    config_options,
    listings_option,
    max_stale_option,
    tls_of,
    tls_options,
)
from dws.cli.session import load_settings
from dws.cli.settings import front_of, parse_port
from dws.nodes.cluster_options import KEYS_FILE, ClusterOptions
from dws.nodes.supervisor import Supervisor
from patterns.zeromq import interrupts


@click.group(
    epilog="""\b
Examples:
  dws cluster run                            four web servers and a gateway, pages in ./dws-data
"""
)
def cluster() -> None:
    """Run a whole cluster on this machine."""


@cluster.command(
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="""\b
Examples:
  dws cluster run                            four web servers, pages in ./dws-data
  dws cluster run --webservers 8 --copies 3 --data /srv/dws
  dws cluster run --balancers 3              goes on when a balancer dies; needs etcd
  dws cluster run --port 0 --site ./site     free ports, and a site to begin with
  dws cluster run --place north --place south
  dws cluster run --host 0.0.0.0 --advertise 192.0.2.10 --keys
""",
)
@click.option("--webservers", default=4, show_default=True, metavar="N", help="How many web servers.")
@click.option(
    "--balancers",
    default=1,
    show_default=True,
    metavar="N",
    help="How many balancers; several share an etcd, which is started too, and one may die.",
)
@click.option(
    "--place",
    "places",
    metavar="PLACE",
    multiple=True,
    help="To try places: repeatable, and dealt out to the web servers in turn; the gateway is in the first.",
)
@click.option(
    "--data",
    default="./dws-data",
    show_default=True,
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Where everything is kept: pages, catalog, logs, cluster.json.",
)
@click.option(
    "--host", default="127.0.0.1", show_default=True, metavar="ADDRESS", help="Listen on this address."
)
@click.option("--advertise", default="", metavar="ADDRESS", help="Announce this one, if it is not --host.")
@click.option(
    "--port",
    default="5600",
    show_default=True,
    metavar="PORT",
    help="The first of the balancer's three ports; 0 takes free ones. The next balancer's are 10 further.",
)
@click.option(
    "--http-port",
    default="8080",
    show_default=True,
    metavar="PORT",
    help="The gateway's, for browsers; 0 takes a free one.",
)
@click.option(
    "--http-mode",
    metavar="MODE",
    help="The gateway's: redirect or proxy; see `dws serve gateway --help`.  [default: redirect]",
)
@max_stale_option
@click.option(
    "--s3-port",
    metavar="PORT",
    help="Start a door for S3 clients on this port, such as 9000; 0 takes a free one."
    "  [default: `port` of [serve.s3] in dws.toml, or no door]",
)
@click.option("--no-http", is_flag=True, help="Start no gateway, and web servers without HTTP endpoints.")
@click.option(
    "--site",
    metavar="DIR",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Upload this directory at the first start.",
)
@click.option(
    "--restart",
    type=click.Choice(["always", "never"]),
    default="always",
    show_default=True,
    help="Whether to start again a node that dies: after 3 s, doubling to 60 s.",
)
@click.option(
    "--rebuild",
    is_flag=True,
    help="Make the catalog anew from what the web servers hold; see `dws serve balancer --help`.",
)
@click.option(
    "--record",
    metavar="DIR",
    type=click.Path(file_okay=False, path_type=Path),
    help="Record in this directory all that happens to the nodes, for `dws sim replay`.",
)
@click.option(
    "--keys",
    is_flag=False,
    flag_value="",
    metavar="[FILE]",
    help="Let in only those who have a key; the nodes' are made, and kept in this file.  [env DWS_KEYS;"
    " default: no keys; without FILE, and ever after: keys in the data directory]",
)
@click.option("--log-level", metavar="LEVEL", help="Of the nodes: debug, info, warning or error.")
@listings_option
@tls_options
@access_log_options
@config_options
def run(
    webservers: int, balancers: int, data: Path, host: str, advertise: str, port: str, http_port: str,
    http_mode: str | None, max_stale_s: str | None, no_http: bool, site: Path | None, restart: str,
    rebuild: bool, record: Path | None, keys: str | None, log_level: str | None, pairs: tuple[str, ...],
    places: tuple[str, ...], listings: bool | None, s3_port: str | None, **flags: Any,
) -> int:  # fmt: skip
    """Run balancers, web servers and a gateway for browsers on this machine, until Ctrl-C or SIGTERM.

    Pages stay in the data directory: the next start on it serves them again. Exit codes are those of `dws`.
    """
    settings = load_settings().of("gateway")
    front = front_of(settings, http_mode, listings, max_stale_s=max_stale_s)
    door_port = settings.of("s3").own("serve.port") if s3_port is None else s3_port
    tls = {} if no_http and door_port is None else tls_of(settings, flags)
    supervisor = Supervisor(
        ClusterOptions(
            data=data,
            webservers=webservers,
            balancers=balancers,
            places=tuple(settings.get("place", place) for place in places or [None]),
            host=host,
            advertise=advertise,
            port=_port("--port", port),
            http_port=None if no_http else _port("--http-port", http_port),
            s3_port=None if door_port is None else _port("--s3-port", str(door_port)),
            s3_hosts=settings.of("s3").get("serve.s3_hostname"),
            http_mode=front["mode"],
            listings=front["listings"],
            public_urls=front["public_urls"],
            sites=front["sites"],
            max_stale_s=front["max_stale_s"],
            access_log=access_log_settings(settings, flags),
            **tls,
            config=config_of(settings, flags, pairs),
            site=site,
            restart=restart == "always",
            rebuild=rebuild,
            record=record,
            keys=data / KEYS_FILE if keys == "" else settings.get("keys", keys),
            log_level=settings.get("log_level", log_level),
        ),
        say=lambda line: print(line, flush=True),
    )
    if site is not None:
        from dws.cli import exposure  # only now: it loads the rules of sites and of the doctor

        supervisor.review_site = partial(exposure.review, to="/", sites=settings.get("sites"), may_ask=False)
    with interrupts.noted():
        try:
            supervisor.start()
        except KeyboardInterrupt:
            print("stopped before the cluster was up", file=sys.stderr)
            return exits.INTERRUPTED
        try:
            _show(supervisor)
            supervisor.wait()
            print("stopping", flush=True)
            return exits.OK if supervisor.stop() else exits.FAILED
        finally:
            supervisor.stop()


def _port(flag: str, text: str) -> int:
    try:
        return parse_port(text)
    except ValueError as error:
        raise click.UsageError(f"{flag} {error}") from None


def _show(supervisor: Supervisor) -> None:
    for node in supervisor.nodes:
        print(f"{node.name:<10} pid {node.pid:<8} {node.endpoint}")
    if supervisor.url:
        print(f"site       {supervisor.url}/")
        print(f"dashboard  {supervisor.url}/_dws/")
    keys = f" --keys {shlex.quote(str(supervisor.keys))}" if supervisor.keys else ""
    print(f"up: try `dws -b {supervisor.endpoint}{keys} status`; Ctrl-C stops it", flush=True)
