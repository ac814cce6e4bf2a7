"""The options, previews and questions of the commands that ask before they change something."""

import sys
from collections.abc import Iterable

import click

from dws.cli import output
from dws.cli.session import Session

yes_option = click.option("-y", "--yes", is_flag=True, help="Do not prompt for confirmation.")
dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would be done, and change nothing.")


def has_terminal() -> bool:
    """Return True if stdin is a terminal, so that the user can be prompted."""
    return sys.stdin.isatty()


def require_terminal(what: str) -> None:
    """Raise UsageError if nobody can be asked to confirm `what`."""
    if not has_terminal():
        raise click.UsageError(f"{what} needs confirmation, but stdin is not a terminal; pass --yes")


def ask(question: str) -> bool:
    """Ask for a yes or no. The question starts with the address of the cluster that it concerns."""
    context = click.get_current_context(silent=True)
    if session := context and context.find_object(Session):
        question = f"[{session.flags.get('serve.data') or session.address}] {question}"
    return click.confirm(output.printable(question), err=True)


def confirm(question: str, if_declined: str = "nothing was changed") -> bool:
    if ask(question):
        return True
    output.say(if_declined)
    return False


def preview(session: Session, lines: Iterable[str], *, asks: bool) -> None:
    """Print what a command will do. With --json, it goes to stderr, and only if the user must confirm it."""
    if asks or not session.json:
        for line in lines:
            (output.say if session.json else output.data)(output.printable(line))
