"""Stores the default settings of `/` in a cluster with keys: it is private, and it keeps history.

The HTTP processes of such a cluster treat `/` as private even before this. The stored record turns the
history on, and tells clients.
"""

import logging
import time
from typing import Final

from msgspec.structs import replace

from dws.protocol.names import FILES, RELEASES
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.calls import ClientCalls
from dws.sdk.password_review import apply_addressed_passwords
from dws.tenancy.audit import AuditEntry
from dws.tenancy.bucket_history import HistoryChange, changed
from dws.tenancy.history import default_history_s
from dws.tenancy.records import ROOT, Bucket

_log = logging.getLogger("dws.host")

ROOT_AUTHOR: Final = "dws"


async def store_root_defaults(client: ClientCalls, public: bool = False, has_history: bool = True) -> Bucket:
    """Store the visibility and the history of `/`, each unless it has one. Return the settings of `/`.

    If the result lacks either, it is too early, and the caller must try again later. Raises Conflict if
    another client changes the settings at the same time. Every start calls this, so it also upgrades the
    passwords of 0.7.0.
    """
    await apply_addressed_passwords(client, ROOT_AUTHOR)
    before, version = await client.internal.bucket_settings(ROOT)
    now = time.time()
    root = before.get(ROOT) or Bucket(ROOT, created_at=now)
    if is_settled(root):
        return root
    status = await client.status()
    if status.closed:
        # A recovery may have missed the owner's settings, and storing new ones would end the wait for them.
        return root
    details = []
    if root.public is None:
        closes = not public and await _is_in_use(client)
        root = replace(root, public=public, closed_at=now if closes else 0.0)
        details.append("public" if public else "private")
    if root.history_s is None:
        change = HistoryChange(default_history_s(status.default_history) if has_history else 0)
        root = changed(root, change, before, now)
        details.append(change.text)
    entry = AuditEntry(now, ROOT_AUTHOR, "bucket set", ROOT, ", ".join(details))
    await write_records(client, [RecordWrite.of(root, version)], entry)
    if root.closed_at == now:
        _log.warning("folders without a domain are now private, until `dws bucket set NAME --public`")
    return root


def is_settled(root: Bucket) -> bool:
    return root.public is not None and root.history_s is not None


async def _is_in_use(client: ClientCalls) -> bool:
    """Return True if the cluster has files, deployed sites or apps."""
    files = await client.listing("/", limit=1, kinds=FILES | RELEASES)
    return bool(files.records or await client.internal.app_paths(""))


def contradiction(flag: str, root: Bucket) -> str:
    """Return the refusal of a flag that asks for the opposite of the stored visibility of `/`."""
    now, wanted = ("public", "private") if root.public else ("private", "public")
    return f"{flag} is refused, because / is {now}. Leave it out; `dws bucket set / --{wanted}` changes /"
