"""The `dws history` command, which lists the changes of a page or folder, or deletes its kept versions."""

import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final

import click
from msgspec import Struct

from dws.cli import exits, output, prompts, released, times, trees
from dws.cli.help_layout import examples
from dws.cli.history_text import first_lines, lock_json, lock_text
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.errors import Conflict, NotFound
from dws.protocol.messages import GOVERNANCE, NULL_VERSION, ObjectLock, PageVersion
from dws.protocol.names import RELEASES, format_version, kind_of, name_error
from dws.protocol.releases import is_state
from dws.protocol.version_ids import UNISSUED, own_version
from dws.runtime.spill import Sorter, difference
from dws.sdk.client import Client
from dws.sdk.history_calls import EraseReport, HistoryEvent, PurgeReport, each_event, run_erase, run_purge
from dws.sdk.version_calls import find_by_id
from dws.settings.moments import moment_text

_DEFAULT_LIMIT: Final = 100
#: In a summary, a longer pause between two changes starts a new line.
_PAUSE_S: Final = 10.0
_NOT_ERASED: Final = (
    "--erase does not reach backups, copies in a site's releases or under other names, forgotten servers,"
    " names and metadata, or the free blocks and snapshots of file systems; if this was a secret, change it"
)


def purge_versions(
    session: Session, name: str, version: str, bypass_governance: bool, *, yes: bool, dry_run: bool,
    erase: bool = False,
) -> int:  # fmt: skip
    """Show, confirm and purge the kept versions of a page or folder. Return the exit code."""
    asks = prompts.must_ask("history --purge", unless=yes or dry_run)
    with session.client() as client:
        number = _number_of(client, name, version) if version else 0
        run = run_erase if erase else run_purge
        purge: Callable[..., PurgeReport] = partial(
            client.internal.run, run, name, version=number, bypass_governance=bypass_governance
        )
        with exits.looking_in_history(), ProgressBar("find the versions"):
            result = purge(dry_run=True)
        remaining = _remaining_text(client, name)
        if kind_of(name) not in RELEASES:
            released.note_deployed_file(client, name + "index.html" * name.endswith("/"))
        if not (result.purged or result.locked or remaining):
            if not erase:
                raise NotFound(f"{name} has no files and no kept versions")
            output.warn(output.printable(f"{name} has no files and no kept versions left"))
        prompts.preview(session, _preview(result.purged), asks=asks)
        if result.purged and asks:
            prompts.confirm_or_exit(f"delete {_amount(result.purged)} for good? This cannot be undone")
            # A page that was removed while the user read the preview must not be purged unseen.
            if difference(_ids(purge(dry_run=True).purged), _ids(result.purged)):
                raise Conflict(f"{name} has changed since the preview; nothing was purged; run it again")
        if (result.purged or erase) and not dry_run:
            del result  # or millions of versions would be stored twice
            with ProgressBar("purge", unit="version") as bar:
                result = purge(on_progress=bar)
    _report(session, result, dry_run)
    if remaining and not version:
        output.say(f"dws: {output.printable(remaining)}")
    _report_locked(result.locked)
    if isinstance(result, EraseReport):
        output.say(f"dws: {_NOT_ERASED}")
        for server, text in result.remains:
            output.say(output.printable(f"dws: error: deleted versions may remain on {server}: {text}"))
        if result.remains:
            return exits.FAILED
    elif result.purged and not dry_run:
        output.say("dws: the bytes can stay in the web servers' files; to remove them, repeat with --erase")
    return exits.FAILED if result.locked else exits.OK


def _number_of(client: Client, name: str, version_id: str) -> int:
    """Return the number of the version with this id. The pages of a folder can share a number."""
    found = None if name_error(name) else client.internal.run(find_by_id, name, version_id)
    if (number := found.version if found else own_version(version_id)) in (UNISSUED, NULL_VERSION):
        raise NotFound(f"no such version of {name}: {version_id}")
    return number


def _ids(versions: Collection[PageVersion]) -> Iterator[str]:
    return (f"{each.name} {each.version}" for each in versions)


def _size(page: PageVersion) -> int:
    return page.record.size if page.record else 0


