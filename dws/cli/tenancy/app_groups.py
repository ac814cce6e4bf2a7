"""The `dws app-group` commands, which manage the groups among which an app's accounts are divided."""

import os

import click

from dws.apps.groups import GroupEditor
from dws.cli import output, windows
from dws.cli.help_layout import examples
from dws.cli.nodes.node_settings import hash_by_option
from dws.cli.session import Decorator, Session, client_command, text_command
from dws.errors import NotConfigured
from dws.protocol.messages import to_plain
from dws.protocol.names import normalize_prefix
from dws.tenancy.app_groups import checked_group, owner_of, without_groups


def _prefix(text: str) -> str:
    return normalize_prefix(windows.page_prefix(text))


_prefix_argument: Decorator = click.argument("prefix", type=_prefix)
_groups_argument: Decorator = click.argument("groups", nargs=-1, required=True, type=checked_group)


@examples("""
  dws app-group ls
  dws app-group which /shop alice bob
  dws app-group rm /shop east
""")
@click.group("app-group")
def app_group() -> None:
    """List, add and remove the groups that share an app's accounts.

    A change is in force at every gateway at once. It needs the admin key, if the cluster has keys. dws moves
    requests between groups, but not the app's data.
    """


@app_group.command(epilog="\b\nExamples:\n  dws app-group ls\n")
@click.argument("prefix", type=_prefix, default="/")
@client_command
def ls(session: Session, /, prefix: str) -> None:
    """List the groups at or below a prefix, with the number of processes that serve each."""
    with session.client() as client:
        groups = [it for it in client.status().app_groups if it.prefix.startswith(prefix)]
    rows = ((it.prefix, it.name, it.hash_by, f"{it.processes:,}") for it in groups)
    empty = "there are no app groups; start an app or a proxy with --group and --hash-by"
    session.print_list(to_plain(groups), ("PREFIX", "GROUP", "HASH BY", ">PROCESSES"), rows, empty)


@app_group.command(epilog="\b\nExamples:\n  dws app-group add /shop east west --hash-by cookie:account\n")
@_prefix_argument
@_groups_argument
@hash_by_option
@text_command
def add(session: Session, /, prefix: str, groups: tuple[str, ...], hash_by: str | None) -> None:
    """Add groups before they start, or bring back a removed group.

    Each takes over its share of the accounts at once. They get 503 until the group runs.
    """
    with session.client() as client:
        app = GroupEditor(client, prefix).add(set(groups), hash_by or "")
    output.say(f"the accounts of {prefix} now belong to {', '.join(app.groups)}")
    output.say("the accounts of a group get 503 until it runs; to undo this, use `dws app-group rm`")


@app_group.command(epilog="\b\nExamples:\n  dws app-group rm /shop east\n")
@_prefix_argument
@_groups_argument
@text_command
def rm(session: Session, /, prefix: str, groups: tuple[str, ...]) -> None:
    """Remove stopped groups, and give their accounts to the other groups."""
    with session.client() as client:
        left = ", ".join(GroupEditor(client, prefix).remove(set(groups)).groups)
    output.say(f"the accounts of {prefix} now belong to {left}" if left else f"{prefix} has no groups now")


@examples("""
  dws app-group which /shop alice bob
  dws app-group which /shop alice bob --without east     before you remove that group
""")
@app_group.command()
@_prefix_argument
@click.argument("accounts", nargs=-1, required=True)
@click.option("--without", metavar="GROUP", multiple=True, type=checked_group, help="Leave out this group.")
@client_command
def which(session: Session, /, prefix: str, accounts: tuple[str, ...], without: tuple[str, ...]) -> None:
    """Show the group that owns each account."""
    if not all(accounts):
        raise click.UsageError("an empty account has no group: any process may get such a request")
    with session.client() as client:
        groups = without_groups(GroupEditor(client, prefix).read(), set(without), now=0.0).groups
    if not groups:
        raise NotConfigured(f"{prefix} has no {'other ' if without else ''}groups; see `dws app-group ls`")
    rows = [(it, owner_of(os.fsencode(it), groups)) for it in accounts]
    document = [{"account": account, "group": group} for account, group in rows]
    session.print_result(document, output.table(("ACCOUNT", "GROUP"), rows))
