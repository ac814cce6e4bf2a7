"""What `dws status` and `dws doctor` can find out about the cluster's backups. A read key is enough."""

import time
from typing import TYPE_CHECKING, NamedTuple

from dws.doctor.rules.backup_bucket import bucket_findings
from dws.doctor.rules.backup_health import (
    HEALTH_PAGES,
    BackupHealth,
    backup_findings,
    backup_health,
)
from dws.doctor.rules.findings import Finding, notice
from dws.errors import DwsError
from dws.protocol.messages import ClusterStatus

if TYPE_CHECKING:
    from dws.sdk.client import Client


class BackupSurvey(NamedTuple):
    """The health of the backups, or the error that hides it. Without etcd, there is neither."""

    health: BackupHealth | None = None
    error: str = ""

    @property
    def text(self) -> str:
        return self.health.text if self.health else self.error

    @property
    def findings(self) -> list[Finding]:
        if self.error:
            return [notice("backup-unchecked", "cluster", self.error, "run `dws doctor` again")]
        if self.health is None:
            return []
        bucket = bucket_findings(self.health.bucket, time.time()) if self.health.bucket else ()
        return [*backup_findings(self.health), *bucket]


def survey_backups(client: "Client", status: ClusterStatus) -> BackupSurvey:
    if status.log:
        return BackupSurvey()
    try:
        return BackupSurvey(backup_health(status, client.stat(HEALTH_PAGES), time.time()))
    except DwsError as error:
        return BackupSurvey(error=f"the backups were not checked: {error}")
