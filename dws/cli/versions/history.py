"""The `dws history` command, which lists the changes of a page or folder."""

from collections.abc import Sequence
from itertools import filterfalse
from typing import Final

import click

from dws.cli import exits, output, prompts, times, trees
from dws.cli.history_text import lock_json, lock_text
from dws.cli.moments import moment_text
from dws.cli.session import Session, client_command
from dws.cli.versions.purge import purge_versions
from dws.errors import NotFound
from dws.protocol.names import format_version
from dws.protocol.namespace import RELEASES, kind_of
from dws.protocol.releases import is_state
from dws.sdk.history_calls import HistoryEvent

_DEFAULT_LIMIT: Final = 100
#: In a summary, a longer pause between two changes starts a new line.
_PAUSE_S: Final = 10.0


@click.command(
    epilog="""\b
Examples:
  dws history /shop/prices.csv                     list the versions and removals of a page
  dws history /shop/ --summary                     find out when a mass removal began
  dws history /shop/.env --purge                   delete the kept versions of a page for good
  dws history /shop/.env --purge --version 3.17    delete only one of them
  dws history /shop/.env --purge --erase           also remove their bytes from the disks
"""
)
@click.argument("name")
@click.option(
    "-n", "--limit", metavar="N", type=click.IntRange(min=0),
    help=f"Show only the newest N lines, or all for 0.  [default: {_DEFAULT_LIMIT}; all with --json]",
)  # fmt: skip
@click.option("--summary", is_flag=True, help="Show one line for each series of puts, restores or removals.")
@click.option("--purge", is_flag=True, help="Delete the kept versions for good (prompts; needs admin).")
@click.option("--erase", is_flag=True, help="With --purge, also remove the bytes from the disks now.")
@click.option("--version", metavar="V", callback=times.version, help="With --purge, delete only version V.")
@click.option("--bypass-governance", is_flag=True, help="With --purge, override locks in governance mode.")
@prompts.yes_option
@prompts.dry_run_option
@client_command
def history(
    session: Session, /, name: str, limit: int | None, summary: bool, purge: bool, version: int,
    bypass_governance: bool, erase: bool, yes: bool, dry_run: bool,
) -> int:  # fmt: skip
    """List the versions and removals of a page or folder, or purge them.

    The newest change comes first. Pass a line's time to --at or --to for the state just after that change, or
    'before TIME' for the state just before it. A deploy appears as a put of _dws-releases/state.

    --purge never deletes a current version. If some versions are locked, it deletes the others and exits with
    code 1. --erase includes the versions that were deleted earlier. It exits with code 1 if some may remain,
    for example on a web server that is down.
    """
    trees.check_name_or_prefix(name, is_prefix=True)
    trees.reject_tenancy_history([name])
    if purge:
        if summary or limit is not None:
            raise click.UsageError("--limit and --summary cannot be combined with --purge")
        return purge_versions(
            session, name, version, bypass_governance, yes=yes, dry_run=dry_run, erase=erase
        )
    if erase:
        raise click.UsageError("--erase requires --purge")
    if version or bypass_governance or yes or dry_run:
        raise click.UsageError("--version, --bypass-governance, --yes and --dry-run require --purge")
    if limit is None:
        limit = 0 if session.json else _DEFAULT_LIMIT
    # One change more than the limit shows whether any were left out.
    events = _newest_first(session, name, 0 if summary or not limit else limit + 1)
    if summary:
        series = _series(events)
        _show_summary(session, series[: limit or None])
    else:
        if kind_of(name) not in RELEASES:
            events = list(filterfalse(_is_deploy_detail, events))
        _show_events(session, events[: limit or None])
    if 0 < limit < len(series if summary else events):
        output.say(
            f"these are the newest {limit:,}; pass --limit 0 for all{', or --summary' * (not summary)}"
        )
    return exits.OK


def _newest_first(session: Session, name: str, per_page: int) -> list[HistoryEvent]:
    with session.client() as client:
        events = client.history(name, per_page=per_page)
        is_page = bool(events) and events[0].page.name == name
        policy = client.history_policy(name if is_page else name.removesuffix("/") + "/")
    if name != "/" and not policy.keeps_versions:
        advice = "turn it on with `dws bucket set NAME --history 30d`"
        output.say(f"dws: {output.printable(name)} keeps no history; {advice}")
    if any(policy.is_inherited(event.page.version) for event in events):
        last = format_version(policy.inherited_version)
        output.say(f"dws: the versions up to {last} belong to a removed bucket of this name")
    if not events:
        raise NotFound(f"{name} has no pages and no kept versions")
    return sorted(events, key=lambda event: -event.at)


def _is_deploy_detail(event: HistoryEvent) -> bool:
    """Return True for a stored file of a release. Its removal is no detail, because that can break a site."""
    name = event.page.name
    return event.action != "remove" and kind_of(name) in RELEASES and not is_state(name)


def _time_text(at: float) -> str:
    return moment_text(at) if at else "-"


def _show_events(session: Session, events: Sequence[HistoryEvent]) -> None:
    if session.json:
        return output.emit_json_list(map(_event_json, events))
    output.data(output.table(("TIME", "CHANGE", ">VERSION", ">SIZE", "NAME", "STATE"), map(_row, events)))


def _row(event: HistoryEvent) -> tuple[str, ...]:
    page = event.page
    lock = "" if event.action == "remove" else lock_text(page.revision.lock)
    state = ", ".join(filter(None, ["current" * event.is_current, lock]))
    size = output.bytes_text(page.record.size if page.record else 0)
    return _time_text(event.at), event.action, format_version(page.version), size, page.name, state


def _event_json(event: HistoryEvent) -> dict[str, object]:
    page = event.page
    return {
        "name": page.name,
        "action": event.action,
        "at": event.at or None,
        "time": moment_text(event.at) if event.at else None,
        "version": format_version(page.version),
        "size": page.record.size if page.record else 0,
        "current": event.is_current,
        "lock": lock_json(page.revision.lock),
    }


def _series(events: Sequence[HistoryEvent]) -> list[list[HistoryEvent]]:
    """Group changes, which are sorted newest first, by their kind, and split each group at its pauses."""
    all_series: list[list[HistoryEvent]] = []
    latest: dict[str, list[HistoryEvent]] = {}
    for event in events:
        series = latest.get(event.action)
        if series is None or series[-1].at - event.at > _PAUSE_S:
            all_series.append(series := [])
            latest[event.action] = series
        series.append(event)
    return all_series


def _show_summary(session: Session, all_series: Sequence[Sequence[HistoryEvent]]) -> None:
    lines = [(each[-1].at, each[0].at, each[0].action, len(each)) for each in all_series]
    if session.json:
        return output.emit_json_list(
            {
                "first": moment_text(first) if first else None, "last": moment_text(last) if last else None,
                "action": action, "count": count,
            }
            for first, last, action, count in lines
        )  # fmt: skip
    rows = (
        (_time_text(first), _time_text(last), action, f"{count:,}") for first, last, action, count in lines
    )
    output.data(output.table(("FIRST", "LAST", "CHANGE", ">COUNT"), rows))
