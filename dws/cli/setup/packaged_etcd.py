"""The etcd.service that Debian starts when its package is installed. dws needs only the package's program."""

import re
from pathlib import Path
from typing import Final

import psutil
import urllib3

from dws.cli import output
from dws.cli.setup import system
from dws.installation.units import systemctl, unit_property
from dws.stores.etcd.address import PORT

_UNIT: Final = "etcd"
_SETTINGS: Final = Path("/etc/default/etcd")
#: Exists once dws has disabled the service. If the service runs again, somebody wants it.
_DISABLED: Final = Path("/etc/dws/etcd-service-disabled")
_TIMEOUT_S: Final = 5.0


def disable_if_unused() -> None:
    """Stop the service if it has no settings and no clients, and has never stored a key."""
    if _DISABLED.exists() or not system.is_active(_UNIT):
        return
    if _is_configured() or _has_clients() or _may_have_data():
        return
    systemctl("disable", "--quiet", "--now", _UNIT)
    _DISABLED.touch()
    output.say("disabled the empty etcd.service, because dws starts its own etcd when it needs one")


def _is_configured() -> bool:
    if not unit_property(_UNIT, "FragmentPath").startswith(("/lib/", "/usr/lib/")):
        return True
    if any(unit_property(_UNIT, name) for name in ("DropInPaths", "RequiredBy", "BoundBy")):
        return True
    return re.search(r"^\s*\w", system.read(_SETTINGS), re.M) is not None


def _has_clients() -> bool:
    # etcd also connects to itself.
    etcd = int(unit_property(_UNIT, "MainPID"))
    return any(
        each.status == psutil.CONN_ESTABLISHED and each.raddr and each.raddr.port == PORT and each.pid != etcd
        for each in psutil.net_connections("tcp")
    )


def _may_have_data() -> bool:
    """Return False only if etcd's revision shows that no key was ever written."""
    try:
        with urllib3.HTTPConnectionPool("127.0.0.1", PORT, timeout=_TIMEOUT_S, retries=False) as etcd:
            reply = etcd.request("POST", "/v3/kv/range", json={"key": "AA=="})
        return int(reply.json()["header"]["revision"]) > 1
    except (urllib3.exceptions.HTTPError, ValueError, KeyError):
        return True
