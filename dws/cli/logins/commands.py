"""The `dws login`, `logout` and `profile` commands."""

import re
import sys
from io import BytesIO
from typing import Final
from urllib.parse import urlsplit

import click
from msgspec.structs import replace

from dws.auth import sending
from dws.auth.profiles import Login, Profiles, load_profiles, profiles_file, save_profiles
from dws.cli import output, prompts
from dws.cli.help_layout import examples
from dws.cli.session import Decorator, Session, json_option, pass_session, setting_option
from dws.cli.tenancy.credential_files import credential_text, read_credentials
from dws.errors import ConfigError, GatewayUnreachable, Unreachable
from dws.primitives.key_tokens import TOKEN_PREFIX, key_in_token
from dws.primitives.pasted import bare_credential, unquoted
from dws.protocol.addresses import parse_origin
from dws.sdk.tunnel.handshake import is_admin_token
from dws.settings.declarations import DECLARED
from dws.tenancy.records import token_of

_TOKEN_FIELD: Final = re.compile(r"""(?:\bDWS_TOKEN\s*=|"token"\s*:)\s*(?:(["'])(\S+?)\1|(\S+))""")
_ID_FIELD: Final = re.compile(r"(?i)access.?key.?(id)?\W*[=:,]")


def read_token() -> str:
    """Read the access key of `dws login` from a terminal or a pipe. No error quotes the input."""
    if not prompts.has_terminal():
        return token_in(credential_text(sys.stdin.buffer, "standard input"))
    text = _ask("Access key (its DWS_TOKEN, or its id)")
    if ":" not in text and len(text.split()) == 1 and not _TOKEN_FIELD.search(text):
        key_id, secret = text, _ask("Secret")
        text = f"{key_id.removeprefix('AWS_ACCESS_KEY_ID=')} {secret.removeprefix('AWS_SECRET_ACCESS_KEY=')}"
    return token_in(text)


def token_in(text: str) -> str:
    """Return the token for the output of `dws access-key create`, a bare token, or an id and a secret."""
    words = [quoted or unquoted(bare) for _, quoted, bare in _TOKEN_FIELD.findall(unquoted(text))]
    if len(words) > 1:
        raise ConfigError("the input contains several access keys; give only one")
    if not words and TOKEN_PREFIX not in text and _ID_FIELD.search(text):
        words = list(read_credentials(BytesIO(text.encode()), "the input"))
    if TOKEN_PREFIX in text:
        text = bare_credential(text)
    words = words or [unquoted(word) for word in text.split()]
    if len(words) == 1:
        words = list(key_in_token(words[0]) or ())
    if len(words) != 2 or not all(word and word.isascii() and word.isprintable() for word in words):
        raise ConfigError(
            f"expected an access key, either as a token ({TOKEN_PREFIX}ID:SECRET) or as an id and a secret;"
            " to get one, run `dws access-key create NAME --admin` on a host of the cluster"
        )
    return token_of(*words)


def _ask(label: str) -> str:
    return str(click.prompt(label, hide_input=True, err=True)).strip()


def _profile_option(meaning: str) -> Decorator:
    return setting_option(DECLARED["profile"]._replace(help=meaning))


def _gateway_url(text: str) -> str:
    url = unquoted(text)
    return parse_origin(url if "://" in url else f"https://{url}")


def _given_profile(session: Session) -> str:
    name: str = session.settings.get("profile", session.flags.get("profile"))
    return name


