"""The `dws undo` command, which brings a page or folder back to an earlier time or version."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

import click

from dws.bulk.record import Busy
from dws.bulk.undo.plan import UndoChange, UndoKind
from dws.bulk.undo.survey import UndoResult
from dws.cli import exits, output, prompts, released, times, trees
from dws.cli.history_text import command_text, first_lines, undo_command
from dws.cli.moments import moment_text
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.protocol.names import format_version, site_of
from dws.protocol.namespace import RELEASES, check_changeable, is_releases_folder, kind_of
from dws.protocol.releases import is_state

if TYPE_CHECKING:
    from dws.sdk.client import Client

_MEANINGS: Final = {
    UndoKind.RESTORE: "removed since then",
    UndoKind.REVERT: "replaced since then",
    UndoKind.REMOVE: "added since then",
    UndoKind.RELIST: "deleted by S3 version id since then",
}


@click.command(
    epilog="""\b
Examples:
  dws undo /shop/ --to 10m                       bring /shop/ back to ten minutes ago
  dws undo /shop/ --to 'yesterday 18:00' --dry-run
  dws undo /shop/ --to 'before 2026-12-24T18:03:07.250113+01:00'
  dws undo /shop/prices.csv --version 3.17       make one version current again
"""
)
@click.argument("prefix")
@click.option("--to", metavar="TIME", type=times.moment, help=f"The time to go back to, {times.EXAMPLES}.")
@click.option("--version", metavar="V", callback=times.version, help="The version of one page to go back to.")
@click.option("--allow-public", is_flag=True, help="Go on even if protected pages become public.")
@prompts.yes_option
@prompts.dry_run_option
@client_command
def undo(
    session: Session, /, prefix: str, to: float | None, version: int, allow_public: bool, yes: bool,
    dry_run: bool,
) -> int:  # fmt: skip
    """Bring a page or folder back to an earlier time.

    Pages that were removed or replaced since then come back, and pages that were added are removed. A site
    gets its releases back too. The bucket must keep a history: see `dws bucket set --history`.

    It shows the changes and asks first. No content is transferred. The changes are made in atomic batches, so
    an interrupted undo can be resumed, and an undo can itself be undone.

    A page whose old version is gone or has no live copy stays as it is, and the exit code is 1.

    Without a zone, TIME is local time. With a time from `dws history`, 'before TIME' undoes that change too.
    """
    if (to is None) == (not version):
        raise click.UsageError("pass either --to TIME, such as --to 10m, or --version V")
    if version and prefix.endswith("/"):
        raise click.UsageError(f"--version requires one page, but {prefix} is a folder")
    trees.check_name_or_prefix(prefix, is_prefix=True)
    trees.reject_tenancy_history([prefix])
    if version or not is_releases_folder(prefix):
        check_changeable(prefix)
    if not (yes or dry_run):
        prompts.require_terminal("undo")
    with session.client() as client:
        if to is None:
            return _to_version(session, client, prefix, version, allow_public, yes=yes, dry_run=dry_run)
        return _to_time(session, client, prefix, to, allow_public, yes=yes, dry_run=dry_run)


def _to_time(
    session: Session, client: "Client", target: str, to: float, allow_public: bool, *, yes: bool,
    dry_run: bool,
) -> int:  # fmt: skip
    asks, plan = not (yes or dry_run), None
    if asks or dry_run:
        with ProgressBar("find the changes"):
            result = plan = client.undo(target, to, dry_run=True, allow_public=allow_public)
        _show_plan(session, target, to, plan, asks=asks)
        if asks and plan.changes and not prompts.confirm("make these changes?"):
            return exits.FAILED
    if plan is None or asks:
        plan, result = _apply(session, client, target, to, plan, allow_public)
    document: dict[str, object] = {"to": moment_text(to), "skipped": plan.skipped} | _notes_json(result)
    if not plan.changes:
        if not target.endswith("/"):
            released.note_deployed_file(client, target)
        changes = command_text(session, "history", target)
        text = f"nothing to undo: {target} is as it was at {moment_text(to)}; `{changes}` lists its changes"
        return _finish(session, document, [], dry_run, text)
    if dry_run:
        return _finish(session, document, plan.changes, dry_run, "this was a dry run; nothing was changed")
    if result.changes != plan.changes:
        output.warn("another client made changes after the preview, and those were undone too")
    output.warn_of_each(each for each in result.warnings if each not in plan.warnings)
    if not any(kind_of(each.name) in RELEASES for each in result.changes):
        released.warn_if_hidden(client, (each.name for each in result.changes))
    text = f"brought {target} back to {moment_text(to)}"
    if result.left:
        text += f", except for {output.pages_text(len(result.left))}"
    reverse = undo_command(session, target, result.started_at)
    return _finish(session, document, result.changes, dry_run, text, reverse)


def _notes_json(result: UndoResult) -> dict[str, object]:
    return {"left": result.left, "warnings": result.warnings, "changed_settings": result.changed_settings}


def _show_plan(session: Session, target: str, to: float, plan: UndoResult, *, asks: bool) -> None:
    output.warn_of_no_history(plan.skipped)
    if plan.changes:
        heading = f"to bring {target} back to {moment_text(to)}:"
        prompts.preview(session, [heading, *_preview(plan.changes)], asks=asks)
    output.warn_of_each([*plan.warnings, *plan.changed_settings])


def _apply(
    session: Session, client: "Client", target: str, to: float, shown: UndoResult | None, allow_public: bool
) -> tuple[UndoResult, UndoResult]:
    """Make the changes, and show their plan unless one was `shown`. Return that plan, and the result."""

    def show(plan: UndoResult) -> None:
        nonlocal shown
        if shown is None:
            _show_plan(session, target, to, shown := plan, asks=False)

    # An empty plan only finishes the record of an interrupted change, and nobody has confirmed anything else.
    expected = shown.changes if shown and not shown.changes else None
    try:
        with ProgressBar("undo") as bar:
            result = client.undo(
                target, to, on_progress=bar, expected=expected, allow_public=allow_public, on_plan=show
            )
    except BaseException as error:
        if shown and shown.changes and not isinstance(error, Busy):
            resume, reverse = (undo_command(session, target, at) for at in (to, shown.started_at))
            output.say("dws: the undo did not finish, and may have changed some pages")
            output.say(f"to resume it: {output.printable(resume)}{' --allow-public' * allow_public}")
            output.say(f"to reverse it, now or after resuming: {output.printable(reverse)}")
        raise
    return shown or result, result


def _to_version(
    session: Session, client: "Client", name: str, version: int, allow_public: bool, *, yes: bool,
    dry_run: bool,
) -> int:  # fmt: skip
    found, asks = client.find_version(name, version), not (yes or dry_run)
    wanted = f"version {format_version(version)} of {name}"
    if found is None or found.record is None:
        raise exits.NotInHistory(f"there is no {wanted}")
    document: dict[str, object] = {"to": None, "skipped": []}
    if found.revision.is_current:
        return _finish(session, document, [], dry_run, f"nothing to undo: {wanted} is the current one")
    client.restore_version(name, version, dry_run=True, allow_public=allow_public)
    change = UndoChange(name, version, found.current, found.record.size)
    old = format_version(found.current)
    replaced = f", in place of version {old}" if found.current else ""
    size = output.bytes_text(change.size_bytes)
    prompts.preview(
        session, [f"{change.kind} {name} to version {format_version(version)}, {size}{replaced}"], asks=asks
    )
    if dry_run:
        return _finish(session, document, [change], dry_run, "this was a dry run; nothing was changed")
    if asks and not prompts.confirm("make this change?"):
        return exits.FAILED
    client.restore_version(name, version, allow_public=allow_public)
    released.warn_if_hidden(client, [name])
    words = ("undo", name, "--version", old) if found.current else ("rm", name)
    reverse = command_text(session, *words)
    return _finish(session, document, [change], dry_run, f"{wanted} is current again", reverse)


def _preview(changes: Sequence[UndoChange]) -> Iterator[str]:
    """Yield the counts and first names of each kind of change. Release files are summarized per site."""
    sites: dict[str, list[UndoChange]] = {}
    kinds: dict[UndoKind, list[UndoChange]] = {kind: [] for kind in UndoKind}
    for each in changes:
        is_release = kind_of(each.name) in RELEASES
        (sites.setdefault(site_of(each.name), []) if is_release else kinds[each.kind]).append(each)
    for kind, some in kinds.items():
        if some:
            yield f"{kind} {output.pages_text(len(some))} ({_size_text(some)}) {_MEANINGS[kind]}"
            yield from first_lines((each.name for each in some), len(some))
    if sites:
        yield f"change the releases of {output.counted(len(sites), 'site')}"
        yield from first_lines((_site_text(*each) for each in sites.items()), len(sites))


def _site_text(site: str, changes: Sequence[UndoChange]) -> str:
    state = next((each.kind for each in changes if is_state(each.name)), None)
    effect = {None: "repair its releases", UndoKind.REMOVE: "remove all its releases"}.get(
        state, "go back to its releases of that time"
    )
    files = [each for each in changes if not is_state(each.name)]
    back, gone = [it for it in files if it.version], [it for it in files if not it.version]
    amounts = [f"{verb} {_size_text(some)}" for verb, some in (("restores", back), ("removes", gone)) if some]
    return f"{site}/: {effect}" + (f" ({', '.join(amounts)})" if amounts else "")


def _size_text(changes: Sequence[UndoChange]) -> str:
    return output.bytes_text(sum(each.size_bytes for each in changes))


def _finish(
    session: Session, document: dict[str, object], changes: Sequence[UndoChange], dry_run: bool, text: str,
    reverse: str | None = None,
) -> int:  # fmt: skip
    """Print the outcome. `reverse` is the command that reverses the changes, if any were made."""
    if session.json:
        listed = list(map(_change_json, changes))
        output.emit_json(document | {"dry_run": dry_run, "reverse": reverse, "changes": listed})
    output.say(output.printable(text))
    if reverse:
        output.say(f"to reverse this: {output.printable(reverse)}")
    return exits.FAILED if document.get("left") else exits.OK


def _change_json(change: UndoChange) -> dict[str, object]:
    return {
        "name": change.name,
        "action": change.kind.value,
        "version": format_version(change.version) if change.version else None,
        "replaces": format_version(change.current) if change.current else None,
        "size": change.size_bytes,
    }
