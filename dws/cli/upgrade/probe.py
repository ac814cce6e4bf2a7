"""Loads the program and prints its `Description` as JSON. An upgrade runs this in the new environment.

Earlier releases run it when they upgrade, so its name and the fields of its output never change.
"""

from contextlib import suppress
from importlib import import_module
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

import dws
from dws.catalog.disk import catalog_file
from dws.cli.hosts.run_settings import check_settings
from dws.cli.setup import host_files, system
from dws.cli.setup.host_plan import service_options
from dws.cli.setup.settings_file import DIRECTORY, ENVIRONMENT_FILE, settings_of
from dws.doctor.served_proxies import leftover_findings, served_proxies
from dws.errors import DwsError
from dws.host import disks
from dws.settings.resolution import SYSTEM_FILE
from dws.stores.pages import page_tables

#: These load the libraries that a host needs, and the code that returns to the previous version.
_MODULES: Final = (
    "dws.cli.hosts.run", "dws.cli.nodes.serve", "dws.nodes.balancer", "dws.nodes.webserver",
    "dws.web.gateway.process", "dws.installation.repair", "lmdb", "uvloop",
)  # fmt: skip


class Description(Struct, frozen=True):
    """A version of dws.

    Attributes:
        formats: The format in which it keeps each kind of data on a host. It migrates lower formats.
        settings_error: Why it would refuse this host's settings, or "".
    """

    version: str
    formats: dict[str, int]
    settings_error: str = ""


def describe() -> Description:
    formats = {"catalog": catalog_file.FORMAT, "page store": int(page_tables.FORMAT), "disks": disks.FORMAT}
    try:
        settings_of(text := system.read(SYSTEM_FILE))
        if host_files.is_host():
            check_settings(DIRECTORY, service_options(text, system.read(ENVIRONMENT_FILE)), {})
    except DwsError as error:
        return Description(dws.__version__, formats, str(error))
    return Description(dws.__version__, formats)


def _served_proxies_error() -> str:
    """Return how to replace each `dws serve proxy` that the upgrade would take offline, or ""."""
    with suppress(DwsError), system.client_for(settings_of(system.read(SYSTEM_FILE))) as client:
        served = served_proxies(status := client.status())
        if in_use := {it.prefix for it in served if it.is_in_use}:
            found = leftover_findings(served, client.internal.config(), status)
            return (
                "it has no `dws serve proxy`. Replace these first. If dws 0.8.0 refuses a `dws proxy add`,"
                " only stop the process now, and do the rest when all hosts are upgraded:"
            ) + "".join(f"\n  {it.where}: {it.next}" for it in found if it.where in in_use)
    return ""


if __name__ == "__main__":
    for name in _MODULES:
        import_module(name)
    own = describe()
    own = replace(own, settings_error=own.settings_error or _served_proxies_error())
    print(msgspec.json.encode(own).decode())
