"""The part of a recovery that needs the host's balancer and web servers. It can be repeated."""

import time
from collections import Counter
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from dws.auth.keys import ClusterKeys, admin_key
from dws.backup.ancestry.record import note_restore
from dws.backup.base.interface import BackupReader, Reporter
from dws.backup.key_record import install_key
from dws.backup.recovery.plan import RecoveryPlan
from dws.backup.restore import Restore
from dws.backup.restore_plan import LEFT_OUT, Outcome, RestoreJob
from dws.backup.targets import open_reader
from dws.errors import DwsError, IntegrityError, TimedOut
from dws.host.directory import HostDirectory, save_document
from dws.protocol.messages import ALIVE
from dws.runtime.files.owners import as_owner
from dws.sdk.client import connect

_START_S: Final = 120.0
_POLL_S: Final = 0.2


def complete(plan: RecoveryPlan, reporter: Reporter) -> None:
    """Restore the backup, and then record the recovery as finished, which lets the host serve.

    Raises IntegrityError if something is missing and the operator has not allowed that.
    """
    directory, backup = plan.directory, plan.record.backup
    _await_web_servers(directory)
    key = admin_key(directory.keys)
    target, as_of = plan.request.target, plan.record.as_of
    with (
        open_reader(target, plan.recovery_key, as_of=as_of, access=plan.access) as reader,
        connect(directory.balancers_url, key=key) as client,
    ):
        restore = Restore(RestoreJob(client, reader, backup, reporter, key=key, is_serving=False))
        counts = Counter(page.action for page in restore.run())
        if gaps := "; ".join(_gaps(reader, backup, restore, counts)):
            text = f"the recovery of backup {backup} is incomplete ({gaps})"
            if not plan.request.allow_incomplete:
                raise IntegrityError(
                    f"{text}, so this host serves nothing yet. Repeat the command when the cause is fixed, or"
                    " with --allow-incomplete to serve the rest. On an empty host, --at chooses a backup"
                )
            reporter.warn(f"{text}; `dws restore --at` can add missing files from an earlier backup")
        note_restore(client, reader, backup, reporter)
        if plan.recovery_key:
            install_key(client, plan.recovery_key, ClusterKeys.load(directory.keys), replace=True)
    if restore.fewer_copies:
        reporter.warn(
            f"files that asked for more copies than this host has disks: {restore.fewer_copies:,}; add hosts,"
            " and then put those files again with --copies"
        )
    with as_owner(directory.roster_file):
        save_document(directory.recovery_file, replace(plan.record, is_finished=True))


def _gaps(reader: BackupReader, backup: str, restore: Restore, counts: Counter[Outcome]) -> Iterator[str]:
    """Yield a description of each kind of thing that the lost cluster had, and this one lacks."""
    for outcome in sorted(counts.keys() & LEFT_OUT):
        yield f"files left out as `{outcome}`: {counts[outcome]:,}"
    if unreadable := reader.end(backup).unreadable:
        yield f"versions that the backup could not read: {unreadable:,}"
    if restore.incomplete:
        yield f"sites that lack files: {', '.join(sorted(restore.incomplete))}"


def _await_web_servers(directory: HostDirectory) -> None:
    deadline = time.monotonic() + _START_S
    while obstacle := _obstacle(directory):
        if time.monotonic() > deadline:
            raise TimedOut(f"the host cannot store files after {_START_S:g} s: {obstacle}; see its log")
        time.sleep(_POLL_S)


def _obstacle(directory: HostDirectory) -> str:
    """Return why the host cannot store pages on all its disks yet, or ""."""
    roster = directory.roster()
    if roster is None or not roster.hosts[0].servers:
        return "it has not started"
    try:
        with connect(directory.balancers_url, key=admin_key(directory.keys)) as client:
            alive = {server.name for server in client.status().servers if server.state == ALIVE}
    except DwsError as error:
        return str(error)
    return "; ".join(f"web server {name} is down" for name in roster.hosts[0].servers if name not in alive)
