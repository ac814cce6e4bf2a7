"""The `dws bulk` commands, for changes of many files that have not finished."""

import click

from dws.cli import output
from dws.cli.session import Session, client_command
from dws.doctor.surveys import change_document


@click.group(epilog="\b\nExamples:\n  dws bulk ls\n  dws bulk abandon 3fa85f6457\n")
def bulk() -> None:
    """List and abandon unfinished changes of many files.

    These are restores, undos, moves, mirrors and removals. To continue one, run its command again.
    """


@bulk.command(epilog="\b\nExamples:\n  dws bulk ls\n")
@client_command
def ls(session: Session, /) -> None:
    """List the running and interrupted changes, with the commands that continue them."""
    with session.client() as client:
        changes = client.bulk_changes()
    rows = (
        (
            it.id, it.kind, "running" if it.is_running else "interrupted", ", ".join(it.prefixes),
            output.time_text(it.started_at), it.by, it.command or "-",
        )
        for it in changes
    )  # fmt: skip
    headings = ("ID", "KIND", "STATE", "CHANGES", "STARTED", "BY", "COMMAND")
    session.print_list(map(change_document, changes), headings, rows, "there are no unfinished changes")


@bulk.command(epilog="\b\nExamples:\n  dws bulk abandon 3fa85f6457\n")
@click.argument("change_id", metavar="ID")
@client_command
def abandon(session: Session, /, change_id: str) -> None:
    """Give up an unfinished change. A running one stops within seconds.

    What it has already done is not reversed; `dws undo` does that.
    """
    with session.client() as client:
        change = client.abandon_bulk_change(change_id)
    text = f"abandoned the {change.kind} of {', '.join(change.prefixes)}; what it has done is not reversed"
    session.print_result(change_document(change), output.printable(text))
