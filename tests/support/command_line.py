"""The parent context for tests that parse or inspect a subcommand directly."""

import click


def root_context(program: click.Group) -> click.Context:
    """Return a context with the program's settings, as in a real run.

    click builds a command's help option only once. If the command's first context lacks these settings, `-h`
    stops working for all later tests.
    """
    return click.Context(program, info_name=program.name, **program.context_settings)
