"""Explains the variables and volumes that are left over when a container changes from MinIO to dws."""

import os
import re
from pathlib import Path
from typing import Final

from dws.cli import output
from dws.errors import ConfigError, Refused
from dws.runtime.files.mounts import is_anonymous_volume
from dws.runtime.variables import is_service_link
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
