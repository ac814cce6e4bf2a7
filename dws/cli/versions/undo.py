"""The `dws undo` command, which brings a page or folder back to an earlier time or version."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

import click
from msgspec import Struct

from dws.bulk.record import Busy
from dws.bulk.undo.calls import run_restore, run_undo
from dws.bulk.undo.plan import UndoChange, UndoKind
from dws.bulk.undo.survey import UndoReport
from dws.cli import exits, output, prompts, released, times, trees
from dws.cli.help_layout import examples
from dws.cli.history_text import NAMES_SHOWN, command_text, first_lines, undo_command
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.hazards import ALLOW_SECRET, Consent
from dws.primitives.printable import shell_word
from dws.protocol.names import (
    RELEASES,
    check_changeable,
    format_version,
    is_releases_folder,
    kind_of,
    site_of,
)
from dws.protocol.releases import is_state
from dws.sdk.client import Client
from dws.sdk.version_calls import find_by_id
from dws.settings.moments import moment_text

_MEANINGS: Final = {
    UndoKind.RESTORE: "removed since then",
    UndoKind.REVERT: "replaced since then",
    UndoKind.REMOVE: "added since then",
    UndoKind.RELIST: "deleted by S3 version id since then",
}


@examples("""
  dws undo /shop/ --to 10min                     bring /shop/ back to ten minutes ago
  dws undo /shop/ --to 'yesterday 18:00' --dry-run
  dws undo /shop/ --to 'before 2026-12-24T18:03:07.250113+01:00'
  dws undo /shop/prices.csv --version 3.17       make one version current again
""")
@click.command()
@click.argument("prefix")
@click.option("--to", metavar="TIME", type=times.moment, help=f"The time to go back to, {times.EXAMPLES}.")
@click.option("--version", metavar="V", callback=times.version, help="The version of one file to go back to.")
@prompts.allow_public_option
@prompts.allow_secret_option
@prompts.allow_unseen_option
@prompts.yes_option
@prompts.dry_run_option
@client_command
def undo(
    session: Session, /, prefix: str, to: float | None, version: str, allow_public: bool, allow_unseen: bool,
    allow_secret: tuple[str, ...], yes: bool, dry_run: bool,
) -> int:  # fmt: skip
    """Bring a file or folder back to an earlier time.

    Files that were removed or replaced since then come back, and files that were added are removed. A site
    gets its releases back too. The bucket must keep a history: see `dws bucket set --history`.

    It shows the changes and asks first. No content is transferred. The changes are made in atomic batches, so
    an interrupted undo can be resumed, and an undo can itself be undone.

    A file whose old version is gone or has no live copy stays as it is, and the exit code is 1.

    Without a zone, TIME is local time. With a time from `dws history`, 'before TIME' undoes that change too.
    """
    if (to is None) == (not version):
        raise click.UsageError("pass either --to TIME, such as --to 10min, or --version V")
    if version and prefix.endswith("/"):
        raise click.UsageError(f"--version requires one file, but {prefix} is a folder")
    trees.check_name_or_prefix(prefix, is_prefix=True)
    trees.reject_tenancy_history([prefix])
    if version or not is_releases_folder(prefix):
        check_changeable(prefix)
    asks = prompts.must_ask("undo", unless=yes or dry_run)
    with session.client() as client:

        def run(consent: Consent) -> int:
            if to is None:
                return _to_version(session, client, prefix, version, consent, asks=asks, dry_run=dry_run)
            return _to_time(session, client, prefix, to, consent, asks=asks, dry_run=dry_run)

        given = Consent.of(allow_secret, allow_public=allow_public, allow_unseen=allow_unseen)
        return prompts.with_consent(run, given, may_ask=asks)


def _to_time(
    session: Session, client: Client, target: str, to: float, consent: Consent, *, asks: bool, dry_run: bool
) -> int:
    plan = None
    if asks or dry_run:
        with ProgressBar("find the changes"):
            result = plan = client.internal.run(run_undo, target, to, dry_run=True, consent=consent)
        _show_plan(session, target, to, plan, asks=asks)
        if asks and plan.changes:
            prompts.confirm_or_exit("make these changes?")
    if plan is None or asks:
        plan, result = _apply(session, client, target, to, plan, consent)
    document: dict[str, object] = {"to": moment_text(to), "skipped": plan.skipped} | _notes_json(result)
    if not plan.changes:
        if not target.endswith("/"):
            released.note_deployed_file(client, target)
        changes = command_text(session, "history", target)
        text = f"nothing to undo: {target} is as it was at {moment_text(to)}; `{changes}` lists its changes"
        return _finish(session, document, [], dry_run, text)
    if dry_run:
        return _finish(session, document, plan.changes, dry_run, "this was a dry run; nothing was changed")
    output.warn_of_each(each for each in result.warnings if each not in plan.warnings)
    text = f"brought {target} back to {moment_text(to)}"
    if result.left:
        text += f", except for {output.pages_text(len(result.left))}"
    reverse = undo_command(session, target, result.started_at)
    return _finish(session, document, result.changes, dry_run, text, reverse)


def _notes_json(result: UndoReport) -> dict[str, object]:
    return {"left": result.left, "warnings": result.warnings, "changed_settings": result.changed_settings}


def _show_plan(session: Session, target: str, to: float, plan: UndoReport, *, asks: bool) -> None:
    output.warn_of_no_history(plan.skipped)
    if plan.changes:
        heading = f"to bring {target} back to {moment_text(to)}:"
        prompts.preview(session, [heading, *_preview(plan.changes)], asks=asks)
    output.warn_of_each([*plan.warnings, *plan.changed_settings])
    if plan.changed_settings:
        command = command_text(session, "access-key", "revoke", "NAME", "--dry-run")
        output.say(f"if a stolen key made such changes, `{command}` shows how to reverse them")


def _apply(
    session: Session, client: Client, target: str, to: float, shown: UndoReport | None,
    consent: Consent,
) -> tuple[UndoReport, UndoReport]:  # fmt: skip
    """Make the changes, and show their plan unless one was `shown`. Return that plan, and the result."""
    has_begun = False

    def show(plan: UndoReport) -> None:
        nonlocal shown, has_begun
        has_begun = True
        if shown is None:
            _show_plan(session, target, to, shown := plan, asks=False)

    expected = shown.changes if shown else None
    try:
        with ProgressBar("undo") as bar:
            result = client.internal.run(
                run_undo, target, to, on_progress=bar, expected=expected, on_plan=show, consent=consent
            )
    except BaseException as error:
        if has_begun and shown and shown.changes and not isinstance(error, Busy):
            resume, reverse = (undo_command(session, target, at) for at in (to, shown.started_at))
            output.say("dws: the undo did not finish, and may have changed some files")
            flags = "".join(f" --{it.replace('_', '-')}" for it in sorted(consent.options - {ALLOW_SECRET}))
            flags += "".join(f" --allow-secret {shell_word(it)}" for it in sorted(consent.secrets))
            output.say(f"to resume it: {output.printable(resume)}{flags}")
            output.say(f"to reverse it, now or after resuming: {output.printable(reverse)}")
        raise
    return shown or result, result


def _to_version(
    session: Session, client: Client, name: str, version_id: str, consent: Consent, *, asks: bool,
    dry_run: bool,
) -> int:  # fmt: skip
    found = client.internal.run(find_by_id, name, version_id)
    wanted = f"version {version_id} of {name}"
    if found is None or found.record is None:
        raise exits.NotInHistory(f"there is no {wanted}")
    document: dict[str, object] = {"to": None, "skipped": []}
    if found.revision.is_current:
        return _finish(session, document, [], dry_run, f"nothing to undo: {wanted} is the current one")
    version = found.version
    client.internal.run(run_restore, name, version, consent, dry_run=True)
    change = UndoChange(name, version, found.current, found.record.size)
    old = format_version(found.current)
    replaced = f", in place of version {old}" if found.current else ""
    size = output.bytes_text(change.size_bytes)
    prompts.preview(
        session, [f"{change.kind} {name} to version {format_version(version)}, {size}{replaced}"], asks=asks
    )
    if dry_run:
        return _finish(session, document, [change], dry_run, "this was a dry run; nothing was changed")
    if asks:
        prompts.confirm_or_exit("make this change?")
    client.internal.run(run_restore, name, version, consent)
    words = ("undo", name, "--version", old) if found.current else ("rm", name)
    reverse = command_text(session, *words)
    return _finish(session, document, [change], dry_run, f"{wanted} is current again", reverse)


class _Total(Struct):
    """The number, the size and the first names of some changes."""

    count: int = 0
    size_bytes: int = 0
    names: list[str] = []

    def add(self, change: UndoChange) -> None:
        self.count += 1
        self.size_bytes += change.size_bytes
        if self.count <= NAMES_SHOWN:
            self.names.append(change.name)


class _SiteTotal(Struct):
    """The change of a site's release state, and the bytes that the undo "restores" and "removes" there."""

    state: UndoKind | None = None
    sizes: dict[str, int] = {}

    def add(self, change: UndoChange) -> None:
        if is_state(change.name):
            self.state = change.kind
        else:
            verb = "restores" if change.version else "removes"
            self.sizes[verb] = self.sizes.get(verb, 0) + change.size_bytes


