"""The `dws completion` command, which prints a shell completion script."""

import click
from click.shell_completion import get_completion_class

from dws.cli.option_groups import examples


@examples("""
  dws completion bash >> ~/.bashrc
  dws completion zsh > "${fpath[1]}/_dws"
  dws completion fish > ~/.config/fish/completions/dws.fish
""")
@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a shell's completion script."""
    kind = get_completion_class(shell)
    if kind is None:
        raise click.UsageError(f"shell completion is not available for {shell}")
    click.echo(kind(ctx.find_root().command, {}, "dws", "_DWS_COMPLETE").source())
