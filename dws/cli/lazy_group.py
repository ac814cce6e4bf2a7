"""Suggestions for a mistyped command, in click groups that import each subcommand on first use."""

import click


class LazyGroup(click.Group):
    """The base class of groups that override `list_commands` and `get_command`."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        try:
            return super().resolve_command(ctx, args)
        except click.NoSuchCommand as error:
            # click suggests only commands that have been added to the group.
            raise click.NoSuchCommand(
                error.command_name, possibilities=self.list_commands(ctx), ctx=ctx
            ) from None