def _preview(changes: Iterable[UndoChange]) -> Iterator[str]:
    """Yield the counts and first names of each kind of change. Release files are summarized per site."""
    sites, kinds = defaultdict[str, _SiteTotal](_SiteTotal), {kind: _Total() for kind in UndoKind}
    for each in changes:
        (sites[site_of(each.name)] if kind_of(each.name) in RELEASES else kinds[each.kind]).add(each)
    for kind, total in kinds.items():
        if total.count:
            size = output.bytes_text(total.size_bytes)
            yield f"{kind} {output.pages_text(total.count)} ({size}) {_MEANINGS[kind]}"
            yield from first_lines(total.names, total.count)
    if sites:
        yield f"change the releases of {output.counted(len(sites), 'site')}"
        yield from first_lines((_site_text(*each) for each in sites.items()), len(sites))


def _site_text(site: str, total: _SiteTotal) -> str:
    effect = {None: "repair its releases", UndoKind.REMOVE: "remove all its releases"}.get(
        total.state, "go back to its releases of that time"
    )
    verbs = (it for it in ("restores", "removes") if it in total.sizes)
    amounts = [f"{verb} {output.bytes_text(total.sizes[verb])}" for verb in verbs]
    return f"{site}/: {effect}" + (f" ({', '.join(amounts)})" if amounts else "")


def _finish(
    session: Session, document: dict[str, object], changes: Iterable[UndoChange], dry_run: bool, text: str,
    reverse: str | None = None,
) -> int:  # fmt: skip
    """Print the outcome. `reverse` is the command that reverses the changes, if any were made."""
    if session.json:
        listed = map(_change_json, changes)
        output.emit_json_object(document | {"dry_run": dry_run, "reverse": reverse, "changes": listed})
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