@examples("""
  dws login https://dws.example.org
  dws login staging.example.org --profile staging
  dws login dws.example.org < admin-key.env
""")
@click.command()
@click.argument("url", type=_gateway_url)
@_profile_option("Save the login under this name, instead of the URL's host name.")
@click.option("--allow-http", is_flag=True, help="Send the key and all data unencrypted, as inside a VPN.")
@pass_session
def login(session: Session, /, url: str, allow_http: bool) -> None:
    """Sign in to a cluster, to manage it from this computer.

    This asks for an access key, or reads it from standard input. It checks the key, and saves it in a file
    that only you can read. A key without --admin works only for deploys and logs. The first login becomes the
    default.
    """
    if allow_http or session.settings.get("allow_http"):
        sending.allow_http(url)
    sending.check_encrypted(url, "the key", "https:// or --allow-http")
    path, before = profiles_file(), load_profiles()
    name = _given_profile(session) or before.name_for(url) or urlsplit(url).netloc
    before.check_free(name, url)
    token = read_token()
    try:
        is_admin = is_admin_token(url, token)
    except GatewayUnreachable as error:
        raise Unreachable(f"could not check the key: {error}", address=url) from None
    # Another login may have finished while this one waited for the key.
    profiles = load_profiles()
    if not is_admin and name in profiles.logins and profiles.logins[name].opens_tunnel:
        raise ConfigError(
            f"this is not an admin key, and would replace the admin key of the profile {name}; choose another"
            f" name with --profile, or first run `dws logout --profile {name}`"
        )
    profiles = profiles.with_login(name, Login(url, token, is_admin))
    save_profiles(profiles)
    output.say(f"signed in to {url}; saved as the profile {name} in {path}")
    if not is_admin:
        output.warn(
            "this is not an admin key, so only `dws deploy`, `releases`, `release`, `rollback` and `logs`"
            " work, for its own sites; others need a key from `dws access-key create NAME --admin`"
        )
    _explain_use(profiles, name)


def _explain_use(profiles: Profiles, name: str) -> None:
    """Say so if a command without flags would not use this profile."""
    if profiles.default != name:
        return output.say(f"to use it, pass --profile {name}, or run `dws profile use {name}`")
    plain = Session()
    try:
        if plain.destination.profile != name and not plain.destination.notice:
            output.warn(
                f"commands here still follow the variables or dws.toml, which lead to {plain.address}; to use"
                f" this login, pass --profile {name}"
            )
    except ConfigError as error:
        output.warn(str(error))


@click.command(epilog="\b\nExamples:\n  dws logout\n  dws logout --profile staging\n")
@_profile_option("Remove this login, instead of the default one.")
@pass_session
def logout(session: Session, /) -> None:
    """Remove a saved login from this computer.

    The access key itself stays valid until `dws access-key revoke` ends it.
    """
    profiles = load_profiles()
    if not (name := _given_profile(session) or profiles.default):
        if profiles.logins:
            raise click.UsageError(f"pass --profile with one of {', '.join(profiles.logins)}")
        return output.say("you are not signed in")
    url = profiles.named(name).url
    save_profiles(profiles.without(name))
    output.say(f"removed the profile {name} for {url}; its access key stays valid until it is revoked")


@click.group(epilog="\b\nExamples:\n  dws profile ls\n  dws profile use staging\n")
def profile() -> None:
    """List the saved logins, and choose the default one."""


@profile.command(epilog="\b\nExamples:\n  dws profile ls\n")
@json_option
@pass_session
def ls(session: Session, /) -> None:
    """List the saved logins, without their keys."""
    profiles = load_profiles()
    logins = [(name, it, name == profiles.default) for name, it in profiles.logins.items()]
    documents = (
        {"name": name, "url": it.url, "admin": it.opens_tunnel, "default": is_default}
        for name, it, is_default in logins
    )
    rows = (
        (name, it.url, "admin" if it.opens_tunnel else "limited", "default" if is_default else "")
        for name, it, is_default in logins
    )
    empty = "you are not signed in; run `dws login URL`"
    session.print_list(documents, ("NAME", "URL", "ACCESS", ""), rows, empty)


@profile.command(epilog="\b\nExamples:\n  dws profile use staging\n")
@click.argument("name")
@pass_session
def use(_session: Session, /, name: str) -> None:
    """Make a saved login the default."""
    profiles = replace(load_profiles(), default=name)
    url = profiles.named(name).url
    save_profiles(profiles)
    output.say(f"the default profile is now {name}, for {url}")
    _explain_use(profiles, name)
