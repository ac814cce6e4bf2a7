"""The services that `dws setup` starts: their ports, and the checks before and after their start."""

import http.client
import time
from collections.abc import Iterable
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

import psutil

from dws.cli.nodes.https_settings import gateway_port, https_settings
from dws.cli.nodes.node_settings import Values, resolve
from dws.cli.session import Session
from dws.cli.settings import Settings
from dws.cli.setup import system
from dws.errors import ConfigError, DwsError, Refused
from dws.https.settings import HTTP_PORT, HTTPS_PORT, HttpsSettings
from dws.protocol.messages import ALIVE, ClusterStatus
from dws.supervisor.options import BALANCER_PORTS
from patterns.address import Address

if TYPE_CHECKING:
    from dws.sdk.client import Client

BALANCER: Final = "dws-balancer"
GATEWAY: Final = "dws-gateway"
#: A web server's unit is this prefix and the server's name.
WEBSERVER: Final = "dws-webserver@"
BALANCER_PORT: Final = 5600

_START_TIMEOUT_S: Final = 120.0
_PROBE_TIMEOUT_S: Final = 2.0
_POLL_S: Final = 0.2


def gateway_values(settings: Settings) -> Values:
    """Return the gateway's settings by name, as `dws serve gateway` resolves them."""
    session = Session()
    session.settings = settings
    return resolve(session, "gateway")


def listeners_of(unit: str, settings: Settings) -> list[Address]:
    """Return where a service listens. A port that the service picks by itself is left out."""
    get = settings.of(unit.removeprefix("dws-").partition("@")[0]).get
    ports, dashboard = [], ""
    if unit == BALANCER:
        ports = [(get("serve.port") or BALANCER_PORT) + offset for offset in range(BALANCER_PORTS)]
    elif unit.startswith(WEBSERVER):
        ports = [get("serve.port") or 0, get("serve.jobs_port")]
    elif unit == GATEWAY:
        https, port = gateway_front(settings)
        ports, dashboard = [port, https.redirect_port], get("serve.dashboard")
    listeners = [Address(get("serve.bind"), port) for port in ports if port > 0]
    return [*listeners, Address.parse(dashboard)] if dashboard else listeners


def plain_http_listener(settings: Settings) -> Address | None:
    """Return where the gateway serves its dashboard and health checks without TLS, if anywhere."""
    get = settings.of("gateway").get
    if dashboard := get("serve.dashboard"):
        return Address.parse(dashboard)
    https, port = gateway_front(settings)
    return None if https.is_https or not port else Address(get("serve.bind"), port)


def gateway_front(settings: Settings) -> tuple[HttpsSettings, int]:
    """Return the gateway's HTTPS settings and its main port."""
    # The authority's root certificate affects no port, and may not be installed yet.
    values = gateway_values(settings) | {"acme_ca": None}
    https = https_settings("gateway", values, has_keys=True)
    return https, gateway_port(values["port"], values, https)


def check_ports(unit: str, listeners: Iterable[Address]) -> None:
    """Raise DwsError if a service could not listen on these addresses. Port 0 tests only the host."""
    from dws.httpd.server import listen

    for listener in listeners:
        port = listener.port
        try:
            listen(listener.host, port).close()
        except Refused:
            proxy = ". To keep it as a reverse proxy, omit --acme" if port in (HTTP_PORT, HTTPS_PORT) else ""
            raise DwsError(
                f"port {port} is in use by {_program_on(port)}, but {unit} needs it; stop that program{proxy}"
            ) from None
        except ConfigError:
            raise ConfigError(f"{listener.host} is not an address of this host; see `ip address`") from None


def _program_on(port: int) -> str:
    with suppress(psutil.Error):
        for each in psutil.net_connections("tcp"):
            if each.status == psutil.CONN_LISTEN and each.laddr and each.laddr.port == port and each.pid:
                return f"{psutil.Process(each.pid).name()} (process {each.pid})"
    return "another program"


def wait_until_ready(units: list[str], settings: Settings, client: "Client") -> ClusterStatus:
    """Wait until the services work. Raise DwsError with a service's log if it exits or takes too long."""
    deadline = time.monotonic() + _START_TIMEOUT_S
    for unit in units:
        while not _is_ready(unit, settings, client):
            if exited := next(filter(system.has_exited, units), ""):
                raise _start_error(exited, "exited")
            if time.monotonic() > deadline:
                raise _start_error(unit, f"is not ready after {_START_TIMEOUT_S:.0f} s")
            time.sleep(_POLL_S)
    return client.status()


def _start_error(unit: str, what: str) -> DwsError:
    return DwsError(
        f"{unit} {what}. Fix the cause, and run `dws setup` again. The last lines of `journalctl -u {unit}`"
        f" are:\n{system.log_tail(unit)}"
    )


def _is_ready(unit: str, settings: Settings, client: "Client") -> bool:
    try:
        if unit == GATEWAY and (plain := plain_http_listener(settings)):
            with closing(http.client.HTTPConnection(str(plain), timeout=_PROBE_TIMEOUT_S)) as connection:
                connection.request("GET", "/_dws/readyz")
                return connection.getresponse().status == http.HTTPStatus.OK
        if unit == BALANCER or unit.startswith(WEBSERVER):
            alive = {WEBSERVER + each.name for each in client.status().servers if each.state == ALIVE}
            return unit == BALANCER or unit in alive
    except (OSError, http.client.HTTPException, DwsError):
        return False
    return system.is_active(unit)
