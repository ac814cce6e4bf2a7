"""The rule of `dws doctor` for unfinished bulk changes."""

from dws.bulk.record import BulkChange
from dws.doctor.rules.findings import Finding, notice, problem
from dws.tenancy.audit import time_text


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
