"""The `dws deploy`, `releases`, `release` and `rollback` commands, which switch whole sites atomically."""

import getpass
import os
import secrets
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click

from dws.cli import exits, exposure, output, released, times
from dws.cli.session import Session, client_options, gateway_option, json_option, pass_session
from dws.cli.uploads import tree_options
from dws.deploy.deploy import ClientLink, Contents, Deploy, Link, take
from dws.deploy.store import BY_MAX_CHARS, Look, PublishRelease, Show
from dws.errors import DwsError
from dws.names import checked_site
from dws.releases import GRACE_MAX_S, KEEP_MAX, Release, SiteState, preview_path
from dws.sdk.file_scan import scan_tree

_GATEWAY_TIMEOUT_S: Final = 30.0
_NUMBER: Final = click.IntRange(min=1)


def _grace_seconds(context: click.Context, parameter: click.Parameter, text: str | None) -> float | None:
    if text is None:
        return None
    seconds = times.seconds_up_to(GRACE_MAX_S, "365d", least_s=0)(context, parameter, text)
    return seconds and times.keep_seconds(context, parameter, text)  # a unit is required, except for 0


@click.command(
    epilog="""\b
Examples:
  dws deploy site --to /blog             publish the directory site/ atomically
  dws deploy site --to /blog --preview   upload it and print a preview URL
  dws deploy site --to / --keep 3 --grace 12h
  dws deploy site --to /blog --gateway https://www.example.org
"""
)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--to", metavar="SITE", required=True, help="Path prefix of the site, such as /blog or /.")
@click.option("--preview", is_flag=True, help="Do not activate the release; print a secret preview URL.")
@click.option(
    "--keep", metavar="N", type=click.IntRange(1, KEEP_MAX),
    help="Number of releases to keep, including the active one.  [default: unchanged; initially 10]",
)  # fmt: skip
@click.option(
    "--grace", "grace_s", metavar="TIME", callback=_grace_seconds,
    help="How long a replaced release's files stay available to browsers that already loaded one of its"
    " pages.  [default: unchanged; initially 3d]",
)  # fmt: skip
@tree_options
@click.option("-y", "--yes", is_flag=True, help="Do not prompt for confirmation.")
@gateway_option
@json_option
@client_options
@pass_session
def deploy(
    session: Session, /, directory: Path, to: str, preview: bool, keep: int | None, grace_s: float | None,
    follow_links: bool, exclude: tuple[str, ...], no_hidden: bool, yes: bool,
) -> int:  # fmt: skip
    """Deploy a directory as a new release of a site.

    Only new content is uploaded. Visitors see the old release until the new one is completely stored, even if
    the deploy is interrupted. Deploys to the same site run one at a time. Files are selected and checked as
    in `dws put`.

    Pages previously stored under SITE with `dws put` stay in place and become its first release. Later puts
    into the site are stored, but visitors do not see them while a deployed release is active.
    """
    site = checked_site(to)
    if no_hidden:
        exclude = (*exposure.HIDDEN_PATTERNS, *exclude)
    plan = scan_tree(directory, f"{site}/", follow_links=follow_links, exclude=exclude)
    if not plan:
        raise DwsError(f"{directory} has no files to deploy; nothing was changed. Did the build fail?")
    sites = session.settings.get("sites") | {"": site}
    if not exposure.review(plan, site, sites, may_ask=not (yes or session.json), command="deploy"):
        return exits.FAILED
    contents = Contents(site, plan)
    publish = PublishRelease(secrets.token_hex(16), _user(), contents.manifest, preview, keep, grace_s)
    with _link(session, site, contents.manifest_blobs) as link, output.ProgressBar("deploy") as bar:
        run = Deploy(link, contents, lambda line: output.say(f"dws: {output.printable(line)}"), bar)
        before, state = run.run(publish)
    _report(session, site, state, state.with_secret(publish.secret), run)
    if gone := sorted({each.number for each in before.kept} - {each.number for each in state.kept}):
        output.say(f"removed old releases: {', '.join(map(str, gone))}")
    if (before.keep, before.grace_s) != (state.keep, state.grace_s):
        output.say(f"from now on {_policy_text(state)}")
    if not session.gateway:
        with session.client() as client:
            released.warn_if_nested(client, site, (file.name for file in plan), is_new=not before.releases)
    return exits.OK


