"""The `dws mv` command."""

from posixpath import basename, dirname, join

import click

from dws.bulk.edits import size_of
from dws.bulk.executor import execute
from dws.bulk.moves.plan import Plan, plan_move
from dws.bulk.moves.rules import Move, NeedsOption, Option
from dws.bulk.record import Busy
from dws.bulk.uploads import withheld_unless_named
from dws.cli import exits, output, prompts, trees
from dws.cli.files import name_hints
from dws.cli.help_layout import examples
from dws.cli.history_text import command_text
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.errors import BadName, NotAllowed, NotFound, Refused
from dws.hazards import Consent
from dws.sdk.calls import ClientCalls
from dws.sdk.client import Client


@examples("""
  dws mv /shop/a.pdf /shop/b.pdf    rename a file
  dws mv /shop/a.pdf /shop/old/     move a file into a folder
  dws mv /shop/img /shop/photos     rename a folder
  dws mv /shop/img /shop/old/       move a folder to /shop/old/img
""")
@click.command(context_settings={"allow_extra_args": True})
@click.argument("source")
@click.argument("target")
@click.option("--merge", is_flag=True, help="Add to an existing folder.")
@click.option("--across-buckets", is_flag=True, help="Allow a target in another bucket.")
@prompts.allow_public_option
@prompts.allow_secret_option
@prompts.allow_unseen_option
@click.option("--dry-run", is_flag=True, help="Check the move, but change nothing.")
@client_command
def mv(
    session: Session, /, source: str, target: str, dry_run: bool, allow_secret: tuple[str, ...], **flags: bool
) -> None:
    """Rename or move a file or a folder.

    TARGET is the new name. If only TARGET ends with a slash, SOURCE moves into that folder. The content stays
    on the web servers, and no file is ever replaced.
    """
    if extra := click.get_current_context().args:
        example = command_text(session, "mv", source, extra[-1].rstrip("/") + "/", *name_hints.given_flags())
        raise click.UsageError(output.printable(f"mv takes one source; run it for each, as in `{example}`"))
    if source.startswith("/") and target.strip(".") and "/" not in target:
        meant = join(dirname(source.rstrip("/")), target)
        raise BadName(output.printable(f"file name {target!r}: must start with '/'; did you mean {meant}?"))
    if "\r" not in source:
        trees.check_typed_target(target)
    for name in (source, target):
        trees.check_name_or_prefix(name, is_prefix=True)
    with session.client() as client:
        move = Move(*_full_names(client, source, target), [option for option in Option if flags.pop(option)])
        plan = prompts.with_consent(
            lambda consent: _plan(session, client, move._replace(consent=consent)),
            Consent.of(allow_secret, **flags), may_ask=not (dry_run or session.json),
        )  # fmt: skip
        output.warn_of_each(plan.warnings)
        if not dry_run:
            client.internal.run(_run, plan)
        if not move.is_folder and withheld_unless_named(client.internal.config(), [move.target]):
            advice = "to publish it, upload it with `dws put --include-hidden`"
            output.warn(f"visitors do not get the hidden file {move.target}; {advice}")
    document = {"source": move.source, "target": move.target, "moved": plan.count, "dry_run": dry_run}
    text = f"{output.pages_text(plan.count)} from {move.source} to {move.target}"
    session.print_result(document, output.printable(f"{'would move' if dry_run else 'moved'} {text}"))


def _full_names(client: Client, source: str, target: str) -> tuple[str, str]:
    """Return the old and the new name, with trailing slashes if they are folders."""
    if not source.endswith("/"):
        if target.endswith("/"):
            target += basename(source)
        if any(client.stat([source])):
            return source, target
    return source.removesuffix("/") + "/", target.removesuffix("/") + "/"


def _plan(session: Session, client: Client, move: Move) -> Plan:
    try:
        with ProgressBar("check the files") as bar:
            return client.internal.run(plan_move, move, on_file=lambda *_: bar.advance())
    except NeedsOption as error:
        advice = f"to move it anyway, pass {error.option.flag}"
        if error.option is Option.MERGE and move.is_folder:
            advice += f", or name {move.target}{basename(move.source[:-1])} to move the folder itself there"
        raise Refused(f"{error}; {advice}") from None
    except NotFound as error:
        advice = name_hints.advice(session, client, move.source.removesuffix("/"))
        raise exits.ExplainedNotFound(output.printable(f"{error}; {advice}")) from None


async def _run(client: ClientCalls, plan: Plan) -> None:
    try:
        with ProgressBar("move", len(plan.edits), plan.size_bytes) as bar:
            plan.warn = bar.warn
            await execute(client, plan, lambda batch: bar.advance(len(batch), size_of(batch)))
    except (Busy, NotAllowed):
        raise
    except BaseException:
        output.say("the move may be incomplete, but nothing is lost; to finish it, run it again with --merge")
        raise
