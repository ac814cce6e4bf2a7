"""Long lists of options in --help are grouped, and grouping loses no option."""

import re
from collections.abc import Iterator

import click
import pytest

from dws.cli.help_layout import grouped
from dws.cli.program import program
from loadgen.cli import cli as loadgen
from tests.support.command_line import root_context


def contexts(context: click.Context) -> Iterator[click.Context]:
    if isinstance(group := context.command, click.Group):
        for name in group.list_commands(context):
            yield from contexts(click.Context(group.get_command(context, name), context, name))
    else:
        yield context


def listed(context: click.Context) -> dict[str, list[str]]:
    """Return the flags under each heading of the help."""
    formatter = context.make_formatter()
    context.command.format_options(context, formatter)
    sections = re.findall(r"^(\S.*):\n((?: .*\n|\n)+)", formatter.getvalue(), re.M)
    return {heading: re.findall(r"^  (?:-\w, )?(-[\w-]+)", rows, re.M) for heading, rows in sections}


def test_an_option_is_listed_in_the_first_group_that_names_it() -> None:
    params = [click.Option([f"--{name}"], hidden=name == "d") for name in "abcd"]
    command = grouped("--c", {"Some": "--c --b --d", "Empty": "--z"})("x", params=params)
    assert list(listed(click.Context(command)).items()) == [
        ("Common options", ["--c"]),
        ("Some", ["--b"]),
        ("Other options", ["--a", "--help"]),
    ]


@pytest.mark.parametrize("root", [program, loadgen])
def test_help_lists_every_option_in_a_block_of_fewer_than_20(root: click.Group) -> None:
    for context in contexts(root_context(root)):
        sizes = [len(flags) for flags in listed(context).values()]
        options = [it for it in context.command.get_params(context) if isinstance(it, click.Option)]
        assert sum(sizes) == sum(not it.hidden for it in options), context.command_path
        assert max(sizes) < 20, context.command_path
