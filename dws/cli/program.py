"""The top-level `dws` command group, with its global options and lazily loaded subcommands."""

import sys
from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NoReturn

import click

import dws
from dws.cli import exits
from dws.cli.lazy_group import LazyGroup
from dws.cli.session import Session, client_options, json_option
from patterns.zeromq import interrupts

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

# Maps each command to its module in dws.cli and the first paragraph of its help. The summary is repeated here
# so that `dws --help` need not import any command. Commands are listed in this order.
COMMANDS: Final = {
    "put": ("files.uploads", "Upload files and directories as pages."),
    "get": ("files.downloads", "Download pages to files or to standard output."),
    "ls": ("files.pages", "List pages, sorted by name."),
    "stat": ("files.pages", "Show the metadata of pages and the servers that store them."),
    "rm": ("files.pages", "Remove pages."),
    "history": ("versions.history", "List the versions and removals of a page or folder, or purge them."),
    "undo": ("versions.undo", "Bring a page or folder back to an earlier time."),
    "deploy": ("deploys.releases", "Deploy a directory as a new release of a site."),
    "releases": ("deploys.releases", "List the releases of a site."),
    "release": ("deploys.releases", "Activate a preview or another release of a site."),
    "rollback": ("deploys.releases", "Roll a site back to an earlier release."),
    "bucket": ("tenancy.buckets", "Create, show, change and remove buckets."),
    "access-key": ("tenancy.access_keys", "Create, list and revoke access keys for S3, HTTP and deploys."),
    "domain": ("tenancy.domains", "Add, list, change and remove the domains of sites."),
    "cert": ("tenancy.certificates", "List, attach, renew and remove TLS certificates."),
    "audit": ("tenancy.audit", "Show who changed buckets, access keys, domains and releases."),
    "sites": ("deploys.sites", "List the sites with their domains, releases, sizes and traffic."),
    "backup": ("backups.backup", "Back up every page of a running cluster."),
    "restore": ("backups.restore", "Restore pages from a backup."),
    "why": ("diagnostics.cluster", "Show which server would serve a page, and why."),
    "trace": ("diagnostics.trace", "Run an operation and show each message that it sends and receives."),
    "status": ("diagnostics.cluster", "Show the cluster's pages, copies and servers."),
    "node": ("nodes.maintenance", "Drain, pause, resume or remove a node."),
    "rebalance": ("nodes.rebalance", "Spread pages evenly over all web servers."),
    "doctor": ("diagnostics.doctor", "Check the cluster for problems and suggest how to fix them."),
    "keys": ("nodes.keys", "Create, show and rotate the keys of a cluster."),
    "token": ("tenancy.token", "Create an HTTP access token or an S3 access key."),
    "setup": ("setup.command", "Set up this host as a server, with keys, settings and systemd services."),
    "serve": ("nodes.serve", "Run a single node."),
    "cluster": ("nodes.whole_cluster", "Run a whole cluster on this host."),
    "sim": ("simulation.sim", "Simulate a cluster in virtual time, or replay a node's recording."),
    "completion": ("completion", "Print a shell's completion script."),
}

#: Commands that run until they are stopped.
_LONG_LIVED: Final = ("serve", "cluster")
#: Global options that are valid only with a subcommand that also has them.
_SUBCOMMAND_OPTIONS: Final = ("timeout_s", "json")

_EXIT_CODES = "\n".join(f"  {code:>3}  {meaning}" for code, meaning in exits.MEANINGS.items())


class _Outline(click.Group):
    """A stand-in for the `dws` command group that lists the subcommands without importing their modules."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(self.commands)


_OUTLINE: Final = _Outline(commands=[click.Command(name, help=text) for name, (_, text) in COMMANDS.items()])


class Program(LazyGroup):
    """A click group that imports each subcommand on first use, and exits with a code from exits.py."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, _ = COMMANDS[cmd_name]
        command: click.Command = getattr(import_module(f"dws.cli.{module}"), cmd_name.replace("-", "_"))
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        _OUTLINE.format_commands(ctx, formatter)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> "list[CompletionItem]":
        from click.shell_completion import CompletionItem

        commands = [
            CompletionItem(name, help=command.get_short_help_str())
            for name, command in _OUTLINE.commands.items()
            if name.startswith(incomplete)
        ]
        return commands + click.Command.shell_complete(self, ctx, incomplete)

    def main(self, args: Sequence[str] | None = None, *_: Any, **extra: Any) -> NoReturn:
        """Run the command line and exit. `extra` is passed to click; tests use it to inject a Session."""
        extra |= {"prog_name": "dws", "complete_var": "_DWS_COMPLETE", "standalone_mode": False}
        for stream in (sys.stdout, sys.stderr):
            # A page name may contain characters that the terminal's encoding lacks.
            if reconfigure := getattr(stream, "reconfigure", None):
                reconfigure(errors="backslashreplace")

        def run() -> int | None:
            result = click.Group.main(self, args, **extra)
            return result if isinstance(result, int) else None

        sys.exit(exits.guarded(run))


@click.group(
    cls=Program,
    invoke_without_command=True,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog=f"""\b
Examples:
  dws put site/ --to /            upload a directory, storing each file on two servers
  dws get /index.html -o -        print a page
  dws -b tcp://192.0.2.10:5600 status --watch

\b
Exit codes:
{_EXIT_CODES}

\b
Settings are read from flags, then environment variables, then dws.toml. That file is looked up
in the current directory, ~/.config/dws and /etc/dws, in this order, unless DWS_CONFIG is set.""",
)
@click.version_option(dws.__version__, prog_name="dws")
@json_option
@client_options
@click.pass_context
def program(ctx: click.Context) -> int | None:
    """Store pages on several web servers, and read them from the least loaded one."""
    ctx.ensure_object(Session)
    if ctx.invoked_subcommand not in _LONG_LIVED:
        # Long-lived commands install their own signal handlers; until then, a signal ends them immediately.
        ctx.with_resource(interrupts.raised())
    if ctx.invoked_subcommand is None:
        click.echo(ctx.get_help(), err=True)
        ctx.exit(exits.USAGE)
    _check_global_options(ctx, ctx.invoked_subcommand)
    return None


def _check_global_options(ctx: click.Context, name: str) -> None:
    """Raise NoSuchOption if --timeout or --json precedes a subcommand that does not accept it."""
    command = program.get_command(ctx, name)
    if command is None or isinstance(command, click.Group):
        return
    accepted = {param.name for param in command.params}
    for param in program.params:
        if param.name not in accepted and param.name in _SUBCOMMAND_OPTIONS and param.name in ctx.obj.flags:
            raise click.NoSuchOption(param.opts[-1], ctx=click.Context(command, ctx, name))
