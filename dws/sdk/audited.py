"""Writes that are recorded in the audit log, and the one writer of configuration records.

That writer keeps the fields that a newer version has stored; see `dws.tenancy.rewriting`.
"""

import getpass
import os
import secrets
import socket
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from dws.errors import DwsError, Full, Refused, TooFewServers
from dws.protocol.messages import ABSENT, ANY
from dws.protocol.temporary_pages import AUDIT_KEEP_S
from dws.sdk.calls import ClientCalls, IsWanted
from dws.tenancy.audit import AuditEntry, with_records
from dws.tenancy.records import Setting, extra_of, page_of
from dws.tenancy.records.registry import check_readable
from dws.tenancy.rewriting import rewritten


def local_user() -> str:
    """Return `user@host` for this process, the default author of changes."""
    try:
        name = getpass.getuser()
    except (KeyError, OSError, ImportError):  # in a container or a Windows service, the user may have no name
        name = str(os.getuid()) if hasattr(os, "getuid") else "unknown"
    return f"{name}@{socket.gethostname()}"


async def author_of(client: ClientCalls, claimed: str = "") -> str:
    """Return the author of a client's changes. Through the tunnel, that is always the access key."""
    identity = await client.internal.identity()
    return identity.author if identity else claimed or local_user()


async def put_audited(
    client: ClientCalls, pages: Mapping[str, bytes], entry: AuditEntry, *,
    conditions: Mapping[str, int] | None = None, extras: Mapping[str, Mapping[str, str]] | None = None,
    content_types: Mapping[str, str] | None = None, is_wanted: IsWanted = None,
) -> None:  # fmt: skip
    """Store pages and an audit entry in one atomic batch. `author_of` decides the entry's author."""
    entry = replace(entry, by=await author_of(client, entry.by))
    name = entry.page(secrets.token_hex(4))
    await client.put(
        {**pages, name: b""}, conditions={**(conditions or {}), name: ABSENT}, modified={name: entry.at},
        extras={**(extras or {}), name: with_records(entry.extra, pages)},
        expires={name: entry.at + AUDIT_KEEP_S}, content_types=content_types, is_wanted=is_wanted,
    )  # fmt: skip


def cause_of(error: DwsError) -> str:
    """Return why a record was not stored, without the advice to purge, which could ruin an undo."""
    return "the disks are full" if isinstance(error, Full) else str(error)


async def log_if_possible(client: ClientCalls, entry: AuditEntry, warn: Callable[[str], None]) -> None:
    """Add an audit entry, or warn. Full disks must not prevent a purge, an undo or a removal."""
    try:
        await put_audited(client, {}, entry)
    except (Full, Refused, TooFewServers) as error:
        warn(f"the audit log has no entry for this {entry.action}: {cause_of(error)}")


class RecordWrite(NamedTuple):
    """A page to store, provided that it still has `version`.

    Attributes:
        record: The structure that `extra` encodes, or None to replace the page with exactly this metadata.
    """

    page: str
    record: Struct | None
    extra: Mapping[str, str]
    version: int
    content: bytes = b""

    @classmethod
    def of(cls, setting: Setting, version: int, content: bytes = b"") -> "RecordWrite":
        return cls(page_of(setting), setting, extra_of(setting), version, content)


async def write_records(client: ClientCalls, writes: Sequence[RecordWrite], entry: AuditEntry) -> None:
    """Store records and their audit entry atomically. Raises BadRequest, Conflict or Refused."""
    extras = {it.page: await _extra_for(client, it) for it in writes}
    conditions = {it.page: it.version for it in writes}
    pages = {it.page: it.content for it in writes}
    await put_audited(client, pages, entry, conditions=conditions, extras=extras)


async def write_status(client: ClientCalls, write: RecordWrite, timeout_s: float) -> int:
    """Store a record that the cluster updates without an audit entry, and return its new version."""
    pages, extras = {write.page: write.content}, {write.page: await _extra_for(client, write)}
    put = await client.put(pages, conditions={write.page: write.version}, extras=extras, timeout_s=timeout_s)
    return put.version


async def _extra_for(client: ClientCalls, write: RecordWrite) -> Mapping[str, str]:
    """Return the metadata to store. Raises BadRequest for an invalid record, or Refused."""
    if write.record is None:
        return write.extra
    check_readable(write.page, write.record)
    stat = None if write.version == ABSENT else (await client.stat([write.page]))[0]
    # With another version, the put fails its condition.
    stored = stat.record if stat and write.version in (ANY, stat.record.version) else None
    return rewritten(write.page, stored.extra if stored else {}, write.extra, write.record)
