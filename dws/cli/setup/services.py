"""The systemd services of a machine: their names, their ports, and the cluster that they belong to."""

import re
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil
import urllib3

from dws.auth.keys import admin_key
from dws.cli import output
from dws.cli.nodes.node_settings import Values, gateway_port, https_settings, resolve
from dws.cli.session import Session
from dws.cli.setup import system
from dws.errors import ConfigError, DwsError, Refused, TimedOut, Unreachable
from dws.installation.units import HOST, systemctl, unit_property
from dws.protocol.messages import JOINING, ClusterStatus
from dws.sdk.client import Client, connect
from dws.settings.resolution import Settings
from dws.stores.etcd.address import PORT
from dws.web.certificates.settings import HTTP_PORT, HTTPS_PORT, HttpsSettings
from patterns.address import Address

#: Each of these services runs one node.
BALANCER: Final = "dws-balancer"
GATEWAY: Final = "dws-gateway"
#: A web server's unit is this prefix and the server's name.
WEBSERVER: Final = "dws-webserver@"

#: A new balancer lists a web server that is down as joining for `dead_s`, so this exceeds that default.
_JOINING_TIMEOUT_S: Final = 20.0
_REQUEST_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.2
_ETCD_UNIT: Final = "etcd"
_ETCD_SETTINGS: Final = Path("/etc/default/etcd")
#: Exists once dws has disabled etcd.service. If the service runs again, somebody wants it.
_ETCD_DISABLED: Final = Path("/etc/dws/etcd-service-disabled")
_ETCD_TIMEOUT_S: Final = 5.0


def gateway_values(settings: Settings) -> Values:
    """Return the gateway's settings by name, as `dws serve gateway` resolves them."""
    session = Session()
    session.settings = settings
    return resolve(session, "gateway")


class Front(NamedTuple):
    """Where a gateway listens."""

    https: HttpsSettings
    main: Address
    dashboard: Address | None

    @classmethod
    def of(cls, values: Values) -> "Front":
        # The authority's root certificate affects no port, and may not be installed yet.
        https = https_settings("gateway", values | {"acme_ca": None}, has_keys=True)
        main = Address(values["bind"], gateway_port(values.get("port"), values, https))
        return cls(https, main, Address.parse(values["dashboard"]) if values["dashboard"] else None)

    @property
    def listeners(self) -> list[Address]:
        public = [Address(self.main.host, it) for it in (self.main.port, self.https.redirect_port) if it > 0]
        return [*public, self.dashboard] if self.dashboard else public

    @property
    def plain(self) -> Address | None:
        """Where the gateway serves its dashboard and health checks without TLS, if anywhere."""
        return self.dashboard or (None if self.https.is_https or not self.main.port else self.main)


def role_of(unit: str) -> str:
    return unit.removeprefix("dws-").partition("@")[0]


def check_ports(listeners: Iterable[Address], held: Iterable[Address] = ()) -> None:
    """Raise DwsError if dws.service could not listen on these addresses. It already has the `held` ports."""
    from dws.web.server.server import listen

    held_ports = {each.port for each in held}
    for listener in listeners:
        # Port 0 still tests the address.
        port = 0 if listener.port in held_ports else listener.port
        try:
            listen(listener.host, port).close()
        except Refused:
            proxy = ". To keep it as a reverse proxy, omit --acme" if port in (HTTP_PORT, HTTPS_PORT) else ""
            raise DwsError(
                f"port {port} is in use by {_program_on(port)}, but {HOST} needs it; stop that program{proxy}"
            ) from None
        except ConfigError:
            raise ConfigError(f"{listener.host} is not an address of this host; see `ip address`") from None


def _program_on(port: int) -> str:
    with suppress(psutil.Error):
        for each in psutil.net_connections("tcp"):
            if each.status == psutil.CONN_LISTEN and each.laddr and each.laddr.port == port and each.pid:
                return f"{psutil.Process(each.pid).name()} (process {each.pid})"
    return "another program"


def wait_for_web_servers(client: Client) -> ClusterStatus:
    """Wait until no web server is joining, and return the status. On a timeout, return the status anyway.

    After a restart of the balancer, the web servers of other hosts may reconnect later than this host's.
    """
    deadline = time.monotonic() + _JOINING_TIMEOUT_S
    while time.monotonic() < deadline:
        with suppress(TimedOut, Unreachable):
            status = client.status()
            if all(server.state != JOINING for server in status.servers):
                return status
        time.sleep(_POLL_S)
    return client.status()


def client_for(settings: Settings, timeout_s: float = _REQUEST_TIMEOUT_S) -> Client:
    return connect(settings.get("balancer"), key=admin_key(settings.get("keys")), timeout_s=timeout_s)


def status_of(settings: Settings) -> ClusterStatus:
    with client_for(settings) as client:
        return client.status()


def disable_unused_etcd() -> None:
    """Stop etcd.service if it has no settings and no clients, and has never stored a key.

    Debian starts that service when its package is installed, but dws needs only the package's program.
    """
    if _ETCD_DISABLED.exists() or not system.is_active(_ETCD_UNIT):
        return
    if _is_etcd_configured() or _etcd_has_clients() or _etcd_may_have_data():
        return
    systemctl("disable", "--quiet", "--now", _ETCD_UNIT)
    _ETCD_DISABLED.touch()
    output.say("disabled the empty etcd.service, because dws starts its own etcd when it needs one")


def _is_etcd_configured() -> bool:
    if not unit_property(_ETCD_UNIT, "FragmentPath").startswith(("/lib/", "/usr/lib/")):
        return True
    if any(unit_property(_ETCD_UNIT, name) for name in ("DropInPaths", "RequiredBy", "BoundBy")):
        return True
    return re.search(r"^\s*\w", system.read(_ETCD_SETTINGS), re.M) is not None


def _etcd_has_clients() -> bool:
    # etcd also connects to itself.
    etcd = int(unit_property(_ETCD_UNIT, "MainPID"))
    return any(
        each.status == psutil.CONN_ESTABLISHED and each.raddr and each.raddr.port == PORT and each.pid != etcd
        for each in psutil.net_connections("tcp")
    )


def _etcd_may_have_data() -> bool:
    """Return False only if etcd's revision shows that no key was ever written."""
    try:
        with urllib3.HTTPConnectionPool("127.0.0.1", PORT, timeout=_ETCD_TIMEOUT_S, retries=False) as etcd:
            reply = etcd.request("POST", "/v3/kv/range", json={"key": "AA=="})
        return int(reply.json()["header"]["revision"]) > 1
    except (urllib3.exceptions.HTTPError, ValueError, KeyError):
        return True
