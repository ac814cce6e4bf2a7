"""The `dws token` command, which issues expiring HTTP tokens and S3 access keys for given prefixes."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Final

import click

from dws.cli import output
from dws.cli.session import Session, json_option, keys_option, pass_session
from dws.cli.times import seconds_up_to
from dws.errors import ConfigError
from dws.names import below
from dws.releases import DEPLOY

if TYPE_CHECKING:
    from dws.nodes.keys import Secret

_FOR_MAX_S: Final = 10 * 366 * 86_400

_Prefixes = tuple[str, ...]


def _prefixes(_context: click.Context, parameter: click.Parameter, texts: _Prefixes) -> _Prefixes:
    try:
        return tuple(dict.fromkeys(below(text.removeprefix("s3://")) for text in texts))
    except ValueError as error:
        raise click.BadParameter(str(error), param=parameter) from None


def _prefix_option(
    flag: str, meaning: str
) -> Callable[[Callable[..., int | None]], Callable[..., int | None]]:
    return click.option(
        flag, metavar="PREFIX", multiple=True, callback=_prefixes, help=f"{meaning}; repeatable."
    )


@click.command(
    epilog="""\b
Examples:
  dws token --write /site/ --for 30d > site.token
  dws token --read /internal/ --read /_dws/ --for 8h
  dws token --deploy /blog --for 90d
  export $(dws token --s3 /backups/ --for 90d)

\b
With curl, and the token in no list of processes:
  { printf 'Authorization: Bearer '; dws token --write /site/ --for 1h; } > site.header
  curl -H @site.header -T page.html http://127.0.0.1:8080/site/page.html
"""
)
@_prefix_option("--write", "Pages below it may be written, removed and read")
@_prefix_option("--read", "Pages below it may be read, if they are private")
@_prefix_option("--deploy", "Sites at and below it may be deployed, released and rolled back")
@_prefix_option("--s3", "An access key for S3 instead, which may write and read this bucket, or with / all")
@_prefix_option("--s3-read", "The same, for reading alone")
@click.option(
    "--for",
    "for_s",
    required=True,
    callback=seconds_up_to(_FOR_MAX_S, "3660d", least_s=1),
    metavar="TIME",
    help="How long, as 90s, 12h or 30d.",
)
@json_option
@keys_option
@pass_session
def token(
    session: Session, /, write: _Prefixes, read: _Prefixes, s3: _Prefixes, s3_read: _Prefixes,
    deploy: _Prefixes, for_s: float,
) -> None:  # fmt: skip
    """Create an HTTP access token or an S3 access key.

    Run this on a host that has the cluster's keys file. A token cannot be revoked individually: it is valid
    until it expires, or until the keys that signed it expire (`dws keys rotate`). In a browser, enter the
    token as the password, with any user name.
    """
    write += tuple(DEPLOY + prefix for prefix in deploy)
    is_for_s3 = bool(s3 or s3_read)
    if is_for_s3:
        if write or read:
            raise click.UsageError(
                "--deploy, --write and --read are for HTTP: an access key takes --s3 and --s3-read"
            )
        write, read = s3, s3_read
    if not write and not read:
        raise click.UsageError("for what? Say --write PREFIX or --read PREFIX, such as --write /site/")
    if session.keys is None:
        raise ConfigError(
            "a token is made with the cluster's keys: say --keys FILE, DWS_KEYS or `keys` in dws.toml."
            " Without keys everybody may write"
        )
    from dws.nodes.keys import ClusterKeys

    now = datetime.now(UTC)
    until = now + timedelta(seconds=for_s)
    # Sign with the key that expires last, which is also the one that clients get.
    secret = ClusterKeys.load(session.keys).valid(now)[0]
    made = (_access_key if is_for_s3 else _token)(write, read, until.timestamp(), secret)
    if session.json:
        told = {
            **made,
            "write": write,
            "read": read,
            "until": until.replace(microsecond=0).isoformat(),
        }
        output.emit_json(told)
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
        output.say("the keys are new: hosts that have the old file refuse it until they get this one")
    if s3:
        output.say("objects are pages: gateways show them to everybody, unless the bucket is in `private`")


def _token(write: _Prefixes, read: _Prefixes, until: float, secret: "Secret") -> dict[str, str]:
    from dws.nodes.http_extra import how_to_install

    try:
        from dws.http.tokens import Grant, issue
    except ImportError:
        raise ConfigError(how_to_install()) from None
    return {"token": issue(Grant(write, read, until), secret)}


def _access_key(write: _Prefixes, read: _Prefixes, until: float, secret: "Secret") -> dict[str, str]:
    from dws.s3.access_keys import Rights, buckets_of, issue

    access_key, secret_key = issue(Rights(buckets_of(write), buckets_of(read), until), secret)
    return {"access_key": access_key, "secret_key": secret_key}
