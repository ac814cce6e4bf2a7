"""What `dws status` and `dws doctor` report about unfinished bulk changes. A read key is enough."""

from typing import TYPE_CHECKING, Final, NamedTuple

from dws.bulk.record import BulkChange
from dws.doctor.rules.findings import Finding, notice, problem
from dws.errors import DwsError
from dws.protocol.messages import ClusterStatus
from dws.tenancy.audit import time_text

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


def change_finding(change: BulkChange) -> Finding:
    where, abandon = ", ".join(change.prefixes), f"dws bulk abandon {change.id}"
    subject = f"the {change.kind} by {change.by}"
    if change.is_running:
        return notice("bulk-running", where, f"{subject} is running", f"wait, or stop it: {abandon}")
    # The command comes last and without backticks, so that it can be copied whatever its arguments are.
    repeat = f": {change.command}" if change.command else " by repeating it where it was started"
    remedy = f"leave the files as they are with `{abandon}`, or continue it{repeat}"
    text = f"{subject} was interrupted, and may be half done; continuing it also affects files stored since"
    return problem("bulk-interrupted", where, f"{text} {time_text(change.started_at)}", remedy)
