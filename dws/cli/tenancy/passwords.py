"""The `dws password` commands, which protect a prefix with user names and passwords."""

import sys
from typing import Any

import click

from dws.access.visibility import public_prefixes
from dws.cli import output, prompts, windows
from dws.cli.help_layout import examples
from dws.cli.session import Session, client_command
from dws.cli.tenancy.credential_files import credential_text
from dws.config.review import new_hash
from dws.routing.password_scopes import rule_passwords
from dws.routing.survey import Survey
from dws.sdk.password_review import covers_anything
from dws.tenancy.config import DEFAULTS, ClusterConfig, top_folder
from dws.tenancy.passwords import PasswordInfo, checked_user, is_folder_prefix, shown_prefix
from dws.tenancy.proxies import check_target, covers_proxy, resolved_prefix
from dws.tenancy.records import DOMAINS
from dws.tenancy.records.views import default_view
from dws.tenancy.validation import is_dns_name

_prefix_argument = click.argument("prefix", type=windows.page_prefix)


@examples("""
  dws password set /shop ann
  dws password ls
""")
@click.group()
def password() -> None:
    """Protect sites and folders with passwords.

    A change is in force at every gateway at once. It needs the admin key, if the cluster has keys.
    """


@examples("""
  dws password set /shop/members ann
  dws password set /shop reviewer --previews
  dws password set shop.example.org/admin ann
  grep ^ann: .htpasswd | dws password set /shop ann --hash -
""")
@password.command("set")
@_prefix_argument
@click.argument("user")
@click.option("--previews", is_flag=True, help="Protect only the previews, and not the live site.")
@click.option(
    "--hash", "hashed", metavar="HASH",
    help="Use this hash from Caddy, `htpasswd -B` or `dws password hash` (- for standard input).",
)  # fmt: skip
@prompts.allow_public_option
@prompts.allow_losses_option
@client_command
def set_(
    session: Session, /, prefix: str, user: str, previews: bool, hashed: str | None, **accepted: Any
) -> None:
    """Add a user to a folder or an address, or change the user's password.

    PREFIX is a folder, or an address such as HOST, HOST/PATH or a URL. The password is read from a prompt, or
    from standard input. It covers the files, releases, previews, apps and proxies there, under every host
    name. No deploy or rollback changes it.
    """
    check_target(prefix)
    user = checked_user(user)
    if hashed == "-":
        hashed = credential_text(sys.stdin.buffer, "the standard input")
    secret = _read_password(f"Password for {user}") if hashed is None else ""
    with session.client() as client:
        info = prompts.asking(client.set_password, may_ask=not session.json)(
            prefix, user, secret, previews=previews, password_hash=hashed or "", **accepted
        )
        config = client.internal.config()
        prefix = resolved_prefix(config, info.prefix)
        is_used = client.internal.run(covers_anything, config, prefix)
    session.print_json(default_view(info))
    output.say(output.printable(f"set the password of {user}; visitors need a password for {_scope(info)}"))
    for url in (*info.urls, *(f"except {it}, which a rule exempts" for it in info.exempt)):
        output.say(output.printable(f"  {url}"))
    if is_proxied := covers_proxy(config, prefix):
        output.say("an application behind it cannot use the Authorization header, as Git and many APIs do")
    host = top_folder(prefix)
    if not is_used and DOMAINS + host in config.records and host not in config.domains:
        output.say(f"it applies when the removed domain {host} gets a folder or a proxy")
    elif not is_used:
        later = f", or add the domain or proxy {host}" if is_dns_name(host) else ""
        output.warn(output.printable(f"nothing is served under {info.prefix} yet; check its spelling{later}"))
    elif not (is_proxied or public_prefixes(config, prefix[:-1])):
        advice = "a password does not open it, so publish it with `dws domain add`"
        output.say(output.printable(f"{prefix} is private; {advice}"))


@password.command("hash", epilog="\b\nExamples:\n  dws password hash\n")
def hash_() -> None:
    """Print the hash of a password, for the file of `dws apply`.

    The password is read from a prompt, or from standard input.
    """
    output.data(new_hash(_read_password("Password")))


def _read_password(prompt: str) -> str:
    if prompts.has_terminal():
        return str(click.prompt(prompt, hide_input=True, confirmation_prompt=True, err=True))
    return credential_text(sys.stdin.buffer, "the standard input").strip("\n")


@password.command(epilog="\b\nExamples:\n  dws password ls\n")
@client_command
def ls(session: Session, /) -> None:
    """List the protected prefixes, their users, and the addresses that they cover.

    The list includes the passwords of domains' rules, but not those in _headers files.
    """
    with session.client() as client:
        config = client.internal.config()
        infos = [*client.passwords(), *rule_passwords(Survey(config))]
    rows = ((it.prefix, it.user, _effect(config, it)) for it in infos)
    empty = "there are no passwords; add one with `dws password set PREFIX USER`"
    session.print_list(map(default_view, infos), ("PREFIX", "USER", "PROTECTS"), rows, empty)


@password.command(epilog="\b\nExamples:\n  dws password rm /shop ann\n  dws password rm /shop --yes\n")
@_prefix_argument
@click.argument("user", required=False)
@click.option("--previews", is_flag=True, help="Remove a password that was set with --previews.")
@prompts.allow_public_option
@prompts.allow_losses_option
@prompts.allow_secret_option
@prompts.yes_option
@client_command
def rm(
    session: Session, /, prefix: str, user: str | None, previews: bool, yes: bool, **accepted: Any
) -> None:
    """Remove one user of a prefix, or all of them.

    Without USER, the command ends the protection, after confirmation. Removing the last user would end it
    too, so that needs --allow-public.
    """
    check_target(prefix)
    user = None if user is None else checked_user(user)
    with session.client() as client:
        config = client.internal.config()
        stored = resolved_prefix(config, prefix, is_removal=True)
        if not (user or yes) and (stored, previews) in config.passwords:
            prompts.require_terminal("removing all users")
            if not prompts.confirm(f"End the protection of {shown_prefix(stored)}?"):
                return
        remove = prompts.asking(client.remove_password, may_ask=not session.json)
        removed = remove(prefix, user, previews=previews, **accepted)
    if session.json:
        output.emit_json_list(map(default_view, removed))
    for info in removed:
        output.say(output.printable(f"removed the user {info.user} from {_scope(info)}"))


def _effect(config: ClusterConfig, info: PasswordInfo) -> str:
    if info.exempt:
        return f"{' '.join(info.urls) or 'no domain'}, except {' '.join(info.exempt)}"
    if not (info.urls or info.set_at):
        return "only the requests that the rule matches"
    if not (is_folder_prefix(info.prefix) or info.urls):
        return "only future proxies of that domain"
    if config.buckets.get(top_folder(info.prefix), DEFAULTS).removed_at > info.set_at:
        return "only the removed bucket, and no new one"
    return "previews" if info.previews else " ".join(info.urls) or "no domain yet"


def _scope(info: PasswordInfo) -> str:
    return f"the previews of {info.prefix}" if info.previews else info.prefix
