"""Generates the reference of all commands from their --help."""

import re
from collections.abc import Iterable, Iterator

import click

from dws.cli.help_layout import FULL_HELP
from dws.cli.program import program
from loadgen.cli import cli as loadgen


def escaped(text: str) -> str:
    """Return plain text as one line of Markdown, in which only backticks have a meaning."""
    return re.sub(r"(`[^`]+`)|[\\*_<>\[\]#&]", lambda it: it[1] or f"\\{it[0]}", " ".join(text.split()))


class _MarkdownFormatter(click.HelpFormatter):
    def write_usage(self, prog: str, args: str = "", prefix: str | None = None) -> None:
        self.write_text(f"\b\n{prog} {args}")

    def write_heading(self, heading: str) -> None:
        self.write(f"```{{rubric}} {heading}\n```\n\n")

    def write_text(self, text: str) -> None:
        for paragraph in text.split("\n\n"):
            # In click, \b marks a paragraph that keeps its line breaks.
            before, _, verbatim = paragraph.partition("\b\n")
            self.write(f"{escaped(before)}\n\n" + (f"```text\n{verbatim}\n```\n\n" if verbatim else ""))

    def write_dl(self, rows: Iterable[tuple[str, str]], col_max: int = 30, col_spacing: int = 2) -> None:
        for term, meaning in rows:
            self.write(f"`{term.strip()}`\n" + (f": {escaped(meaning)}\n\n" if meaning else "\n"))


def _subcommands(context: click.Context) -> Iterator[click.Context]:
    if isinstance(group := context.command, click.Group):
        for name in group.list_commands(context):
            if (command := group.get_command(context, name)) and not command.hidden:
                yield click.Context(command, context, name, **command.context_settings)


def _section(context: click.Context, level: int) -> str:
    # With a narrow width, click would shorten the summaries of subcommands.
    formatter = _MarkdownFormatter(width=1000)
    context.command.format_help(context, formatter)
    return f"{'#' * level} {context.command_path}\n\n{formatter.getvalue()}"


def _sections(context: click.Context, level: int = 1) -> str:
    return _section(context, level) + "".join(_sections(each, level + 1) for each in _subcommands(context))


def command_pages() -> dict[str, str]:
    """Return a page for each program, and one for each of its commands."""
    pages = {}
    for name, root in {"dws": program, "dws-loadgen": loadgen}.items():
        context = click.Context(root, info_name=name, **root.context_settings)
        context.meta[FULL_HELP] = True
        overview = _section(context, 1)
        for child in _subcommands(context):
            term, path = f"`{child.info_name}`", f"{name}/{child.info_name}.md"
            overview = overview.replace(f"\n{term}\n", f"\n[{term}]({path})\n")
            # These pages stay out of the sidebar, because the theme renders all of it for every page.
            pages[f"reference/{path}"] = "---\norphan: true\n---\n" + _sections(child)
        pages[f"reference/{name}.md"] = overview
    return pages
