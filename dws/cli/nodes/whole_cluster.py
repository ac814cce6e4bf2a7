"""`dws cluster run`: run a whole cluster on this host, in the foreground."""

import os
import shlex
import sys
from pathlib import Path
from typing import Final, cast

import click

from dws.cli import exits, output
from dws.cli.help_layout import NODE_GROUPS, examples, grouped
from dws.cli.local_path import PATH_TEXT, LocalPath
from dws.cli.nodes.node_settings import (
    check_http_files,
    gateway_port,
    https_settings,
    node_options,
    refuse_root,
    resolve,
    warn_of_unused,
)
from dws.cli.session import Session, pass_session
from dws.errors import ConfigError
from dws.host.directory import HostDirectory
from dws.runtime.files.store_directory import LOCK_NAME
from dws.settings.declarations import CLUSTER, DECLARED, declared_for
from dws.settings.parsers import parse_port
from dws.settings.resolution import Settings
from dws.supervisor.node_group import CONSOLE
from dws.supervisor.options import KEYS_FILE, ClusterOptions
from dws.supervisor.supervisor import Supervisor
from patterns.zeromq import interrupts

_DEFAULT_DATA: Final = Path("dws-data")
#: The settings that this command takes only as flags. A variable that is meant for another node, such as
#: DWS_BIND, must not open a cluster without keys to the network.
_ONLY_FLAGS: Final = {"serve.bind": "--host"} | {
    f"serve.{name}": DECLARED[f"serve.{name}"].flag
    for name in ("advertise", "port", "http_port", "s3_port", "console_port", "no_http", "record")
}


@examples("""
  dws cluster run                            four web servers and a gateway, data in ./dws-data
""")
@click.group()
def cluster() -> None:
    """Run a whole cluster on this host."""


@cluster.command(
    cls=grouped("--data --webservers --site --host --http-port --keys", NODE_GROUPS),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="""\b
Examples:
  dws cluster run                            four web servers, data in ./dws-data
  dws cluster run --webservers 8 --copies 3 --data /srv/dws
  dws cluster run --balancers 3              survives a balancer failure; needs etcd
  dws cluster run --port 0 --site ./site     free ports, and an initial site
  dws cluster run --place north --place south
  dws cluster run --host 0.0.0.0 --advertise 192.0.2.10 --keys
  dws cluster run --host :: --advertise host.example.org --keys --acme admin@example.org
""",
)
@click.option("--webservers", default=4, show_default=True, metavar="N", help="The number of web servers.")
@click.option(
    "--balancers", default=1, show_default=True, metavar="N",
    help="The number of balancers. Several provide failover, and share an etcd that is started too.",
)  # fmt: skip
@click.option(
    "--place", "places", metavar="PLACE", multiple=True,
    help="Simulate failure domains: the places are assigned to the web servers in turn, and the gateway gets"
    " the first one. Repeatable.",
)  # fmt: skip
@click.option(
    "--data", metavar="DIR", type=LocalPath(path_type=Path),
    help="The directory for the stored files, the catalog, the logs and cluster.json."
    "  [env DWS_DATA; default ./dws-data]",
)  # fmt: skip
@click.option(
    "--host", default="127.0.0.1", show_default=True, metavar="ADDRESS", help="The address to listen on."
)
@click.option(
    "--advertise", default="", metavar="ADDRESS", help="The address for clients, if it differs from --host."
)
@click.option(
    "--port", default="5600", show_default=True, metavar="PORT", type=parse_port,
    help="The first of the balancer's three ports; 0 picks free ones. Each further balancer adds 10.",
)  # fmt: skip
@click.option(
    "--webserver-port", metavar="PORT", type=parse_port, default="0",
    help="Give the web servers fixed ports: three each, for files, jobs and HTTP, counting up from this one."
    " By default, free ports are picked.",
)  # fmt: skip
@click.option(
    "--http-port", metavar="PORT", type=parse_port,
    help="The gateway's port, for browsers; 0 picks a free one.  [default: 8080, or 443 with --acme]",
)  # fmt: skip
@click.option(
    "--s3-port", metavar="PORT", type=parse_port,
    help="Start an S3 gateway on this port, such as 9000; 0 picks a free one. The default is `port` in the"
    " [serve.s3] table of dws.toml, if that is set.",
)  # fmt: skip
@click.option(
    "--console-port", metavar="PORT", type=parse_port,
    help="Start the console on this port, such as 9001; 0 picks a free one. The default is `port` in the"
    " [serve.console] table of dws.toml, if that is set.",
)  # fmt: skip
@click.option("--no-http", is_flag=True, help="Start no gateway, and no HTTP endpoints on the web servers.")
@click.option(
    "--site", metavar="DIR", type=LocalPath(exists=True, file_okay=False, path_type=Path),
    help="Upload this directory on the first start. With keys, this makes / public.",
)  # fmt: skip
@click.option(
    "--restart", type=click.Choice(["always", "never"]), default="always", show_default=True,
    help="Whether to restart a node that exits. The first restart is immediate; if it keeps exiting, the"
    " delay doubles from 3 s up to 60 s.",
)  # fmt: skip
@click.option(
    "--rebuild", is_flag=True,
    help="Rebuild the catalog from the files on the web servers; see `dws serve balancer --help`.",
)  # fmt: skip
@click.option(
    "--record", metavar="DIR", type=LocalPath(file_okay=False, path_type=Path),
    help="Record the nodes' events in this directory, for `dws sim replay`.",
)  # fmt: skip
@click.option(
    "--keys", is_flag=False, flag_value="", metavar="[FILE]", type=PATH_TEXT,
    help="Require a key from every client and node, and create the cluster's key file if it is missing."
    " Without FILE, it is `keys` in the data directory, which later starts also use.  [env DWS_KEYS]",
)  # fmt: skip
@node_options(CLUSTER)
@pass_session
def run(
    session: Session, /, webservers: int, balancers: int, places: tuple[str, ...], data: Path | None,
    host: str, advertise: str, port: int, webserver_port: int, http_port: int | None, s3_port: int | None,
    console_port: int | None,
    no_http: bool, site: Path | None, restart: str, rebuild: bool, record: Path | None, keys: str | None,
    pairs: tuple[str, ...],
) -> int:  # fmt: skip
    """Run balancers, web servers and an HTTP gateway on this host, until Ctrl-C or SIGTERM.

    Files persist in the data directory, and are served again after a restart. The exit codes are those of
    `dws --help`.
    """
    _check_variables(session.settings)
    data = data or _default_data(session.settings)
    refuse_root(data)
    if HostDirectory(data).identity_file.exists():
        raise click.UsageError(f"{data} is the directory of a host; start it with `dws host run`")
    settings, values = session.settings, resolve(session, CLUSTER, pairs)
    s3_port, console_port = _port(session, "s3", s3_port), _port(session, "console", console_port)
    has_no_front = no_http and s3_port is None and console_port is None
    if has_no_front:
        values |= {"tls_cert": None, "tls_key": None}
    check_http_files(values)
    key_file = data / KEYS_FILE if keys == "" else settings.get("keys", keys)
    https = https_settings(CLUSTER, values, has_keys=bool(key_file) or (data / KEYS_FILE).exists())
    if no_http and values["dashboard"]:
        raise click.UsageError("--dashboard needs the HTTP gateway, which --no-http turns off")
    if console_port is None and "serve.console_hostname" in session.flags:
        raise click.UsageError("--console-hostname needs the console; start it with --console-port")
    if has_no_front and https.is_https:
        raise click.UsageError("--acme and --https need a gateway, which --no-http turns off")
    supervisor = Supervisor(
        ClusterOptions(
            data=data,
            webservers=webservers,
            balancers=balancers,
            places=tuple(settings.get("place", place) for place in places or [None]),
            host=host,
            advertise=advertise,
            port=port,
            http_port=None if no_http else gateway_port(http_port, values, https),
            s3_port=s3_port,
            console_port=console_port,
            webserver_port=webserver_port,
            config=values.pop("config"),
            site=site,
            restart=restart == "always",
            rebuild=rebuild,
            record=record,
            keys=key_file,
            node_settings=values,
        ),
        say=lambda line: print(line, flush=True),
    )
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


