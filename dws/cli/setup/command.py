"""The flags of `dws setup`, the order of its steps, and its report."""

import os
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import click

from dws.auth.keys import ClusterKeys
from dws.cli import output
from dws.cli.local_path import LocalPath
from dws.cli.session import Session, pass_session
from dws.cli.settings import SYSTEM_FILE, Settings, find_file
from dws.cli.setup import options as flags
from dws.cli.setup import services, system
from dws.cli.setup.plan import Plan, client_for, make_plan
from dws.cli.setup.services import BALANCER, GATEWAY
from dws.cli.setup.settings_file import ACME_CA_FILE, ENVIRONMENT_FILE, Options, settings_of
from dws.cli.setup.toml_edit import values_of
from dws.protocol.messages import ALIVE, ClusterStatus
from patterns.address import Address

_POLL_TIMEOUT_S: Final = 2.0


@click.command(
    epilog="""\b
Examples:
  dws setup --acme you@example.org        a new cluster that serves HTTPS on this host
  dws setup                               the same, for a reverse proxy on this host
  dws setup --private-address 10.0.0.1    let other hosts join
  dws setup --join 10.0.0.1               on a new host, after copying /etc/dws/keys to it
  dws setup --copies 2                    on the first host, once another has joined
"""
)
@click.option(
    "--acme", metavar="EMAIL",
    help="Serve HTTPS on ports 443 and 80, with automatic certificates. This accepts the certificate"
    " authority's terms of service. Without it, the gateway listens only on 127.0.0.1:8080.",
)  # fmt: skip
@click.option("--acme-directory", metavar="URL", help="The ACME directory.  [default: Let's Encrypt]")
@click.option(
    "--acme-ca", metavar="FILE", type=LocalPath(path_type=Path, exists=True, dir_okay=False),
    help="The PEM root certificate of a private authority's HTTPS API. It is copied to /etc/dws.",
)  # fmt: skip
@click.option(
    "--private-address", metavar="ADDRESS",
    help="The IP address on which this host's nodes listen for other hosts.  [default: 127.0.0.1, or with"
    " --join the address that reaches the balancer]",
)  # fmt: skip
@click.option(
    "--join", metavar="BALANCER",
    help="Add this host to the cluster of this balancer, as a web server. With --acme, also run a gateway.",
)  # fmt: skip
@click.option("--name", metavar="NAME", default="", help="The web server's name.  [default: the host name]")
@click.option(
    "--copies", metavar="N", type=click.IntRange(2, 16),
    help="Raise the number of copies of every page, including the existing pages. A new cluster stores one.",
)  # fmt: skip
@pass_session
def setup(
    session: Session, /, acme: str | None, acme_directory: str | None, acme_ca: Path | None,
    private_address: str | None, join: str | None, name: str, copies: int | None,
) -> None:  # fmt: skip
    """Set up this host as a server, with keys, settings and systemd services.

    Run it as root. It starts a balancer, a web server and a gateway, and waits until they work. You can run
    it again, also with further flags: it never overwrites keys or edited settings, and restarts services only
    if it changes their settings.
    """
    if session.flags:
        given = "-b" if "balancer" in session.flags else f"--{next(iter(session.flags))}"
        raise click.UsageError(f"{given} does not apply to dws setup, which uses {SYSTEM_FILE}")
    options = Options(
        acme=flags.checked_setting("serve.acme", acme),
        acme_directory=flags.checked_setting("serve.acme_directory", acme_directory),
        acme_ca=acme_ca,
        private_address="" if private_address is None else flags.checked_address(private_address),
        join="" if join is None else flags.checked_endpoints(join),
        name=name and flags.webserver_name(name),
        copies=copies or 0,
    )
    system.check_host()
    plan = make_plan(options)
    settings = settings_of(plan.settings_text)
    # The services must be able to read the new files, whatever root's umask is.
    os.umask(0o022)
    _install(plan, settings)
    with client_for(settings, _POLL_TIMEOUT_S) as client:
        status = services.wait_until_ready(plan.units, settings, client)
    _report(plan, settings, status)


def _install(plan: Plan, settings: Settings) -> None:
    """Write the files and start the services. After an interruption, the same command can run again."""
    system.install()
    SYSTEM_FILE.parent.mkdir(exist_ok=True)
    keys: Path = settings.get("keys")
    if not keys.exists():
        ClusterKeys.new(datetime.now(UTC)).save(keys)
        output.say(f"wrote {keys}")
    system.give_to_services(keys)
    outdated: set[str] = set()
    # The settings file comes last, because its existence marks the host as set up.
    for path, text, readers in (
        (ACME_CA_FILE, plan.acme_ca_text, [GATEWAY]),
        (ENVIRONMENT_FILE, plan.environment_text, [BALANCER]),
        (SYSTEM_FILE, plan.settings_text, _readers_of_changes(plan)),
    ):
        if text != system.read(path):
            system.write(path, text)
            output.say(f"wrote {path}")
            outdated.update(readers)
    system.systemctl("enable", "--quiet", *plan.units)
    if starting := [unit for unit in plan.units if unit in outdated or not system.is_active(unit)]:
        output.say(f"starting {', '.join(starting)}")
        system.systemctl("restart", *starting)


def _readers_of_changes(plan: Plan) -> list[str]:
    """Return the services that the changes to the settings file may affect."""
    old, new = values_of(system.read(SYSTEM_FILE)), values_of(plan.settings_text)
    changed = (key for key, value in new.items() if old.get(key) != value)
    return [GATEWAY] if all(key.startswith("serve.gateway.") for key in changed) else plan.units


def _report(plan: Plan, settings: Settings, status: ClusterStatus) -> None:
    live = sum(server.state == ALIVE for server in status.servers)
    copies = output.counted(status.copies, "copy")
    output.say(f"dws is running: {output.counted(live, 'web server')}, {copies} of each page")
    if GATEWAY in plan.units:
        _report_gateway(settings)
    if (found := find_file(os.environ, Path())) != SYSTEM_FILE:
        output.warn(f"dws commands in this shell read {found or 'no settings file'} instead of {SYSTEM_FILE}")
    bind = settings.get("serve.bind")
    if _is_public(bind):
        output.warn(f"{bind} is a public address: allow only the cluster's hosts to reach the nodes' ports")
    if status.copies == 1 and live > 1:
        step = "on the balancer's host, give every page a second copy: dws setup --copies 2"
    elif status.repair.missing or (status.copies > 1 and status.page_copies[1]):
        step = "watch the cluster make the missing copies: dws status --watch"
    elif live == 1 and settings.is_set("serve.bind"):
        step = f"copy {settings.get('keys')} to each new host, and run there: dws setup --join {bind}"
    elif status.pages:
        step = "check the cluster: dws doctor"
    else:
        step = "point your domain at this host, and run: dws deploy DIR --to /www --domain www.example.org"
    output.say(f"next: {step}")


def _report_gateway(settings: Settings) -> None:
    https, port = services.gateway_front(settings)
    if https.acme:
        output.say("the gateway serves HTTPS, and gets a certificate for each domain that you add")
    elif not https.is_https:
        url = Address(settings.of("gateway").get("serve.bind"), port).url("http")
        output.say(f"the gateway is at {url}; to publish it, use a reverse proxy or `dws setup --acme EMAIL`")
    if plain := services.plain_http_listener(settings):
        output.say(f"the dashboard is at {plain.url('http')}/_dws/")


def _is_public(host: str) -> bool:
    try:
        return ip_address(host).is_global
    except ValueError:
        return False