def _amount(versions: Collection[PageVersion]) -> str:
    return f"{output.counted(len(versions), 'version')} ({output.bytes_text(sum(map(_size, versions)))})"


def _preview(versions: Collection[PageVersion]) -> list[str]:
    lines = (
        f"{format_version(it.version):>14}  {output.bytes_text(_size(it)):>10}  {it.name}" for it in versions
    )
    return first_lines(lines, len(versions))


def _remaining_text(client: Client, name: str) -> str:
    """Say which current versions a purge leaves, or return "" if there are none."""
    if not name.endswith("/") and (page := client.stat([name])[0]):
        current = format_version(page.record.version)
        return f"the current version of {name}, {current}, remains; to purge it too, first run `dws rm`"
    folder = name.removesuffix("/") + "/"
    return f"the current files below {folder} remain" if client.listing(folder, limit=1).records else ""


def _report(session: Session, result: PurgeReport, dry_run: bool) -> None:
    output.warn_of_each(result.warnings)
    text = f"{'would purge' if dry_run else 'purged'} {_amount(result.purged)}"
    erasure: dict[str, object] = {}
    if isinstance(result, EraseReport):
        servers = output.counted(len(result.erased), "web server")
        text += f"; {'would erase' if dry_run else 'erased'} the deleted versions from {servers}"
        remains = [{"server": server, "text": why} for server, why in result.remains]
        erasure = {"erased": result.erased, "remains": remains}
    if session.json:
        purged, locked = (map(_version_json, each) for each in (result.purged, result.locked))
        output.emit_json_object({"dry_run": dry_run, "purged": purged, "locked": locked, **erasure})
    else:
        output.data(text)


def _report_locked(locked: Collection[PageVersion]) -> None:
    if not locked:
        return
    output.say(f"dws: error: Object Lock protects {_amount(locked)}, which cannot be purged:")
    lines = (f"{format_version(it.version)}  {it.name}: {lock_text(it.revision.lock)}" for it in locked)
    for line in first_lines(lines, len(locked)):
        output.say(output.printable(line))
    if any((lock := it.revision.lock) and lock.mode == GOVERNANCE and not lock.legal_hold for it in locked):
        output.say("an admin can override governance mode with --bypass-governance")


def _version_json(page: PageVersion) -> dict[str, object]:
    version, lock = format_version(page.version), lock_json(page.revision.lock)
    return {"name": page.name, "version": version, "size": _size(page), "lock": lock}


class _Change(Struct, array_like=True, gc=False):
    """The part of a HistoryEvent that is shown. It is much cheaper to store and to sort."""

    at: float
    action: str
    name: str
    version: int
    size_bytes: int
    is_current: bool
    lock: ObjectLock | None

    @classmethod
    def of(cls, event: HistoryEvent) -> "_Change":
        page, lock = event.page, event.page.revision.lock
        return cls(event.at, event.action, page.name, page.version, _size(page), event.is_current, lock)


class _Series(Struct, array_like=True):
    """Changes of one kind without a pause. `position` is that of its newest change among all changes."""

    position: int
    action: str
    first: float
    last: float
    count: int = 0


