"""The file that says from which backup a host was recovered, and whether that recovery has finished.

Until it has, the host runs no front end, creates no root key or buckets, and admits no other host.
"""

import shlex

from msgspec import Struct

from dws.errors import Refused
from dws.host.directory import HostDirectory, load_document


class RecoveryRecord(Struct, frozen=True, kw_only=True):
    """A recovery. `at` and `as_of` are the options that chose `backup`. It holds no secret."""

    target: str
    backup: str
    at: str = ""
    as_of: float | None = None
    is_finished: bool = False


def recovery_of(directory: HostDirectory) -> RecoveryRecord | None:
    return load_document(directory.recovery_file, RecoveryRecord)


def unfinished_recovery(directory: HostDirectory) -> str:
    """Return a message if the host's recovery has not finished, and otherwise ""."""
    record = recovery_of(directory)
    if record is None or record.is_finished:
        return ""
    return (
        f"the recovery of backup {record.backup} has not finished; if it is no longer running, repeat the"
        f" command with --from-backup {shlex.quote(record.target)}"
    )


def refuse_unfinished_recovery(directory: HostDirectory) -> None:
    if message := unfinished_recovery(directory):
        raise Refused(message)
