"""The import of MinIO's users and service accounts as access keys with the same ids and secrets."""

import time
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

from msgspec.structs import replace

from dws.errors import Conflict
from dws.importing.iam_export import Account, Export
from dws.importing.iam_plan import KeyPlanner
from dws.importing.omissions import Omission, OnOmission
from dws.protocol.messages import ABSENT
from dws.protocol.names import CONFIG_PREFIX
from dws.sdk.audited import RecordWrite, write_records
from dws.sdk.client import Client
from dws.sdk.config_calls import ConfigCalls, sealed_credentials
from dws.tenancy.audit import AuditEntry
from dws.tenancy.config import ClusterConfig
from dws.tenancy.passwords import hash_password
from dws.tenancy.records import KEYS, UNKNOWN_SERVER, AccessKey, extra_of, page_of, setting_of

#: The metadata entry by which an import recognizes its own keys. A client cannot decrypt a stored secret, and
#: the id is not enough: two servers may each have a user `app`. Revoking the key removes the entry.
_FINGERPRINT: Final = "imported"
_FINGERPRINT_BYTES: Final = 4


class KeyChanges(NamedTuple):
    """The access keys that an import creates, changes, or finds up to date."""

    created: list[AccessKey]
    updated: list[AccessKey]
    unchanged: list[AccessKey]


class _Change(NamedTuple):
    account: Account
    before: AccessKey | None
    after: AccessKey
    version: int


class KeyImport:
    """Gives the accounts of an export their grants in `buckets`, and in the buckets of earlier imports.

    `source_key_id` is the id with which the import reads the source. The service accounts of MinIO's root
    user are imported only if it is that user's id.
    """

    def __init__(
        self, client: Client, export: Export, buckets: Collection[str], on_omission: OnOmission,
        source_key_id: str = "", source_url: str | None = None,
    ) -> None:  # fmt: skip
        self._client = client
        self._export = export
        self._buckets = buckets
        self._on_omission = on_omission
        self._source_key_id = source_key_id
        self._source_url = source_url or UNKNOWN_SERVER

    def survey(self, locked: Collection[str] = ()) -> KeyChanges:
        """Return what `apply` would do, and report the omissions. Raises ConfigError without cluster keys.

        `locked` names the buckets that will have Object Lock by then.
        """
        self._client.internal.run(sealed_credentials, None)
        return _summary(list(self._changes(locked)))

    def apply(self) -> KeyChanges:
        """Store the keys, and report the omissions."""
        done = []
        for change in self._changes():
            try:
                if change.after != change.before:
                    self._client.internal.run(_store, change)
                done.append(change)
            except Conflict:
                self._omit(change.account.id, "it was changed in dws during the import; run the import again")
        return _summary(done)

    def _changes(self, locked: Collection[str] = ()) -> Iterator[_Change]:
        pages = {it.name: it for it in self._client.list(CONFIG_PREFIX)}
        keys = {it.name: it for it in map(setting_of, pages.values()) if isinstance(it, AccessKey)}
        config, path = ClusterConfig(pages.values()), str(self._export.path)
        planner = KeyPlanner(
            config, keys, self._buckets, path, self._source_key_id, time.time(), locked, self._source_url
        )
        for key_id, reason in planner.deleted_accounts(self._export.accounts).items():
            self._omit(key_id, reason)
        public_key = self._client.internal.cluster_public_key() or b""
        for account in self._export.accounts:
            own, version = None, ABSENT
            if (stored := keys.get(account.key_name)) and stored.id == account.id and not stored.revoked_at:
                page = pages[KEYS + stored.name]
                if page.extra.get(_FINGERPRINT) == _fingerprint(account, stored):
                    own, version = stored, page.version
            key, reasons = planner.plan(account, own)
            for reason in reasons:
                self._omit(account.id, reason)
            if key is not None:
                if key.sealed_for != public_key.decode():
                    # After a restore into another cluster, the secret must be encrypted again.
                    key = replace(key, sealed_secret=b"")
                yield _Change(account, own, key, version)

    def _omit(self, key_id: str, reason: str) -> None:
        self._on_omission(Omission(f"access key {key_id}", reason))


async def _store(calls: ConfigCalls, change: _Change) -> None:
    account, key = change.account, change.after
    if not key.sealed_secret:
        _, _, sealed, sealed_for = await sealed_credentials(calls, (account.id, account.secret))
        key = replace(key, sealed_secret=sealed, sealed_for=sealed_for)
    fingerprint = {_FINGERPRINT: _fingerprint(account, key)}
    action = "access-key set" if change.before else "access-key create"
    write = RecordWrite(page_of(key), key, extra_of(key) | fingerprint, change.version)
    await write_records(calls, [write], AuditEntry(time.time(), "", action, key.name, key.grants_text))


def _fingerprint(account: Account, key: AccessKey) -> str:
    return hash_password(account.secret, salt=key.sealed_secret)[:_FINGERPRINT_BYTES].hex()


def _summary(changes: list[_Change]) -> KeyChanges:
    return KeyChanges(
        created=[it.after for it in changes if it.before is None],
        updated=[it.after for it in changes if it.before not in (None, it.after)],
        unchanged=[it.after for it in changes if it.before == it.after],
    )
