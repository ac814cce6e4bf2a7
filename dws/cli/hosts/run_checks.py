"""The checks of `dws host run`, which keep a mistake from founding a cluster or reaching other hosts."""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from dws.cli import output
from dws.cli.nodes.node_settings import Values, check_http_files, gateway_port, https_settings, refuse_root
from dws.errors import ConfigError, Refused
from dws.host.agent.founding import check_unused
from dws.host.agent.options import LOOPBACK, HostOptions
from dws.host.agent.rollout_runner import proven_settings
from dws.host.agent.roster_feed import unpublished
from dws.host.agent.wanted import gateway_settings
from dws.host.directory import HostDirectory
from dws.host.joining.admission import address_error, port_range
from dws.host.roster import DEFAULT_PORT
from dws.host.shared_settings import ACME_CA, config_pairs
from dws.protocol.addresses import is_wildcard
from dws.runtime.files.mounts import is_anonymous_volume
from dws.runtime.files.owners import owner_of
from dws.runtime.variables import is_service_link
from dws.settings.resolution import Settings
from dws.supervisor.node_group import GATEWAY
from dws.supervisor.options import fault_of_port
from dws.tenancy.provisioning import Provisions

#: The variables of MinIO's and Bitnami's images, and those that replace them.
_RENAMED: Final = {
    "MINIO_ROOT_USER": "DWS_ROOT_USER",
    "MINIO_ROOT_PASSWORD": "DWS_ROOT_PASSWORD",
    "MINIO_ACCESS_KEY": "DWS_ROOT_USER",
    "MINIO_SECRET_KEY": "DWS_ROOT_PASSWORD",
    "MINIO_ROOT_USER_FILE": "DWS_ROOT_USER_FILE",
    "MINIO_ROOT_PASSWORD_FILE": "DWS_ROOT_PASSWORD_FILE",
    "MINIO_DEFAULT_BUCKETS": "DWS_BUCKETS",
}
MINIO_SECRETS: Final = tuple(old for old, new in _RENAMED.items() if new == "DWS_ROOT_PASSWORD")
#: The variables that ask for encryption, or that limit access.
_PROTECTION: Final = re.compile(r"MINIO_((KMS|SSE|POLICY|API_CORS)_\w+=(?!(off|\*|)$)|API_ROOT_ACCESS=off)")
#: The usual places for MinIO's data, apart from /data.
_MOUNT_POINTS: Final = ("/export", "/data1", "/mnt/data", "/bitnami/minio/data")


def check_address(options: HostOptions) -> None:
    """Raise ConfigError if the host cannot listen at its address, or other hosts could not connect to it."""
    if options.address and is_wildcard(options.address):
        raise ConfigError(
            f"other hosts cannot connect to {options.address}: add --advertise ADDRESS, or use --http-bind"
            " instead of --bind to open only the HTTP port"
        )
    if error := address_error(options.address or LOOPBACK, options.port or DEFAULT_PORT):
        raise ConfigError(error)
    if (bind := options.bind or options.address) and (reason := fault_of_port(bind, 0)):
        raise ConfigError(
            f"cannot listen on {bind}: {reason}; --bind must be an address of this machine. A host can start"
            " at a new address; if all hosts have new ones, run `dws host renumber` afterwards"
        )


def check_directory(directory: HostDirectory) -> None:
    """Raise Refused if this user must not use the directory, or if a new host's is an anonymous volume."""
    refuse_root(directory.path)
    if directory.has_roster() and (user := owner_of(directory.roster_file)):
        output.warn(f"the user {user.name} can make root overwrite any file; run this host as that user")
    if is_anonymous_volume(directory.path):
        text = (
            f"{directory.path} is an anonymous volume, so a new container would start without this data; to"
            f" keep it, mount a named volume there, as with `-v dws-data:{directory.path}`"
        )
        if not directory.has_roster():
            raise Refused(text)
        output.warn(text)
    if directory.path.is_dir() and not os.access(directory.path, os.W_OK | os.X_OK):
        raise Refused(
            f"user {os.getuid()} cannot write to {directory.path}, which belongs to user"
            f" {directory.path.stat().st_uid}; mount it read-write and run `chown -R {os.getuid()}` on it, or"
            " run dws as its owner"
        )


