"""The decision of what `dws setup` does on this host. Every refusal happens here, before any change."""

from typing import TYPE_CHECKING, Final, NamedTuple

from dws.auth.keys import admin_key
from dws.cli.nodes.https_settings import https_settings
from dws.cli.settings import SYSTEM_FILE, Settings
from dws.cli.setup import services, settings_file, system
from dws.cli.setup.options import address_towards, webserver_name
from dws.cli.setup.services import BALANCER, BALANCER_PORT, GATEWAY, WEBSERVER
from dws.cli.setup.settings_file import ACME_CA_FILE, ENVIRONMENT_FILE, KEYS_FILE, ONE_COPY, Options
from dws.errors import ConfigError, DwsError, NotAllowed, TimedOut, Unreachable
from dws.protocol.addresses import split_list
from dws.protocol.messages import ALIVE, ClusterStatus
from dws.sdk.client import connect
from patterns.address import Address, plain_host

if TYPE_CHECKING:
    from dws.sdk.client import Client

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
    is_new = not SYSTEM_FILE.exists()
    if is_new:
        old_text = settings_file.created(system.read(system.SHIPPED / "dws.toml"), options)
    else:
        old_text = system.read(SYSTEM_FILE)
    old = settings_file.settings_of(old_text)
    _check_keys(old, options, is_new)
    enabled = system.enabled_units()
    if options.join and BALANCER in enabled:
        raise ConfigError("--join is for a new host, but this host runs the balancer of its own cluster")
    if options.join and not options.private_address and not old.is_set("serve.bind"):
        options = options._replace(private_address=address_towards(options.join))
    own_balancer = Address(options.private_address, old.of("balancer").get("serve.port") or BALANCER_PORT)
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
        held = [it.port for it in services.listeners_of(unit, old)] if system.is_active(unit) else []
        # For a port that the service holds already, port 0 still tests the address.
        listeners = services.listeners_of(unit, settings)
        services.check_ports(unit, [Address(it.host, 0) if it.port in held else it for it in listeners])
    if options.join and not enabled:
        _check_join(settings, units[0].removeprefix(WEBSERVER))
    if options.copies:
        _check_copies(old, options.copies, BALANCER in enabled)
    return Plan(text, _environment(options, is_new and BALANCER in units), _acme_ca(options), units)


def client_for(settings: Settings, timeout_s: float = _TIMEOUT_S) -> "Client":
    return connect(settings.get("balancer"), key=admin_key(settings.get("keys")), timeout_s=timeout_s)


def _check_keys(settings: Settings, options: Options, is_new: bool) -> None:
    """Raise ConfigError if a key file is missing and a new one would not belong to the cluster."""
    if (keys := settings.get("keys")) is None:
        raise ConfigError(
            f"{SYSTEM_FILE} exists and has no `keys` setting, so dws setup did not write it. Move the file"
            " away to set up a new cluster"
        )
    if options.join and not keys.exists():
        raise ConfigError(f"--join needs the cluster's key file: copy {KEYS_FILE} from a host of the cluster")
    if not (is_new or keys.exists()):
        raise ConfigError(f"the key file {keys} is missing: restore it from a backup or from another host")


def _first_units(settings: Settings, options: Options) -> list[str]:
    """Return the services for a host that has none. The settings decide, since an interrupted run may have
    written them."""
    webserver = WEBSERVER + webserver_name(options.name)
    balancer = Address.parse(split_list(settings.get("balancer"))[0])
    if options.join or balancer.host != plain_host(settings.of("balancer").get("serve.bind")):
        return [webserver]
    return [BALANCER, webserver, GATEWAY]


def _environment(options: Options, is_new_cluster: bool) -> str:
    text = system.read(ENVIRONMENT_FILE)
    others = [line for line in text.splitlines() if line not in ONE_COPY]
    if is_new_cluster:
        return "".join(f"{line}\n" for line in (*ONE_COPY, *others))
    if not options.copies:
        return text
    if any(line.strip().startswith("DWS_COPIES=") for line in others):
        raise ConfigError(f"{ENVIRONMENT_FILE} sets DWS_COPIES, which overrides --copies; remove that line")
    return "".join(f"{line}\n" for line in others)


def _acme_ca(options: Options) -> str:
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
        status = _status(settings)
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


def _check_copies(settings: Settings, copies: int, runs_balancer: bool) -> None:
    if not runs_balancer:
        raise ConfigError("--copies changes a running cluster: use it on the balancer's host, after --join")
    if (live := sum(server.state == ALIVE for server in _status(settings).servers)) < copies:
        raise DwsError(
            f"{copies} copies need {copies} live web servers, but the cluster has {live}, so uploads would"
            " fail; add hosts with `dws setup --join` first"
        )


def _status(settings: Settings) -> ClusterStatus:
    with client_for(settings) as client:
        return client.status()
