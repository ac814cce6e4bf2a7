"""What `dws setup` does on a host with a service for each node. It refuses before it changes anything."""

from typing import Final, NamedTuple

from dws.auth.keys import admin_key
from dws.cli.nodes.https_settings import https_settings
from dws.cli.setup import services, settings_file, system
from dws.cli.setup.services import BALANCER, GATEWAY, WEBSERVER
from dws.cli.setup.settings_file import ACME_CA_FILE, ENVIRONMENT_FILE, KEYS_FILE, Options
from dws.errors import ConfigError, DwsError, NotAllowed, TimedOut, Unreachable
from dws.host.joining.network import address_towards
from dws.host.names import host_name
from dws.host.roster import DEFAULT_PORT
from dws.installation.units import SHIPPED
from dws.protocol.messages import ALIVE, ClusterStatus
from dws.runtime.endpoints import endpoints_of
from dws.sdk.client import Client, connect
from dws.settings.resolution import SYSTEM_FILE, Settings
from patterns.address import Address, plain_host

_TIMEOUT_S: Final = 10.0


class Plan(NamedTuple):
    settings_text: str
    """The contents of dws.toml."""
    environment_text: str
    """The contents of dws.env."""
    acme_ca_text: str
    """The contents of acme-ca.pem."""
    units: list[str]
    """The services of this host."""


def make_plan(options: Options) -> Plan:
    """Return the files and services that result from the options. Raise DwsError if they cannot work."""
    if options.invitation or options.disks or options.peers or options.hostname:
        raise ConfigError(
            "--hostname, --disk, --peers and invitations need dws.service, and do not work with a service for"
            " each node. Run `dws setup --convert` on an existing host, or join a new one with an invitation"
        )
    if options.is_private_by_default is not None:
        raise ConfigError("--private-by-default needs dws.service; run `dws bucket set / --private` instead")
    old_text = settings_text(options.join, bool(options.acme))
    old = settings_file.settings_of(old_text)
    _check_keys(old, options)
    enabled = system.enabled_units()
    if options.join and BALANCER in enabled:
        raise ConfigError("--join is for a new host, but this host runs the balancer of its own cluster")
    if options.join and not options.private_address and not old.is_set("serve.bind"):
        options = options._replace(private_address=_address_towards(options.join))
    own_balancer = Address(options.private_address, old.of("balancer").get("serve.port") or DEFAULT_PORT)
    text = settings_file.with_options(old_text, options, own_balancer.endpoint)
    settings = settings_file.settings_of(text)
    gateway = services.gateway_values(settings)
    https_settings("gateway", gateway | {"acme_ca": options.acme_ca or gateway["acme_ca"]}, has_keys=True)

    units = enabled or _first_units(settings, options)
    if options.acme and GATEWAY not in units:
        units = [*units, GATEWAY]
    if options.name and WEBSERVER + options.name not in units:
        raise ConfigError(f"--name cannot rename or add a web server; this host runs {', '.join(units)}")
    for unit in units:
        held = services.listeners_of(unit, old) if system.is_active(unit) else []
        services.check_ports(unit, services.listeners_of(unit, settings), held)
    if options.join and not enabled:
        _check_join(settings, units[0].removeprefix(WEBSERVER))
    if options.copies:
        check_copies(old, options.copies, BALANCER in enabled)
    return Plan(text, _environment(options), acme_ca_text(options), units)


def settings_text(balancer: str, is_https: bool) -> str:
    """Return the text of dws.toml, or that of a new one with these values."""
    if SYSTEM_FILE.exists():
        return system.read(SYSTEM_FILE)
    return settings_file.created(system.read(SHIPPED / "dws.toml"), balancer, is_https)


def _first_balancer(setting: str) -> Address:
    return Address.parse(endpoints_of(setting)[0])


def _address_towards(balancers: str) -> str:
    try:
        return address_towards(_first_balancer(balancers))
    except Unreachable as error:
        raise ConfigError(f"--join: cannot reach {error}") from None


def client_for(settings: Settings, timeout_s: float = _TIMEOUT_S) -> Client:
    return connect(settings.get("balancer"), key=admin_key(settings.get("keys")), timeout_s=timeout_s)


def _check_keys(settings: Settings, options: Options) -> None:
    """Raise ConfigError if a key file is missing and a new one would not belong to the cluster."""
    if (keys := settings.get("keys")) is None:
        raise ConfigError(
            f"{SYSTEM_FILE} exists and has no `keys` setting, so dws setup did not write it. Move the file"
            " away to set up a new cluster"
        )
    if options.join and not keys.exists():
        raise ConfigError(f"--join needs the cluster's key file: copy {KEYS_FILE} from a host of the cluster")
    if not keys.exists():
        raise ConfigError(f"the key file {keys} is missing: restore it from a backup or from another host")


def _first_units(settings: Settings, options: Options) -> list[str]:
    """Return the services for a host that has none. The settings decide, since an interrupted run may have
    written them."""
    webserver = WEBSERVER + host_name(options.name)
    balancer = _first_balancer(settings.get("balancer"))
    if options.join or balancer.host != plain_host(settings.of("balancer").get("serve.bind")):
        return [webserver]
    return [BALANCER, webserver, GATEWAY]


def _environment(options: Options) -> str:
    text = system.read(ENVIRONMENT_FILE)
    if not options.copies:
        return text
    text = settings_file.without_one_copy(text)
    if "DWS_COPIES" in settings_file.variables_of(text):
        raise ConfigError(f"{ENVIRONMENT_FILE} sets DWS_COPIES, which overrides --copies; remove that line")
    return text


def acme_ca_text(options: Options) -> str:
    installed = system.read(ACME_CA_FILE)
    if options.acme_ca is None:
        return installed
    text = options.acme_ca.read_text("utf-8-sig", "replace")
    if "PRIVATE KEY" in text:
        raise ConfigError(f"--acme-ca: {options.acme_ca} contains a private key; pass only the certificate")
    if installed not in ("", text):
        raise ConfigError(f"{ACME_CA_FILE} differs from {options.acme_ca}; remove it to use the new file")
    return text


def _check_join(settings: Settings, name: str) -> None:
    try:
        status = status_of(settings)
    except NotAllowed:
        raise NotAllowed(
            f"the balancer at {settings.get('balancer')} refuses the keys in {settings.get('keys')}: copy"
            " that file from a host of the cluster"
        ) from None
    except (Unreachable, TimedOut):
        raise TimedOut(
            f"no answer from the balancer at {settings.get('balancer')}. On its host, run `dws setup"
            " --private-address ADDRESS`, and open its three ports in the firewall"
        ) from None
    if any(server.name == name for server in status.servers):
        raise ConfigError(f"the cluster already has a web server named {name}; choose another with --name")


def check_copies(settings: Settings, copies: int, has_balancer: bool) -> None:
    if not has_balancer:
        raise ConfigError("--copies changes a running cluster: use it on the balancer's host, after --join")
    if (live := sum(server.state == ALIVE for server in status_of(settings).servers)) < copies:
        raise DwsError(
            f"{copies} copies need {copies} live web servers, but the cluster has {live}, so uploads would"
            " fail; add hosts with `dws setup --join` first"
        )


def status_of(settings: Settings) -> ClusterStatus:
    with client_for(settings) as client:
        return client.status()
