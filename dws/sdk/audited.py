"""Writes that are recorded in the audit log."""

import getpass
import os
import secrets
import socket
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from dws.errors import BadName, ErrorReason, Refused
from dws.protocol.messages import ABSENT
from dws.protocol.temporary_pages import AUDIT_KEEP_S
from dws.sdk.calls import ClientCalls, IsWanted
from dws.tenancy.audit import AuditEntry

OLD_BALANCER: Final = (
    "buckets, access keys and domains need dws 0.2.0 or later on every node; first upgrade the balancer"
)


def local_user() -> str:
    """Return `user@host` for this process, the default author of changes."""
    try:
        name = getpass.getuser()
    except (KeyError, OSError, ImportError):  # in a container or a Windows service, the user may have no name
        name = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    return f"{name}@{socket.gethostname()}"


async def put_audited(
    client: ClientCalls, pages: Mapping[str, bytes], entry: AuditEntry, *,
    conditions: Mapping[str, int] | None = None, extras: Mapping[str, Mapping[str, str]] | None = None,
    is_wanted: IsWanted = None,
) -> None:  # fmt: skip
    """Store pages and an audit entry in one atomic batch. An entry without an author gets `user@host`.

    Raises Refused, with nothing stored, if a node is too old to keep an audit log.
    """
    entry = replace(entry, by=entry.by or local_user())
    name = entry.page(secrets.token_hex(4))
    try:
        await client.put(
            {**pages, name: b""}, conditions={**(conditions or {}), name: ABSENT}, modified={name: entry.at},
            extras={**(extras or {}), name: entry.extra}, expires={name: entry.at + AUDIT_KEEP_S},
            is_wanted=is_wanted,
        )  # fmt: skip
    except BadName as error:
        if error.reason == ErrorReason.OLD_NODE:
            raise Refused(OLD_BALANCER, reason=error.reason) from None
        raise
