"""The page in which a cluster keeps its write key for backups.

Backups give the key file to whoever has the recovery key. An admin key can write the page, but must not get
the key file, so the page is signed with a key that only the key file provides.
"""

import hmac
import time
from contextlib import suppress

import msgspec
from blake3 import blake3
from msgspec import Struct

from dws.auth.keys import ClusterKeys
from dws.backup.encrypted.keys import RecoveryKey, WriteKey
from dws.errors import ConfigError, Conflict, NotAllowed
from dws.primitives.unknown_fields import rewritten_json
from dws.protocol.messages import ABSENT, ANY
from dws.protocol.names import BACKUP_KEY_PAGE
from dws.sdk.audited import put_audited
from dws.sdk.client import Client
from dws.tenancy.audit import AuditEntry


class _KeyRecord(Struct):
    """The page's content. `fingerprint` and the public `identity` are those of the key file in `key`."""

    key: WriteKey
    fingerprint: str = ""
    signature: bytes = b""
    identity: bytes = b""


def has_write_key(client: Client) -> bool:
    return client.stat([BACKUP_KEY_PAGE]) != [None]


def install_key(
    client: Client, recovery_key: RecoveryKey, keys: ClusterKeys | None, *, replace: bool = False
) -> None:
    """Make the cluster encrypt its backups for this key. Without `replace`, raise Conflict if it has one."""
    _store(client, _signed(recovery_key.write_key(), keys), "backup-key set", ANY if replace else ABSENT)


def load_write_key(client: Client, keys: ClusterKeys | None, identity: bytes = b"") -> WriteKey:
    """Return the cluster's write key. Raise ConfigError if it has none, or `keys` have not signed it.

    If `keys` have been rotated, the page gets the new key file, for the hosts that back up without one.
    Those pass the cluster's public `identity`, so that they never save a key file that has been replaced.
    """
    [page] = client.stat([BACKUP_KEY_PAGE])
    if page is None:
        raise ConfigError(
            "this cluster has no key for encrypted backups; create one with `dws backup-key`, or add"
            " --existing to continue with a recovery key that you have"
        )
    remedy = "put your recovery key in DWS_BACKUP_KEY, and run `dws backup-key --existing --replace`"
    stored = client.get(BACKUP_KEY_PAGE)
    try:
        record = msgspec.json.decode(stored, type=_KeyRecord)
    except msgspec.DecodeError:
        raise ConfigError(f"the cluster's backup key is damaged; {remedy}") from None
    if keys:
        is_own = hmac.compare_digest(record.signature, _signature(record.key, record.fingerprint, keys))
    else:
        is_own = not identity or record.identity in (b"", identity)
    if not is_own:
        raise ConfigError(
            f"the cluster's backup key was not created with this key file; {remedy} on a host. If the cluster"
            " has a schedule, then run `dws backup-schedule set` again"
        )
    if keys and (record.fingerprint, record.identity) != (keys.fingerprint(), keys.identity.public):
        record = _signed(record.key, keys)
        with suppress(Conflict, NotAllowed):  # this backup has the new key file in any case
            _store(client, record, "backup-key refresh", page.record.version, stored)
    return record.key


def _signed(key: WriteKey, keys: ClusterKeys | None) -> _KeyRecord:
    if keys is None:
        return _KeyRecord(key)
    key = WriteKey(key.recipient, key.metadata_key, key.encrypt(keys.text().encode()))
    return _KeyRecord(
        key, keys.fingerprint(), _signature(key, keys.fingerprint(), keys), keys.identity.public
    )


def _signature(key: WriteKey, fingerprint: str, keys: ClusterKeys) -> bytes:
    signing_key = blake3(keys.identity.secret, derive_key_context="dws backups 1: key record").digest()
    signed = key.recipient, key.metadata_key, key.key_file, fingerprint
    return blake3(msgspec.json.encode(signed), key=signing_key).digest()


def _store(client: Client, record: _KeyRecord, action: str, version: int, stored: bytes = b"") -> None:
    pages, entry = (
        {BACKUP_KEY_PAGE: rewritten_json("the backup key", stored, record)},
        AuditEntry(time.time(), "", action, record.key.id),
    )
    client.internal.run(put_audited, pages, entry, conditions={BACKUP_KEY_PAGE: version})
