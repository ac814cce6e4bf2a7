"""The recovery of a host from a backup, before and after its nodes start.

Before they start, only `RecoveryPlan.found` writes anything. The part that needs them can be repeated.
"""

import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from dws.auth.keys import ClusterKeys, admin_key
from dws.backup.ancestry import note_restore
from dws.backup.base.interface import BackupReader, Reporter
from dws.backup.base.manifest import private_setting
from dws.backup.baseline import backup_to_restore
from dws.backup.key_record import install_key
from dws.backup.restore import Restore
from dws.backup.restore_plan import LEFT_OUT, Outcome, RestoreJob
from dws.backup.stores.s3_access import S3Access
from dws.backup.targets import Target, open_reader
from dws.errors import DwsError, IntegrityError, Refused, TimedOut, WrongCluster
from dws.host.agent.founding import check_unused, found, founder_identity
from dws.host.directory import HostDirectory, RecoveryRecord, recovery_of, save_document
from dws.host.roster import Roster
from dws.host.roster_store import signed_roster
from dws.host.shared_settings import COPIES, PRIVATE
from dws.primitives.stored_times import is_misdated
from dws.protocol.messages import ALIVE
from dws.runtime.files.owners import as_owner
from dws.runtime.files.store_directory import make_directory
from dws.sdk.client import connect
from dws.settings.declarations import as_text

if TYPE_CHECKING:
    from dws.backup.encrypted.keys import RecoveryKey


@dataclass(frozen=True)
class RecoveryRequest:
    """The backup that the operator asks for."""

    target: Target
    at: str = ""
    as_of: float | None = None
    recovery_key_file: Path | None = None
    allow_incomplete: bool = False

    @property
    def place(self) -> str:
        """The target in a form that does not depend on the working directory."""
        return str(self.target.resolve() if isinstance(self.target, Path) else self.target)


@dataclass(frozen=True)
class RecoveryPlan:
    """A backup that can be read, and the host that it is recovered on.

    Attributes:
        keys: The key file for the host, or None if it gets a new one.
        settings: The lost cluster's shared settings. A backup without them has only `private`.
    """

    directory: HostDirectory
    request: RecoveryRequest
    record: RecoveryRecord
    access: S3Access | None
    recovery_key: "RecoveryKey | None"
    keys: ClusterKeys | None
    settings: dict[str, str]

    def found(self, name: str, address: str, port: int) -> Roster:
        """Found a cluster with the backup's keys and settings. It serves nothing before `complete`."""
        make_directory(self.directory.path)
        self.directory.save_identity(founder_identity(self.directory))
        save_document(self.directory.recovery_file, self.record)
        if self.keys:
            self.keys.save(self.directory.keys)
        return found(self.directory, name, address, port, self.settings)


def earlier_recovery(directory: HostDirectory, request: RecoveryRequest) -> RecoveryRecord | None:
    """Return this recovery's record, or None for an empty host. Raise Refused if the host has other data."""
    record = recovery_of(directory)
    remedy = "Recover into an empty directory, or add the backup's files to this cluster with `dws restore`"
    if record is None:
        if directory.roster():
            raise Refused(f"--from-backup needs an empty host, but {directory.path} has a cluster. {remedy}")
        check_unused(directory)
    elif record.target != request.place or request.at not in ("", record.at, record.backup):
        raise Refused(f"{directory.path} has the data of backup {record.backup} in {record.target}. {remedy}")
    return record


def plan_recovery(
    directory: HostDirectory, request: RecoveryRequest, recovery_key: "RecoveryKey | None", key_file: Path
) -> RecoveryPlan:
    """Choose and check the backup. `key_file` is where the operator may have put the cluster's key file."""
    record = earlier_recovery(directory, request)
    as_of = record.as_of if record and request.as_of is None else request.as_of
    access = None if isinstance(request.target, Path) or not recovery_key else S3Access.from_environment()
    with open_reader(request.target, recovery_key, as_of=as_of, access=access) as reader:
        if record is None:
            backup = backup_to_restore(reader, request.at)
            record = RecoveryRecord(target=request.place, backup=backup, at=request.at)
        elif record.backup not in reader.backups():
            raise Refused(
                f"{request.place} no longer has backup {record.backup}, with which this recovery began; to"
                f" recover another backup, stop this host and empty {directory.path}"
            )
        keys = _cluster_keys(reader.key_file(record.backup), key_file)
        settings = _shared_settings(reader, record.backup, keys)
        if private := private_setting(reader.end(record.backup).private, reader.entries(record.backup)):
            settings[PRIVATE] = as_text(private)
    record = replace(record, as_of=as_of)
    return RecoveryPlan(directory, request, record, access, recovery_key, keys, settings)


def _cluster_keys(saved_text: str, key_file: Path) -> ClusterKeys | None:
    """Return the backup's key file or the host's, whichever was rotated last."""
    own = ClusterKeys.load(key_file) if key_file.exists() else None
    saved = ClusterKeys.parse(saved_text, "the backup's key file") if saved_text else None
    if not (own and saved):
        return own or saved
    if own.identity.public != saved.identity.public:
        raise WrongCluster(f"{key_file} belongs to another cluster than the backup; move it away")
    # A rotation keeps the previous secret, which shows the order without any clock.
    for older, newer in ((own, saved), (saved, own)):
        if any(it.value == older.secrets[0].value for it in newer.secrets[1:]):
            return newer
    return max(own, saved, key=_rotation_order)


def _rotation_order(keys: ClusterKeys) -> tuple[float, float]:
    """Return a sort key for a key file. A misdated secret only breaks ties, unless all are misdated."""
    times = [it.used_from.timestamp() for it in keys.secrets]
    return max((it for it in times if not is_misdated(it, time.time())), default=min(times)), times[0]


def _shared_settings(reader: BackupReader, backup: str, keys: ClusterKeys | None) -> dict[str, str]:
    """Return the lost cluster's settings, except its etcd, which is lost too or still in use."""
    page = reader.roster(backup)
    if (roster := signed_roster(page, keys) if page and keys else reader.end(backup).shared) is None:
        return {}
    return roster.settings | ({COPIES: str(roster.wanted_copies)} if roster.wanted_copies else {})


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