def _report(session: Session, site: str, state: SiteState, new: Release | None, run: Deploy) -> None:
    """Print the result of a deploy. `new` is the release that it created, or None if nothing changed."""
    made = new or state.current
    assert made is not None
    fields = _release_json(session, site, state, made)
    if session.json:
        sent = {"sent_files": run.sent_files, "sent_bytes": run.sent_bytes}
        return output.emit_json(fields | _change_json(site, state.shown, made.previous) | sent)
    title = output.printable(f"release {made.number} of {site}/")
    if new is None:
        return output.data(f"{title} is active, and has these files already")
    size = f"{output.counted(new.files, 'file')}, {output.bytes_text(new.size_bytes)}"
    size += f"; sent {output.counted(run.sent_files, 'file')}, {output.bytes_text(run.sent_bytes)}"
    size += " including the manifest"
    if fields["preview"]:
        output.data(f"{title} is a preview: {size}\n{fields['preview']}")
        if not _site_url(session):
            output.say("this path works on any host of the site; set DWS_PUBLIC_URL to print its public URL")
        return output.say(output.printable(f"run `dws release {site}/ {new.number}` to activate it"))
    output.data(f"{title} is active{_in_place_of(new.previous)}: {size}")
    if (old := state.release(new.previous)) and not old.manifest:
        pages = output.pages_text(old.files)
        output.say(f"the {pages} stored there by `dws put` became release {old.number}: kept, but not served")


@click.command(epilog="\b\nExamples:\n  dws releases /blog\n")
@click.argument("prefix", metavar="SITE")
@gateway_option
@json_option
@client_options
@pass_session
def releases(session: Session, /, prefix: str) -> None:
    """List the releases of a site."""
    site = checked_site(prefix)
    with _link(session, site) as link:
        state = _load_state(link, site)
    fields = [_release_json(session, site, state, each) for each in state.kept]
    if session.json:
        return output.emit_json_list(fields)
    rows = (
        (
            str(each["release"]), each["state"], output.time_text(each["made"]), each["by"] or "(put)",
            f"{each['files']:,}", output.bytes_text(each["bytes"]), each["preview"] or "",
        )
        for each in fields
    )  # fmt: skip
    output.data(output.table([">release", "state", "made (UTC)", "by", ">files", ">bytes", ""], rows))
    output.say(_policy_text(state))


@click.command(epilog="\b\nExamples:\n  dws release /blog 7\n  dws release 7\n")
@click.argument("words", metavar="[SITE] N", nargs=-1, required=True)
@gateway_option
@json_option
@client_options
@pass_session
def release(session: Session, /, words: tuple[str, ...]) -> None:
    """Activate a preview or another release of a site.

    SITE is optional if only one site in the cluster has releases. It is always required with --gateway.
    """
    prefixes, last = words[:-1], words[-1]
    if not (last.isdecimal() and int(last)):
        raise click.UsageError(
            "the last argument must be a release number from `dws releases`, as in `dws release /blog 7`"
        )
    number = int(last)
    if not prefixes and not session.gateway:
        with session.client() as client:
            prefixes = released.all_sites(client)
    if len(prefixes) != 1:
        raise click.UsageError(f"specify exactly one site, as in `dws release /blog {number}`")
    _activate(session, checked_site(prefixes[0]), number, is_rollback=False)


