"""The content of the schedule's page: the store's address and credentials, tied to the schedule.

Admin keys can read and write that page. Its content is therefore encrypted and authenticated with a key that
only the key file provides, and repeats the schedule. An admin key can neither read the credentials, nor send
the hosts to another address, nor shorten the retention. A cluster without keys has nothing to encrypt with.
"""

import shlex
from typing import Final

import msgspec
from blake3 import blake3
from msgspec.structs import replace
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from dws.auth.keys import ClusterKeys
from dws.backup.stores.s3_access import S3Access
from dws.errors import ConfigError
from dws.tenancy.records.backup_schedule import BackupSchedule

#: A release before 0.7.0 would ignore `with_versions`. This prefix makes its backups fail instead.
_WITH_VERSIONS: Final = b"with-versions "


def seal_access(schedule: BackupSchedule, access: S3Access, keys: ClusterKeys | None) -> bytes:
    """Return the content of a schedule's page."""
    document = _WITH_VERSIONS * schedule.with_versions + msgspec.json.encode((schedule, access))
    return bytes(_box(keys).encrypt(document)) if keys else document


def unseal_access(schedule: BackupSchedule, content: bytes, keys: ClusterKeys | None) -> S3Access:
    """Return the access to a schedule's target. Raise ConfigError unless `seal_access` made the content."""
    refusal = ConfigError(
        "the backup schedule was not made with this cluster's key file; set the store's AWS_ variables, and"
        f" run `dws backup-schedule set {shlex.quote(schedule.target)}` again"
    )
    try:
        document = (_box(keys).decrypt(content) if keys else content).removeprefix(_WITH_VERSIONS)
        sealed_for, access = msgspec.json.decode(document, type=tuple[BackupSchedule, S3Access])
    except (CryptoError, ValueError, msgspec.DecodeError):
        raise refusal from None
    # An older command keeps `with_versions` in the record, but cannot seal it. It only adds to the backups.
    if schedule not in (sealed_for, replace(sealed_for, with_versions=True)):
        raise refusal
    return access


def _box(keys: ClusterKeys) -> SecretBox:
    # A rotation keeps the identity.
    return SecretBox(blake3(keys.identity.secret, derive_key_context="dws backup schedule 1").digest())
