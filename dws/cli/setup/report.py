"""What `dws setup` tells the operator when the host runs."""

import os
import sys
from collections.abc import Iterable
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from dws.cli import output
from dws.cli.nodes.node_settings import Values
from dws.cli.setup.services import Front
from dws.cli.tenancy.access_keys import print_credentials
from dws.host.joining.network import interface_addresses
from dws.protocol.addresses import is_loopback
from dws.protocol.messages import ALIVE, ClusterStatus
from dws.protocol.public_names import public_names
from dws.sdk.client import Client
from dws.settings.resolution import SYSTEM_FILE, find_file

_LABELS: Final = {"gateway": "deploys", "s3": "S3", "console": "console"}
_PROXY_PORT: Final = 443


def running(status: ClusterStatus, front: Front | None, address: str) -> None:
    """Describe the cluster and this host's gateway. `address` is where the host's nodes listen."""
    live = sum(server.state == ALIVE for server in status.servers)
    copies = output.counted(status.copies, "copy")
    output.say(f"dws is running: {output.counted(live, 'web server')}, {copies} of each page")
    if front:
        _gateway(front)
    if (found := find_file(os.environ, Path())) != SYSTEM_FILE:
        output.warn(f"dws commands in this shell read {found or 'no settings file'} instead of {SYSTEM_FILE}")
    if _is_public(address):
        output.warn(f"{address} is a public address: let only the cluster's hosts reach the nodes' ports")


def _gateway(front: Front) -> None:
    if front.https.acme and not is_loopback(front.main.host):
        output.say("the gateway serves HTTPS, and gets a certificate for each domain that you add")
    elif front.https.acme or not front.https.is_https:
        url = front.main.url("https" if front.https.is_https else "http")
        output.say(f"the gateway is at {url}; to publish it, use a reverse proxy or `dws setup --acme EMAIL`")
    if front.plain:
        output.say(f"the dashboard is at {front.plain.url('http')}/_dws/")


def public_urls(gateway: Values) -> None:
    """Show the URLs of deploys, S3 and the console, and the DNS records that lead to this host."""
    if not gateway["hostname"]:
        output.say("to serve S3 and the console on the gateway's port, run: dws setup --hostname NAME")
        return
    front = Front.of(gateway)
    names = public_names(gateway["hostname"], gateway["s3_hosts"], gateway["console_hosts"])
    port, is_https = front.main.port, front.https.is_https
    if names.in_dns and not is_https and is_loopback(front.main.host):
        output.say(f"let your reverse proxy forward these URLs to {front.main.url('http')}:")
        port, is_https = _PROXY_PORT, True
    if names.in_dns or not is_https:
        for role, url in names.urls(port, is_https).items():
            output.say(f"  {_LABELS[role]:<8} {url}")
    if names.in_dns:
        output.say("add these DNS records, and the same for the domains of your sites:")
        for record in dns_records(names.in_dns, [address for _, address in interface_addresses()]):
            output.say(f"  {record}")
    else:
        output.say("to give deploys, S3 and the console public names, run: dws setup --hostname NAME")


def dns_records(names: tuple[str, ...], addresses: Iterable[str]) -> list[str]:
    """Return a record for each name and IP version. Behind NAT, the public IPv4 address is not known here."""
    targets = {"A": "(this host's public address)"}
    targets |= {"AAAA" if ":" in each else "A": each for each in reversed([*addresses]) if _is_public(each)}
    width = max(map(len, names))
    return [f"{name:<{width}}  {kind:<4}  {target}" for name in names for kind, target in targets.items()]


def first_admin_key(client: Client, *, may_create: bool) -> None:
    """Create an admin access key and print it, unless the cluster has any key or the output is logged."""
    if not may_create or _prints_to_journal() or client.access_keys():
        output.say("to get a key for S3 and the console, run: dws access-key create NAME --admin")
        return
    # A backup of another cluster may be restored here, so the name must differ from that cluster's.
    name = f"admin-{client.status().cluster.hex()[:6]}"
    made = client.create_access_key(name, admin=True)
    output.say(f"created the access key {name}; save the secret now, because it cannot be shown again:")
    print_credentials(made)


def _prints_to_journal() -> bool:
    """Return True if standard output is systemd's journal; see systemd.exec(5)."""
    stream = os.fstat(sys.stdout.fileno())
    return os.environ.get("JOURNAL_STREAM") == f"{stream.st_dev}:{stream.st_ino}"


def login_command(gateway: Values) -> None:
    """Show how to sign in from another computer, if the gateway has a public name."""
    if not gateway["hostname"]:
        return
    names = public_names(gateway["hostname"], gateway["s3_hosts"], gateway["console_hosts"])
    if names.in_dns:
        front = Front.of(gateway)
        # A gateway with plain HTTP is behind a reverse proxy, which serves HTTPS on the usual port.
        url = names.urls(front.main.port if front.https.is_https else _PROXY_PORT, True)["gateway"]
        output.say(f"to manage the cluster from your own computer, run there: dws login {url}")


def next_step(status: ClusterStatus) -> str:
    if status.repair.missing or (status.copies > 1 and status.page_copies[1]):
        return "watch the cluster make the missing copies: dws status --watch"
    if status.files:
        return "check the cluster: dws doctor"
    return "point your domain at this host, and run: dws deploy DIR --to /www --domain www.example.org"


def _is_public(host: str) -> bool:
    try:
        return ip_address(host).is_global
    except ValueError:
        return False
