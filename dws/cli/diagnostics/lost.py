"""The `dws lost` commands, for files of which no web server has a copy."""

import click

from dws.bulk.executor import execute
from dws.bulk.losses import Acceptance, Loss, each_lost, loss_of
from dws.cli import exits, output, prompts, trees
from dws.cli.history_text import first_lines
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.protocol.messages import PageVersion
from dws.protocol.names import format_version
from dws.runtime.spill import SpilledList

_target = click.argument("target", metavar="[NAME]", default="/")


@click.group(epilog="\b\nExamples:\n  dws lost ls\n  dws lost accept\n")
def lost() -> None:
    """List the files that have no copy left, and accept their loss.

    A file whose web server is only down is not lost.
    """


@lost.command(epilog="\b\nExamples:\n  dws lost ls\n  dws lost ls /photos/ --json\n")
@_target
@client_command
def ls(session: Session, /, target: str) -> None:
    """List the lost files, earlier versions and internal records, or only those of a file or folder."""
    trees.check_name_or_prefix(target, is_prefix=True)
    rows = SpilledList(list[tuple[str, str, int, str]])

    def take(page: PageVersion, now: float) -> None:
        size_bytes = page.record.size if page.record else 0
        rows.append((loss_of(page), format_version(page.version), size_bytes, page.name))

    with session.client() as client, ProgressBar("find the lost files"):
        client._complete(each_lost, target, take)
    if session.json:
        output.emit_json_list(dict(zip(("kind", "version", "size", "name"), it, strict=True)) for it in rows)
        return
    for kind, version, size_bytes, name in rows:
        output.data(
            output.printable(f"{kind:15}  {version:>10}  {output.bytes_text(size_bytes):>10}  {name}")
        )
    if not rows:
        output.say(output.printable(f"nothing is lost in {target}"))


@lost.command(epilog="\b\nExamples:\n  dws lost accept\n  dws lost accept /photos/ --yes\n")
@_target
@prompts.yes_option
@prompts.dry_run_option
@client_command
def accept(session: Session, /, target: str, yes: bool, dry_run: bool) -> int:
    """Remove what `dws lost ls` shows from the catalog. This needs the admin role.

    Intact earlier versions stay in the history. Lost rule files, such as _headers, and lost parts of releases
    stay too, because removing them could publish something. So do the key and the schedule of backups, which
    you must set again. The exit code is then 1.
    """
    trees.check_name_or_prefix(target, is_prefix=True)
    asks = not (yes or dry_run)
    if asks:
        prompts.require_terminal("lost accept")
    plan = Acceptance(target, is_tunneled=bool(session.gateway))
    plan.warn = output.warn
    with session.client() as client:
        with ProgressBar("find the lost files"):
            client._complete(each_lost, target, plan.add)
        client._complete(plan.check_allowed)
        prompts.preview(session, first_lines(plan.files, len(plan.files)), asks=asks)
        if plan.edits and not dry_run:
            if asks and not prompts.confirm(f"accept the loss of {plan.summary}? This cannot be undone"):
                return exits.FAILED
            with ProgressBar("accept the losses"):
                client._complete(execute, plan)
    _report(session, plan, dry_run)
    return exits.FAILED if plan.left else exits.OK


def _report(session: Session, plan: Acceptance, dry_run: bool) -> None:
    document = {
        "dry_run": dry_run, "files": iter(plan.files), "versions": plan.counts[Loss.VERSION],
        "records": plan.counts[Loss.RECORD], "locked": plan.locked, "left": sorted(plan.left),
    }  # fmt: skip
    text = f"{'would accept' if dry_run else 'accepted'} the loss of {plan.summary}"
    if session.json:
        output.emit_json_object(document)
    else:
        output.data(text if plan.edits else "there is no loss that can be accepted")
    if plan.locked:
        output.warn(f"Object Lock keeps {output.counted(plan.locked, 'lost version')} in the history")
    for reason in sorted(plan.left):
        output.say(output.printable(f"dws: error: {reason}"))
