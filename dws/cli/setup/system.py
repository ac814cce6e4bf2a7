"""The operating system as `dws setup` sees and changes it: a user, files and systemd services."""

import os
import pwd
import re
import sys
import time
from collections.abc import Iterable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil
import urllib3

from dws.auth.keys import admin_key
from dws.cli import output
from dws.cli.nodes.node_settings import Values, gateway_port, https_settings, resolve
from dws.cli.session import Session
from dws.errors import ConfigError, DwsError, Refused, TimedOut, Unreachable
from dws.installation.commands import run
from dws.installation.units import (
    HOST,
    PREFIX,
    SHIPPED,
    UNITS,
    install_units,
    locked,
    systemctl,
    unit_property,
)
from dws.primitives.pasted import checked_text
from dws.protocol.messages import JOINING, ClusterStatus
from dws.runtime.files import owners
from dws.runtime.files.atomic_files import write_atomic
from dws.sdk.client import Client, connect
from dws.settings.resolution import Settings
from dws.stores.etcd.address import PORT
from dws.web.certificates.settings import HTTP_PORT, HTTPS_PORT, HttpsSettings
from patterns.address import Address

USER: Final = owners.SERVICE_USER

_COMMAND: Final = Path("/usr/local/bin/dws")
#: This directory exists only if systemd is the init system; see sd_booted(3).
_SYSTEMD_RUNS: Final = Path("/run/systemd/system")
_LOCK: Final = Path("/run/dws-setup.lock")
_LOG_LINES: Final = 10


def check_host(command: str = "setup") -> None:
    """Raise an error if a command that installs the services cannot run on this host."""
    if os.geteuid() != 0:
        raise DwsError(f"dws {command} must run as root, because it installs systemd services; use sudo")
    if not _SYSTEMD_RUNS.is_dir():
        remedy = "use `dws host run`" if command == "setup" else "use pip, or a new container image,"
        raise DwsError(f"dws {command} needs systemd, which is not running here; {remedy} instead")
    if Path(sys.prefix).resolve() != PREFIX.resolve() or not SHIPPED.is_dir():
        raise ConfigError(
            f"the systemd services run {PREFIX}/bin/dws, but this dws is in {sys.prefix} or is an editable"
            f" install. Create a virtual environment in {PREFIX}, install dws there, and run its"
            f" `dws {command}`"
        )
    if not all(path.stat().st_mode & os.X_OK for path in (PREFIX, PREFIX / "bin/dws", SHIPPED)):
        raise DwsError(f"the user {USER} cannot run {PREFIX}/bin/dws; run: chmod -R a+rX {PREFIX}")


def only_setup() -> AbstractContextManager[None]:
    """Keep a second `dws setup`, or an upgrade, from running at the same time."""
    return locked(_LOCK, "another `dws setup` or `dws upgrade` is running here; wait until it has ended")


def install() -> None:
    """Create the user, the systemd units and the `dws` command, as far as they are missing."""
    run("systemd-sysusers", str(SHIPPED / "dws.sysusers"))
    install_units()
    if not os.path.lexists(_COMMAND):
        _COMMAND.parent.mkdir(parents=True, exist_ok=True)
        _COMMAND.symlink_to(PREFIX / "bin/dws")


def read(path: Path) -> str:
    """Return a file's text, or "" if the file does not exist."""
    try:
        return checked_text(owners.read_file(path), path) if path.exists() else ""
    except ValueError as error:
        raise ConfigError(str(error)) from None


def update(path: Path, text: str) -> None:
    """Write a file atomically and tell the user, unless the file has this text.

    An existing file keeps its owner and mode, and a new one is readable by all.
    """
    if text == read(path):
        return
    path.parent.mkdir(exist_ok=True)
    write_atomic(path, text, mode=path.stat().st_mode & 0o777 if path.exists() else 0o644, keep_owner=True)
    output.say(f"wrote {path}")


def link(path: Path, target: Path) -> None:
    """Atomically make `path` a symbolic link to `target`."""
    partial = path.with_name(f"{path.name}.new")
    partial.unlink(missing_ok=True)
    partial.symlink_to(target)
    partial.replace(path)


def give_directory(path: Path) -> None:
    """Make the services' user the owner of a directory and of its entries."""
    user = pwd.getpwnam(USER)
    owners.give_directory(path, user.pw_uid, user.pw_gid)


def let_services_enter(directory: Path) -> None:
    if USER not in (directory.owner(), directory.group()):
        directory.chmod(directory.stat().st_mode | 0o111)


def enabled_units() -> list[str]:
    """Return the services of single nodes that start at boot, such as `dws-webserver@web-1`."""
    return sorted(path.stem for path in (UNITS / "multi-user.target.wants").glob("dws-*.service"))


def is_active(unit: str) -> bool:
    return unit_property(unit, "ActiveState") == "active"


def has_exited(unit: str) -> bool:
    """Return True if the service's process has ended, even if systemd is about to restart it."""
    return unit_property(unit, "SubState") in ("auto-restart", "failed", "dead")


def log_tail(unit: str) -> str:
    """Return the last lines of a unit's log, indented for an error message."""
    lines = run("journalctl", "--quiet", "--output=cat", f"--lines={_LOG_LINES}", f"--unit={unit}")
    return "\n".join(f"  {line}" for line in lines.splitlines())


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
    if _ETCD_DISABLED.exists() or not is_active(_ETCD_UNIT):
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
    return re.search(r"^\s*\w", read(_ETCD_SETTINGS), re.M) is not None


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