def check_settings(directory: HostDirectory, options: HostOptions, shared: dict[str, str]) -> None:
    """Raise ConfigError if the host's settings are invalid together with the cluster's `shared` ones."""
    changes = unpublished(directory, options.shared)
    if not changes and (proven := proven_settings(directory)) is not None:
        shared = proven  # a change that has failed must not keep the host from starting
    Settings({}, {}).config(config_pairs(shared | changes) | options.config)
    if GATEWAY not in options.nodes:
        return
    values = gateway_settings(options, shared | changes)
    values["acme_directory"] = changes.get("serve.acme_directory", "")
    _http_ports(values if ACME_CA in changes else values | {"acme_ca": None})


def check_new_host(
    directory: HostDirectory, options: HostOptions, recovered: dict[str, str], is_joining: bool
) -> None:
    """Raise DwsError unless all nodes of a new host can start. An existing host runs those that it can.

    Args:
        recovered: The shared settings that the host takes from a backup.
    """
    if options.rebuild:
        raise ConfigError(f"--rebuild: {directory.path} is not the directory of a host; check --data")
    check_unused(directory)
    if not is_joining:  # these checks depend on the cluster's settings and on the address that a join chooses
        check_settings(directory, options, recovered)
        ports = port_range(options.port or DEFAULT_PORT, 1 + len(options.disks))
        _check_free(options.bind or options.address or LOOPBACK, ports, "--bind or --port")
    if GATEWAY in options.nodes:
        values = gateway_settings(options, recovered | options.shared)
        check_http_files(values)
        port, redirect_port = _http_ports(values | {"acme_ca": None})
        _check_free(str(values["bind"]), [port], "--http-port")
        _check_free(str(values["bind"]), [redirect_port], "--redirect-port")


def _http_ports(values: Values) -> tuple[int, int]:
    """Return the gateway's main port and its redirect port. Raises ConfigError."""
    https = https_settings(GATEWAY, values, has_keys=True)
    return gateway_port(values.get("port"), values, https), https.redirect_port


def _check_free(address: str, ports: Iterable[int], flags: str) -> None:
    for port in ports:
        if port > 0 and (reason := fault_of_port(address, port)):
            remedy = "free the port, or choose" if "in use" in reason else "choose"
            raise Refused(f"port {port} on {address}: {reason}; {remedy} another {flags}")


def check_minio_variables(provisions: Provisions, *, is_founding: bool) -> None:
    """Warn of MinIO's variables. Raise ConfigError if a new cluster would lack its login or protection."""
    renames = [
        f"{old} to {new}"
        for old, new in _RENAMED.items()
        if os.environ.get(old) and not (provisions.buckets if new == "DWS_BUCKETS" else provisions.root)
    ]
    if renames:
        text = f"dws does not read MinIO's variables; rename {' and '.join(renames)}"
        if is_founding and not provisions.root:
            raise ConfigError(f"{text}. If they are meant for another program, unset them for this command")
        output.warn(text)
    for name in sorted(os.environ.keys() - _RENAMED.keys()):
        if name.startswith("MINIO_") and not is_service_link(name, os.environ[name]):
            if is_founding and _PROTECTION.match(f"{name}={os.environ[name]}"):
                raise ConfigError(f"{name} would not protect anything in dws; unset it to start without that")
            output.warn(f"{name} has no effect on dws")


def check_minio_volumes(data: Path) -> None:
    """Raise Refused if a new host's directory has MinIO's data, or if its volume is mounted elsewhere."""
    if os.path.exists(data / ".minio.sys"):
        raise Refused(
            f"{data} has MinIO's data, which dws cannot read; leave it to MinIO, give dws an empty volume,"
            " and copy the buckets with `mc mirror`"
        )
    if is_anonymous_volume(data) and (other := next(filter(os.path.ismount, _MOUNT_POINTS), None)):
        raise Refused(
            f"a volume is mounted at {other}, but dws keeps its data in {data}, which the next container"
            f" would not get; mount an empty named volume at {data}"
        )
