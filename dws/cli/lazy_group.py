"""A click group that imports each subcommand on first use."""

import sys
from collections.abc import Collection, Mapping, Sequence
from importlib import import_module
from keyword import iskeyword
from typing import TYPE_CHECKING, Any, Final

import click

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

#: The key in `Context.meta` that makes the help show the summary of every command, as the manual does.
FULL_HELP: Final = "dws.full_help"


class LazyGroup(click.Group):
    """A group that lists, suggests and completes its subcommands without importing them.

    Args:
        sections: The commands under each heading of the help, as name: (module in dws.cli, summary).
        linux_only: The commands that other systems can neither run nor import.
        common: If given, the help shows only these commands with their summaries, and names the others.
    """

    def __init__(
        self, sections: Mapping[str, Mapping[str, tuple[str, str]]], linux_only: Collection[str] = (),
        common: Sequence[str] = (), **options: Any,
    ) -> None:  # fmt: skip
        super().__init__(**options)
        self._sections, self._common = sections, common
        self._unavailable = () if sys.platform == "linux" else linux_only
        self._modules: dict[str, str] = {}
        for section in sections.values():
            for name, (module, summary) in section.items():
                self._modules[name] = f"dws.cli.{module}"
                self.add_command(click.Command(name, help=summary))  # a placeholder, which is never run

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in self._modules:
            return None
        if cmd_name in self._unavailable:
            if ctx.resilient_parsing:
                return None  # a shell is asking for completions
            raise click.ClickException(
                f"`{ctx.command_path} {cmd_name}` needs Linux; run it on a Linux host or in a container."
                " On this system, dws works as a client"
            )
        function = f"{cmd_name}_" if iskeyword(cmd_name) else cmd_name.replace("-", "_")
        command: click.Command = getattr(import_module(self._modules[cmd_name]), function)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, self.commands))
        is_short = self._common and not ctx.meta.get(FULL_HELP)
        for heading, names in ({"Common commands": self._common} if is_short else self._sections).items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), self.commands[name].help or "") for name in names])
        if is_short:
            rows = [
                (heading, ", ".join(name for name in names if name not in self._common))
                for heading, names in self._sections.items()
            ]
            with formatter.section(f"Other commands (see `{ctx.command_path} COMMAND --help`)"):
                formatter.write_dl(rows)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands before the options."""
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> "list[CompletionItem]":
        from click.shell_completion import CompletionItem

        commands = [
            CompletionItem(name, help=command.get_short_help_str())
            for name, command in self.commands.items()
            if name.startswith(incomplete)
        ]
        return commands + click.Command.shell_complete(self, ctx, incomplete)
