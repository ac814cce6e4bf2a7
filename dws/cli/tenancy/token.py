"""The `dws token` command, which issues expiring HTTP tokens and S3 access keys for given prefixes."""

from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

import click

from dws.cli import output, windows
from dws.cli.help_layout import examples
from dws.cli.session import Decorator, Session, json_option, keys_option, pass_session
from dws.cli.times import seconds_up_to
from dws.errors import ConfigError
from dws.protocol.names import normalize_prefix
from dws.protocol.releases import DEPLOY
from dws.tenancy.records import Grant

if TYPE_CHECKING:
    from dws.auth.keys import Secret

_FOR_MAX_S: Final = 10 * 366 * 86_400

_Prefixes = tuple[str, ...]


def _prefixes(_context: click.Context, parameter: click.Parameter, texts: _Prefixes) -> _Prefixes:
    try:
        return tuple(dict.fromkeys(normalize_prefix(text.removeprefix("s3://")) for text in texts))
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None


def _prefix_option(flag: str, meaning: str) -> Decorator:
    return click.option(
        flag, metavar="PREFIX", type=windows.page_prefix, multiple=True, callback=_prefixes,
        help=f"{meaning}; repeatable.",
    )  # fmt: skip


@examples("""
  dws token --write /site/ --for 30d > site.token
  dws token --read /internal/ --read /_dws/ --for 8h
  dws token --deploy /blog --for 90d
  export $(dws token --s3 /backups/ --for 90d)

\b
With curl, keeping the token out of the process list:
  { printf 'Authorization: Bearer '; dws token --write /site/ --for 1h; } > site.header
  curl -H @site.header -T page.html http://127.0.0.1:8080/site/page.html
""")
@click.command()
@_prefix_option("--write", "Allow writing, removing and reading files under PREFIX")
@_prefix_option("--read", "Allow reading private files under PREFIX")
@_prefix_option("--deploy", "Allow deploying, releasing and rolling back sites at or under PREFIX")
@_prefix_option("--s3", "Create an S3 access key that can read and write this bucket (/ for all buckets)")
@_prefix_option("--s3-read", "Like --s3, but read-only")
@click.option(
    "--for",
    "for_s",
    required=True,
    type=seconds_up_to(_FOR_MAX_S, "3660d", least_s=1),
    metavar="TIME",
    help="How long the token is valid, such as 90s, 12h or 30d.",
)
@json_option
@keys_option
@pass_session
def token(
    session: Session, /, write: _Prefixes, read: _Prefixes, s3: _Prefixes, s3_read: _Prefixes,
    deploy: _Prefixes, for_s: float,
) -> None:  # fmt: skip
    """Create an HTTP access token or an S3 access key.

    Run this on a host that has the cluster's key file. A token cannot be revoked individually: it is valid
    until it expires, or until the keys that signed it expire (`dws keys rotate`). For a credential that you
    can revoke, use `dws access-key create`. In a browser, enter the token as the password, with any user
    name.
    """
    write += tuple(DEPLOY + prefix for prefix in deploy)
    is_for_s3 = bool(s3 or s3_read)
    if is_for_s3:
        if write or read:
            raise click.UsageError("--s3 and --s3-read cannot be combined with --deploy, --write or --read")
        write, read = s3, s3_read
    if not write and not read:
        raise click.UsageError("no access given; pass --write PREFIX or --read PREFIX, as in --write /site/")
    if session.keys is None:
        session.refuse_tunnel("it needs the cluster's key file, unlike `dws access-key create`")
        raise ConfigError(
            "creating a token requires the cluster's keys: set --keys FILE, DWS_KEYS or `keys` in dws.toml."
            " A cluster without keys needs no token, because anyone can write to it"
        )
    from dws.auth.keys import ClusterKeys

    now = datetime.now(UTC)
    until = now + timedelta(seconds=for_s)
    # Sign with the key that expires last, which is also the one that clients get.
    secret = ClusterKeys.load(session.keys).valid(now)[0]
    grant = Grant(write, read, until.timestamp(), now.timestamp())
    made = (_access_key if is_for_s3 else _token)(grant, secret)
    if session.json:
        fields = {
            **made,
            "write": write,
            "read": read,
            "until": until.replace(microsecond=0).isoformat(),
        }
        output.emit_json(fields)
        return
    if is_for_s3:
        output.data(f"AWS_ACCESS_KEY_ID={made['access_key']}")
        output.data(f"AWS_SECRET_ACCESS_KEY={made['secret_key']}")
    else:
        output.data(made["token"])
    sites = [each.removeprefix(DEPLOY) for each in write if each.startswith(f"{DEPLOY}/")]
    pages = [each for each in write if not each.startswith(f"{DEPLOY}/")]
    for verb, prefixes in (("deploy", sites), ("write", pages), ("read", read)):
        if prefixes:
            output.say(f"may {verb} below {', '.join(map(output.printable, prefixes))}")
    output.say(f"until {until:%Y-%m-%d %H:%M:%S} UTC")
    if secret.used_from > now:
        output.say("the keys were just rotated: hosts reject this token until they get the new key file")


def _token(grant: Grant, secret: "Secret") -> dict[str, str]:
    from dws.auth.tokens import issue

    return {"token": issue(grant, secret)}


def _access_key(grant: Grant, secret: "Secret") -> dict[str, str]:
    from dws.web.s3.auth.access_keys import issue

    access_key, secret_key = issue(grant, secret)
    return {"access_key": access_key, "secret_key": secret_key}
