"""Testing a schedule's target, and making a backup there. Importing this needs the optional packages."""

import time
from contextlib import suppress
from typing import Final

from dws.auth.keys import ClusterKeys
from dws.backup.create import BackupResult, back_up
from dws.backup.interface import BackupRunning
from dws.backup.key_record import load_write_key
from dws.backup.reporter import Reporter
from dws.backup.retention import Retention
from dws.backup.schedule.credentials import seal_access, unseal_access
from dws.backup.stores.s3_access import S3Access, S3Location
from dws.backup.targets import open_writer
from dws.errors import ConfigError
from dws.sdk.client import Client
from dws.tenancy.backup_schedule import SCHEDULE_PAGE, BackupSchedule, RunOptions

#: How long to wait for the store's lock. That of a dead host becomes stale well within this time.
_LOCK_WAIT_S: Final = 300.0
_LOCK_POLL_S: Final = 5.0


def checked_access(
    client: Client, schedule: BackupSchedule, access: S3Access, keys: ClusterKeys | None
) -> bytes:
    """Check that the cluster's backups can be written to a schedule's target. Return the sealed access."""
    if access.session_token:
        raise ConfigError(
            "these credentials are temporary (AWS_SESSION_TOKEN), so scheduled backups would soon fail;"
            " use a permanent access key"
        )
    location, write_key = S3Location.parse(schedule.target), load_write_key(client, keys)
    # A writer checks the target and writes its own lock before it finds that of a running backup.
    with suppress(BackupRunning), open_writer(location, lambda: write_key, access=access):
        pass
    return seal_access(schedule, access, keys)


def back_up_to_target(
    client: Client,
    schedule: BackupSchedule,
    options: RunOptions,
    keys: ClusterKeys | None,
    reporter: Reporter,
) -> BackupResult:
    """Wait for the store's lock, make a backup, and delete those that the schedule does not keep."""
    access = unseal_access(schedule, client.get(SCHEDULE_PAGE), keys)
    location, write_key = S3Location.parse(schedule.target), load_write_key(client, keys)
    keep = Retention(daily=schedule.keep_daily, weekly=schedule.keep_weekly, monthly=schedule.keep_monthly)
    give_up_at = time.monotonic() + _LOCK_WAIT_S
    while True:
        try:
            with open_writer(location, lambda: write_key, access=access) as writer:
                return back_up(
                    client,
                    writer,
                    reporter,
                    keep=keep,
                    force_prune=options.force_prune,
                    verify=options.verify,
                )
        except BackupRunning as error:
            if time.monotonic() > give_up_at:
                raise
            reporter.say(f"waiting for the store's lock: {error}")
            time.sleep(_LOCK_POLL_S)
