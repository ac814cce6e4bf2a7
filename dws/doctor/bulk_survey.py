"""What `dws status` and `dws doctor` report about unfinished bulk changes. A read key is enough."""

from typing import TYPE_CHECKING, Final, NamedTuple

from dws.bulk.record import BulkChange
from dws.doctor.rules.bulk_changes import change_finding
from dws.doctor.rules.findings import Finding, notice
from dws.errors import DwsError
from dws.protocol.messages import ClusterStatus

if TYPE_CHECKING:
    from dws.sdk.client import Client

_FIELDS: Final = ("id", "kind", "prefixes", "is_running", "started_at", "by", "command")


class BulkSurvey(NamedTuple):
    """The unfinished changes as findings and as JSON. `documents` is None if the changes are unknown."""

    findings: list[Finding]
    documents: list[dict[str, object]] | None = None


def survey_bulk_changes(client: "Client", status: ClusterStatus) -> BulkSurvey:
    if status.log:
        return BulkSurvey([])  # A balancer that has lost etcd cannot list the records.
    try:
        changes = client.bulk_changes()
    except DwsError as error:
        text = f"unfinished changes were not checked: {error}"
        return BulkSurvey([notice("bulk-unchecked", "cluster", text, "run `dws bulk ls`")])
    return BulkSurvey(list(map(change_finding, changes)), list(map(change_document, changes)))


def change_document(change: BulkChange) -> dict[str, object]:
    return {field: getattr(change, field) for field in _FIELDS}