def _check_variables(settings: Settings) -> None:
    for key in filter(settings.has_variable, ("serve.root_password", "serve.root_password_file")):
        raise ConfigError(
            f"{DECLARED[key].variable} would not protect this cluster; use `dws host run`, or unset it"
        )
    used = ["keys", "place", "serve.data", *(setting.key for setting in declared_for(CLUSTER))]
    warn_of_unused(settings, "dws cluster run", used, _ONLY_FLAGS)


def _default_data(settings: Settings) -> Path:
    """Return DWS_DATA, unless that would abandon the cluster in ./dws-data or take another node's place."""
    if not settings.has_variable("serve.data"):
        return _DEFAULT_DATA
    data: Path = settings.get("serve.data")
    if data.resolve() == _DEFAULT_DATA.resolve():
        return data
    if any(_DEFAULT_DATA.glob("*")):
        reason = f"./{_DEFAULT_DATA} already has data"
    elif any(map(os.path.exists, (HostDirectory(data).identity_file, data / LOCK_NAME))):
        reason = f"{data} belongs to a host or a single node"
    else:
        return data
    output.warn(f"using ./{_DEFAULT_DATA} instead of DWS_DATA, because {reason}; choose with --data DIR")
    return _DEFAULT_DATA


def _port(session: Session, role: str, flag: int | None) -> int | None:
    """Return the port of an optional node: its flag, or else `port` in its own table of dws.toml."""
    if flag is None and (configured := session.settings.of(role).own("serve.port")) is not None:
        return parse_port(str(configured))
    return flag


def _show(supervisor: Supervisor) -> None:
    for node in supervisor.nodes:
        print(f"{node.name:<10} pid {node.pid:<8} {node.endpoint}")
    if supervisor.url:
        _show_urls(supervisor)
    keys = f" --keys {shlex.quote(str(supervisor.keys))}" if supervisor.keys else ""
    if console_url := supervisor.url_of(CONSOLE):
        login = f"  for a login, run `dws -b {supervisor.endpoint}{keys} access-key create me --admin`"
        print(f"console    {console_url}/{login if keys else ''}")
    print(f"up: try `dws -b {supervisor.endpoint}{keys} status`; Ctrl-C stops it", flush=True)


def _show_urls(supervisor: Supervisor) -> None:
    url, settings = supervisor.url, supervisor.options.node_settings
    if supervisor.options.has_only_cluster_certificates:
        # The gateway's address has no certificate.
        public_urls = cast(tuple[str, ...], settings["public_urls"])
        url = next((it for it in public_urls if it.startswith("https://")), "")
    print(f"site       {url}/" if url else "site       on each name that you add with `dws domain add`")
    if settings["dashboard"]:
        url = f"http://{settings['dashboard']}"
    print(f"dashboard  {url}/_dws/" if url else "dashboard  add --dashboard 127.0.0.1:8080 to see it")
