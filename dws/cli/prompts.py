"""The options, previews and questions of the commands that ask before they change something."""

import errno
import sys
from collections.abc import Callable, Iterable
from functools import partial
from typing import ParamSpec, TypeVar, cast

import click

from dws.cli import exits, output
from dws.cli.local_path import PATH_TEXT
from dws.cli.session import Session
from dws.hazards import ALLOW_SECRET, Confirm, Consent, Hazard, confirming, require_accepted
from patterns.zeromq.portable import is_foreground_job

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

yes_option = click.option("-y", "--yes", is_flag=True, help="Do not prompt for confirmation.")
allow_public_option = click.option(
    "--allow-public", is_flag=True, help="Go on even if more people can then read protected content."
)
allow_losses_option = click.option(
    "--allow-losses", is_flag=True, help="Go on even if that replaces edits, or takes files off a site."
)
allow_secret_option = click.option(
    "--allow-secret", metavar="PATH", multiple=True, type=PATH_TEXT,
    help="Publish this file, although it looks like a secret. Repeatable.",
)  # fmt: skip
allow_unseen_option = click.option(
    "--allow-unseen", is_flag=True, help="Change stored files, although visitors get a deployed release."
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would be done, and change nothing.")


def has_terminal() -> bool:
    """Return True if stdin is a terminal, so that the user can be prompted."""
    return sys.stdin.isatty()


def is_interactive() -> bool:
    """Return True if a user can answer a prompt: no stream is redirected, and this is a foreground job.

    Scripts inherit the terminal too, so checking only that stdin is a terminal would make them hang.
    """
    if not all(stream and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr)):
        return False
    try:
        return is_foreground_job(sys.stdin.fileno())
    except OSError as error:
        return error.errno == errno.ENOTTY  # not the controlling terminal, so a read cannot suspend the job


def require_terminal(what: str) -> None:
    """Raise UsageError if nobody can be asked to confirm `what`."""
    if not has_terminal():
        raise click.UsageError(f"{what} needs confirmation, but stdin is not a terminal; pass --yes")


def must_ask(what: str, *, unless: bool) -> bool:
    """Return whether the user must confirm `what`. Raise UsageError if nobody can be asked."""
    if not unless:
        require_terminal(what)
    return not unless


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


def confirm_or_exit(question: str, if_declined: str = "nothing was changed") -> None:
    """Ask for a yes. Any other answer ends the command with exit code 1."""
    if not confirm(question, if_declined):
        raise click.exceptions.Exit(exits.FAILED)


def with_consent(change: Callable[[Consent], _Result], consent: Consent, *, may_ask: bool = True) -> _Result:
    """Make a change. If it is refused as unsafe, ask an interactive user, and repeat it on a yes."""
    return confirming(change, consent, confirmation(may_ask=may_ask))


def require_consent(hazards: Iterable[Hazard], *, may_ask: bool = True, **options: bool) -> None:
    """Raise Unsafe unless the options or an interactive user accept every hazard."""
    with_consent(partial(require_accepted, list(hazards)), Consent.of((), **options), may_ask=may_ask)


def asking(method: Callable[_Arguments, _Result], *, may_ask: bool = True) -> Callable[_Arguments, _Result]:
    """Wrap a client method like `with_consent`. A yes adds to the method's `allow_` arguments."""

    def call(*arguments: _Arguments.args, **options: _Arguments.kwargs) -> _Result:
        def attempt(agreed: Consent) -> _Result:
            given = cast(Iterable[str], options.get(ALLOW_SECRET, ()))
            options.update(
                {it: [*given, *agreed.secrets] if it == ALLOW_SECRET else True for it in agreed.options}
            )
            return method(*arguments, **options)

        return with_consent(attempt, Consent(), may_ask=may_ask)

    return call


def confirmation(*, may_ask: bool, before_asking: Callable[[], None] = lambda: None) -> Confirm | None:
    """Return a function that asks the user about hazards, or None in a script."""

    def confirm(sentences: list[str]) -> bool:
        before_asking()
        output.warn_of_each(sentences)
        try:
            return ask("continue anyway?")
        except click.Abort:
            return False  # so that the change cleans up, as after any refusal

    return confirm if may_ask and is_interactive() else None


def preview(session: Session, lines: Iterable[str], *, asks: bool) -> None:
    """Print what a command will do. With --json, it goes to stderr, and only if the user must confirm it."""
    if asks or not session.json:
        for line in lines:
            (output.say if session.json else output.data)(output.printable(line))
