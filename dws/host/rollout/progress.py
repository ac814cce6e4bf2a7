"""The cluster's progress in applying changed shared settings."""

from msgspec import Struct

from dws.host.overview.snapshot import Snapshot
from dws.host.report import RolloutReport
from dws.host.rollout.rules import stop_cause
from dws.host.shared_settings import digest_of


class Progress(Struct, frozen=True):
    """The hosts by name, grouped by their progress.

    Attributes:
        pending: The keys that each host has not applied. They are unknown until it has seen the change.
        holder: The host that has the turn for the wanted settings, or "".
        stopped: Why the change has stopped, or "".
    """

    applied: list[str]
    pending: dict[str, tuple[str, ...]]
    silent: list[str]
    holder: str
    stopped: str


def progress_of(seen: Snapshot) -> Progress:
    roster, digest = seen.roster, digest_of(seen.roster.settings)
    applied, pending = [], {}
    for host in roster.hosts:
        if (report := seen.reports.get(host.id)) is None:
            continue
        if (own := report.rollout) and (own.pending or own.failure or own.digest != digest):
            pending[host.name] = own.pending
        else:
            applied.append(host.name)
    holder = roster.host(roster.turn.host_id) if roster.turn and roster.turn.digest == digest else None
    holders_report = _holders_report(seen)
    if (stopped := stop_cause(roster, holders_report)) and holders_report:
        stopped += f" ({holders_report.failure})"
    return Progress(applied, pending, [it.name for it in seen.silent], holder.name if holder else "", stopped)


def is_turn_stuck(seen: Snapshot) -> bool:
    """Return True unless a host is at work in its turn."""
    report = _holders_report(seen)
    return report is None or bool(report.failure)


def _holders_report(seen: Snapshot) -> RolloutReport | None:
    report = seen.reports.get(seen.roster.turn.host_id) if seen.roster.turn else None
    return report.rollout if report else None
