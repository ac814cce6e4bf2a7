"""The `dws app-group` commands, which manage the groups among which an app's accounts are divided."""

import os

import click

from dws.apps.groups import GroupEditor
from dws.cli import output, windows
from dws.cli.help_layout import examples
from dws.cli.nodes.node_settings import hash_by_option
from dws.cli.session import Decorator, Session, client_command, text_command
from dws.errors import NotConfigured
from dws.protocol.messages import UP, AppGroupStatus, to_plain
from dws.protocol.names import normalize_prefix
from dws.routing.proxies import all_proxies
from dws.tenancy.app_groups import checked_group, owner_of, without_groups
from dws.tenancy.proxy_health import ProxyInfo, proxy_infos
from dws.tenancy.records import AppGroups


def _prefix(text: str) -> str:
    return normalize_prefix(windows.page_prefix(text))


def _address(text: str) -> str:
    """Return the name of a proxy, which may be written as a URL."""
    host, slash, path = text.strip().removeprefix("https://").removeprefix("http://").partition("/")
    return (host.lower() + slash + path).rstrip("/")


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
    requests between groups, but not the app's data. To change the groups of a proxy, use `dws proxy set`.
    """


@app_group.command(epilog="\b\nExamples:\n  dws app-group ls\n  dws app-group ls shop.example.org/api\n")
@click.argument("name", metavar="[PREFIX|PROXY]", default="/")
@client_command
def ls(session: Session, /, name: str) -> None:
    """List the groups at or below a prefix or a proxy, with the number of processes that serve each.

    For a proxy, that is the number of its upstreams that are up.
    """
    with session.client() as client:
        status, proxies = client.status(), all_proxies(client.internal.config())
    start = _address(name)
    found = [it for it in proxies if not start or f"{it.name}/".replace("#", "/#").startswith(f"{start}/")]
    groups = [
        AppGroupStatus(info.name, group, info.proxy.hash_by, _up_in(info, group))
        for info in proxy_infos(found, status)
        for group in info.proxy.groups
    ]
    groups = [it for it in status.app_groups if it.prefix.startswith(_prefix(name))] + groups
    rows = ((it.prefix, it.name, it.hash_by, f"{it.processes:,}") for it in groups)
    empty = "there are no groups; start an app with --group, or give a proxy upstreams such as east=:3000"
    session.print_list(to_plain(groups), ("PREFIX", "GROUP", "HASH BY", ">PROCESSES"), rows, empty)


def _up_in(info: ProxyInfo, group: str) -> int:
    return sum(it.state == UP for it in info.upstreams if it.upstream.group == group)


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
  dws app-group which shop.example.org/api alice bob     for a proxy
  dws app-group which /shop alice bob --without east     before you remove that group
""")
@app_group.command()
@click.argument("name", metavar="PREFIX|PROXY")
@click.argument("accounts", nargs=-1, required=True)
@click.option("--without", metavar="GROUP", multiple=True, type=checked_group, help="Leave out this group.")
@client_command
def which(session: Session, /, name: str, accounts: tuple[str, ...], without: tuple[str, ...]) -> None:
    """Show the group that owns each account."""
    if not all(accounts):
        raise click.UsageError("an empty account has no group: any process may get such a request")
    with session.client() as client:
        proxies = (it for it in all_proxies(client.internal.config()) if it.name == _address(name))
        app = next((AppGroups(it.name, it.hash_by, it.groups) for it in proxies), None)
        app = app or GroupEditor(client, _prefix(name)).read()
    if not (groups := without_groups(app, set(without), now=0.0).groups):
        other = "other " if without else ""
        raise NotConfigured(f"{app.prefix} has no {other}groups; see `dws app-group ls`")
    rows = [(it, owner_of(os.fsencode(it), groups)) for it in accounts]
    document = [{"account": account, "group": group} for account, group in rows]
    session.print_result(document, output.table(("ACCOUNT", "GROUP"), rows))
