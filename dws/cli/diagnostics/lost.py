"""The `dws lost` commands, for files of which no web server has a copy."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import NamedTuple

import click

from dws.access.losses import reason_to_stay
from dws.bulk.executor import execute
from dws.bulk.losses import Acceptance, Loss, each_lost, loss_of
from dws.cli import exits, output, prompts, trees
from dws.cli.history_text import first_lines
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.deploy.site import Site
from dws.errors import DwsError
from dws.protocol.messages import PageVersion
from dws.protocol.names import format_version, site_of
from dws.protocol.releases import is_blob, is_state
from dws.runtime.spill import SpilledList
from dws.sdk.client import Client

_target = click.argument("target", metavar="[NAME]", default="/")


class _Row(NamedTuple):
    """A lost version.

    Attributes:
        site: The deployed site whose releases need this version, or "".
        files: The files of that site's active release that have this content.
    """

    kind: str
    version: str
    size: int
    name: str
    site: str
    files: tuple[str, ...] = ()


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
    rows = SpilledList(list[_Row])

    def take(page: PageVersion, now: float) -> None:
        size_bytes = page.record.size if page.record else 0
        is_of_site = page.revision.is_current and (is_blob(page.name) or is_state(page.name))
        site = f"{site_of(page.name)}/" if is_of_site else ""
        rows.append(_Row(loss_of(page), format_version(page.version), size_bytes, page.name, site))

    with session.client() as client, ProgressBar("find the lost files"):
        client.internal.run(each_lost, target, take)
        rows = SpilledList(list[_Row]).extend(_with_site_files(client, rows))
    if session.json:
        output.emit_json_list(it._asdict() for it in rows)
        return
    for kind, version, size_bytes, name, _, _ in rows:
        output.data(
            output.printable(f"{kind:15}  {version:>14}  {output.bytes_text(size_bytes):>10}  {name}")
        )
    for site, group in groupby((it for it in rows if it.site), lambda it: it.site):
        _explain_site(site, group)
    if not rows:
        output.say(output.printable(f"nothing is lost in {target}"))


def _with_site_files(client: Client, rows: Iterable[_Row]) -> Iterator[_Row]:
    """Fill in the `files` of each row. Only one site's list of files is in memory at a time."""
    site, names = "", dict[str, list[str]]()
    for row in rows:
        if row.site and row.site != site:
            site, names = row.site, {}
            try:
                for file in Site(client, site).files():
                    names.setdefault(file.page, []).append(site + file.path[1:])
            except DwsError as error:
                output.warn(output.printable(f"cannot tell which files of the site {site} are lost: {error}"))
        yield row._replace(files=tuple(names.get(row.name, ()))) if row.site else row


def _explain_site(site: str, rows: Iterable[_Row]) -> None:
    """Print the names of a site's lost files, and how to repair the site."""
    files, other_remedy = list[str](), ""
    for row in rows:
        files += row.files
        if not row.files:
            other_remedy = reason_to_stay(row.name)
    if files:
        heading = f"the site {site} has lost these files; to repair it, deploy the same files again:"
        for line in (heading, *first_lines(sorted(files), len(files))):
            output.say(output.printable(line))
    if other_remedy:
        output.say(output.printable(other_remedy))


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
    asks = prompts.must_ask("lost accept", unless=yes or dry_run)
    plan = Acceptance(target, is_tunneled=bool(session.gateway))
    plan.warn = output.warn
    with session.client() as client:
        with ProgressBar("find the lost files"):
            client.internal.run(each_lost, target, plan.add)
        client.internal.run(plan.check_allowed)
        prompts.preview(session, first_lines(plan.files, len(plan.files)), asks=asks)
        if plan.edits and not dry_run:
            if asks:
                prompts.confirm_or_exit(f"accept the loss of {plan.summary}? This cannot be undone")
            with ProgressBar("accept the losses"):
                client.internal.run(execute, plan)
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