@click.command(epilog="\b\nExamples:\n  dws rollback /blog\n  dws rollback /blog 4\n")
@click.argument("prefix", metavar="SITE")
@click.argument("number", metavar="[N]", type=_NUMBER, required=False)
@click.option(
    "--grace", "grace_s", metavar="TIME", callback=_grace_seconds,
    help="Serve files of replaced releases for at most this long, for this rollback only; 0 stops at once.",
)  # fmt: skip
@gateway_option
@json_option
@client_options
@pass_session
def rollback(session: Session, /, prefix: str, number: int | None, grace_s: float | None) -> None:
    """Roll a site back to an earlier release.

    N defaults to the release that was active before the current one. A rollback does not wait for a running
    deploy.
    """
    _activate(session, checked_site(prefix), number, is_rollback=True, grace_s=grace_s)


def _activate(
    session: Session, site: str, number: int | None, *, is_rollback: bool, grace_s: float | None = None
) -> None:
    with _link(session, site) as link:
        before = _load_state(link, site)
        # Resolve the number once, so that a retried request does not roll back further.
        number = before.kept_release(number or before.rolled_back(None, time.time()).shown).number
        take(link, Show(number, is_rollback, grace_s))
    if session.json:
        return output.emit_json(_change_json(site, number, before.shown))
    change = " already" if number == before.shown else _in_place_of(before.shown)
    output.data(output.printable(f"release {number} of {site}/ is active{change}"))


@contextmanager
def _link(session: Session, site: str, known: Mapping[bytes, bytes] | None = None) -> Iterator[Link]:
    if session.gateway:
        from dws.deploy.http_client import GatewayLink  # late import: loading TLS would slow a rollback

        token = session.settings.get("token")
        yield GatewayLink(session.gateway, site, token, session.timeout_s or _GATEWAY_TIMEOUT_S)
    else:
        with session.client() as client:
            yield ClientLink(client, site, known)


def _load_state(link: Link, site: str) -> SiteState:
    state = take(link, Look()).state
    if not state.releases:
        raise DwsError(f"{site}/ has no releases; create one with `dws deploy DIR --to {site}/`")
    return state


def _release_json(session: Session, site: str, state: SiteState, release: Release) -> dict[str, Any]:
    """Return a release in the form that `--json` prints."""
    label = "shown" if release.number == state.shown else "earlier" if release.shown_at else "preview"
    return {
        "release": release.number, "state": label, "made": release.made_at, "by": release.by,
        "files": release.files, "bytes": release.size_bytes,
        "preview": None if release.shown_at else _preview_address(session, site, release),
    }  # fmt: skip


def _change_json(site: str, shown: int, previous: int) -> dict[str, Any]:
    return {"site": site or "/", "shown": shown or None, "previous": previous or None}


def _policy_text(state: SiteState) -> str:
    grace = f"a grace period of {output.duration_text(state.grace_s)}" if state.grace_s else "no grace period"
    return f"the site keeps {output.counted(state.keep, 'release')}, with {grace}"


def _in_place_of(number: int) -> str:
    return f" in place of release {number}" if number else ""


def _site_url(session: Session) -> str:
    """Return the site's public base URL from --gateway or the settings, or "" if there is none."""
    return session.gateway or str(next(iter(session.settings.of("gateway").get("serve.public_url")), ""))


def _preview_address(session: Session, site: str, release: Release) -> str:
    """Return a release's preview URL. The cluster does not know its gateways, so without a configured URL
    this falls back to a web server's HTTP endpoint, and then to the bare path."""
    urls = [_site_url(session)]
    if not any(urls):
        with session.client() as client:
            urls = [server.http_endpoint for server in client.status().servers if server.state == "alive"]
    return str(next(filter(None, urls), "")) + preview_path(site, release)


def _user() -> str:
    try:
        name = getpass.getuser()
    except (KeyError, OSError):  # in a container, the user may have no name
        name = str(os.getuid())
    return output.printable(f"{name}@{socket.gethostname()}")[:BY_MAX_CHARS]