@examples("""
  dws history /shop/prices.csv                     list the versions and removals of a file
  dws history /shop/ --summary                     find out when a mass removal began
  dws history /shop/.env --purge                   delete the kept versions of a file for good
  dws history /shop/.env --purge --version 3.17    delete only one of them
  dws history /shop/.env --purge --erase           also remove their bytes from the disks
""")
@click.command()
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
    session: Session, /, name: str, limit: int | None, summary: bool, purge: bool, version: str,
    bypass_governance: bool, erase: bool, yes: bool, dry_run: bool,
) -> int:  # fmt: skip
    """List the versions and removals of a file or folder, or purge them.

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
    limit = min(limit, sys.maxsize - 1)  # `islice` accepts no larger number
    lines: Iterable[object]
    if summary:
        lines = series = _series(_newest_first(session, name, 0, with_details=True))
        _show_summary(session, series, limit or None)
    else:
        # One change more than the limit shows whether any were left out.
        count = limit + 1 if limit else 0
        lines = changes = _newest_first(session, name, count, with_details=kind_of(name) in RELEASES)
        _show_changes(session, changes, limit or None)
    if limit and any(islice(lines, limit, None)):
        output.say(
            f"these are the newest {limit:,}; pass --limit 0 for all{', or --summary' * (not summary)}"
        )
    return exits.OK


def _newest_first(session: Session, name: str, count: int, *, with_details: bool) -> Iterable[_Change]:
    """Return the newest `count` changes, or all for 0."""
    changes = Sorter(list[_Change], lambda it: -it.at, limit=count or None)
    is_page, oldest_version = False, 0

    def take(event: HistoryEvent) -> None:
        nonlocal is_page, oldest_version
        change = _Change.of(event)
        is_page |= change.name == name
        oldest_version = min(oldest_version or change.version, change.version)
        if with_details or not _is_deploy_detail(event):
            changes.add(change)

    with session.client() as client:
        client.internal.run(each_event, name, take, count)
        policy = client.history_policy(name if is_page else name.removesuffix("/") + "/")
    if name != "/" and not policy.keeps_versions:
        advice = "turn it on with `dws bucket set NAME --history 30d`"
        output.say(f"dws: {output.printable(name)} keeps no history; {advice}")
    if policy.is_inherited(oldest_version):
        last = format_version(policy.inherited_version)
        output.say(f"dws: the versions up to {last} belong to a removed bucket of this name")
    if not oldest_version:
        raise NotFound(f"{name} has no files and no kept versions")
    return changes


def _is_deploy_detail(event: HistoryEvent) -> bool:
    """Return True for a stored file of a release. Its removal is no detail, because that can break a site."""
    name = event.page.name
    return event.action != "remove" and kind_of(name) in RELEASES and not is_state(name)


def _time_text(at: float) -> str:
    return moment_text(at) if at else "-"


def _show_changes(session: Session, changes: Iterable[_Change], limit: int | None) -> None:
    if session.json:
        return output.emit_json_list(map(_change_json, islice(changes, limit)))
    headings = ("TIME", "CHANGE", ">VERSION", ">SIZE", "NAME", "STATE")
    output.data_lines(output.table_lines(headings, lambda: map(_row, islice(changes, limit))))


def _row(change: _Change) -> tuple[str, ...]:
    lock = "" if change.action == "remove" else lock_text(change.lock)
    state = ", ".join(filter(None, ["current" * change.is_current, lock]))
    size = output.bytes_text(change.size_bytes)
    return _time_text(change.at), change.action, format_version(change.version), size, change.name, state


def _change_json(change: _Change) -> dict[str, object]:
    return {
        "name": change.name,
        "action": change.action,
        "at": change.at or None,
        "time": moment_text(change.at) if change.at else None,
        "version": format_version(change.version),
        "size": change.size_bytes,
        "current": change.is_current,
        "lock": lock_json(change.lock),
    }


def _series(changes: Iterable[_Change]) -> Iterable[_Series]:
    """Group changes, which are sorted newest first, by their kind, and split each group at its pauses."""
    finished = Sorter(list[_Series], lambda it: it.position)
    latest: dict[str, _Series] = {}
    for position, change in enumerate(changes):
        series = latest.get(change.action)
        if series is None or series.first - change.at > _PAUSE_S:
            if series:
                finished.add(series)
            series = latest[change.action] = _Series(position, change.action, change.at, change.at)
        series.first = change.at
        series.count += 1
    for series in latest.values():
        finished.add(series)
    return finished


def _show_summary(session: Session, series: Iterable[_Series], limit: int | None) -> None:
    if session.json:
        return output.emit_json_list(map(_series_json, islice(series, limit)))
    headings = ("FIRST", "LAST", "CHANGE", ">COUNT")
    output.data_lines(output.table_lines(headings, lambda: map(_series_row, islice(series, limit))))


def _series_row(series: _Series) -> tuple[str, ...]:
    return _time_text(series.first), _time_text(series.last), series.action, f"{series.count:,}"


def _series_json(series: _Series) -> dict[str, object]:
    first, last = (moment_text(at) if at else None for at in (series.first, series.last))
    return {"first": first, "last": last, "action": series.action, "count": series.count}
