"""The `dws deploy`, `releases`, `release` and `rollback` commands, which switch whole sites atomically."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from pathlib import Path
from typing import Any, Final

import click
from msgspec.structs import asdict

from dws.access.visibility import Visibility, opened_examples, published_at, visibility
from dws.cli import output, prompts, released, times, windows
from dws.cli.deploys.site_urls import SiteUrls
from dws.cli.files.uploads import tree_options
from dws.cli.help_layout import CLIENT_GROUPS, examples, grouped
from dws.cli.history_text import command_text
from dws.cli.local_path import LocalPath
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.cli.tenancy.certificates import certificate_option, wait_for_certificates
from dws.deploy.blobs import ReleaseFile
from dws.deploy.deploy import not_fatal
from dws.deploy.review import Changes
from dws.deploy.site import GATEWAY_TIMEOUT_S, Activation, DeployResult, ReleaseInfo, Site
from dws.doctor import site_checks
from dws.errors import ConfigError, DwsError, NotAllowed, TimedOut, Unreachable
from dws.primitives.key_tokens import key_in_token
from dws.protocol.names import checked_site
from dws.protocol.releases import GRACE_MAX_S, KEEP_MAX, SiteState
from dws.sdk.audited import author_of
from dws.sdk.client import Client
from dws.sdk.inputs.file_scan import DOTFILE_PATTERNS
from dws.tenancy.records import Domain

_MESSAGE_SHOWN_CHARS: Final = 60
_NUMBER: Final = click.IntRange(min=1)


def _deploy_command(command: Callable[..., object]) -> Callable[..., object]:
    """Like `client_command`, for a command that prefers a configured gateway to a configured balancer."""

    @wraps(command)
    def run(session: Session, /, **arguments: object) -> object:
        session.is_deploy = True
        return command(session, **arguments)

    return client_command(run)


def _consent_options(command: Callable[..., object]) -> Callable[..., object]:
    """Add the flags that accept hazards. The command passes them on to `Site` as keyword arguments."""
    return prompts.allow_public_option(prompts.allow_losses_option(prompts.allow_secret_option(command)))


def _grace_seconds(text: str) -> float:
    seconds = times.seconds_up_to(GRACE_MAX_S, "365d", least_s=0)(text)
    return seconds and times.keep_seconds(text)  # a unit is required, except for 0


@examples("""
  dws deploy site --to /blog --domain blog.example.org    publish the directory site/
  dws deploy site --to /blog             replace the site's files atomically
  dws deploy site --to /blog --dry-run   list what would be added, changed and removed
  dws deploy site.zip --to /blog         deploy the files in a zip
  dws deploy site --to /blog --preview   upload it and print a preview URL
  dws deploy site --to /blog --preview-name feature/x -m "New menu"
  dws deploy site --to / --keep 3 --grace 12h
  dws deploy site --to /blog --gateway https://dws.example.org
""")
@click.command(
    cls=grouped(
        "--to --domain --preview --message --dry-run",
        {
            "Files": "--exclude --follow-links --no-hidden --include-hidden",
            "Hazards": "--allow-public --allow-losses --allow-secret",
            **CLIENT_GROUPS,
        },
    ),
)
@click.argument("source", metavar="DIR|ZIP", type=LocalPath(path_type=Path, exists=True))
@click.option(
    "--to", metavar="SITE", required=True, type=windows.page_prefix,
    help="Path prefix of the site, such as /blog or /.",
)  # fmt: skip
@click.option("--preview", is_flag=True, help="Do not activate the release; print a secret preview URL.")
@click.option(
    "--preview-name", metavar="NAME",
    help="Deploy a preview that replaces the one of this name, such as a branch, and keeps its URL.",
)  # fmt: skip
@click.option("-m", "--message", metavar="TEXT", default="", help="A description to store with the release.")
@click.option(
    "--domain", "domains", metavar="HOST", multiple=True,
    help="Serve the site on this host name. A new top-level folder becomes a private bucket. Requires an"
    " admin key. Repeatable.",
)  # fmt: skip
@certificate_option
@click.option(
    "--keep", metavar="N", type=click.IntRange(1, KEEP_MAX),
    help="Number of releases to keep, including the active one.  [default: unchanged; initially 10]",
)  # fmt: skip
@click.option(
    "--grace", "grace_s", metavar="TIME", type=_grace_seconds,
    help="How long a replaced release's files stay available to browsers that already loaded one of its"
    " web pages.  [default: unchanged; initially 3d]",
)  # fmt: skip
@tree_options
@click.option("--include-hidden", is_flag=True, help="Also publish hidden files, like .git/ or prod.env.")
@prompts.dry_run_option
@_consent_options
@prompts.yes_option
@_deploy_command
def deploy(
    session: Session, /, source: Path, to: str, preview: bool, keep: int | None, grace_s: float | None,
    follow_links: bool, exclude: tuple[str, ...], no_hidden: bool, yes: bool, preview_name: str | None,
    message: str, domains: tuple[str, ...], include_hidden: bool, dry_run: bool, certificate: str | None,
    **accepted: Any,
) -> None:  # fmt: skip
    """Deploy a directory or zip as a new release of a site.

    Only new content is uploaded. Visitors see the old release until the new one is completely stored, even if
    the deploy is interrupted. Deploys to the same site run one at a time. Files are selected and checked as
    in `dws put`, but hidden files are left out even for a private site. If everything in a zip is in one
    folder, that folder is the site. A deploy that would publish a secret, drop a password, replace edits or
    take files off a site is refused. At a terminal, you are asked instead.

    Files previously stored under SITE with `dws put` stay in place, and the public ones become its first
    release. Visitors do not see later puts into the site while a deployed release is active.
    """
    if no_hidden and include_hidden:
        raise click.UsageError("use only one of --no-hidden and --include-hidden")
    if no_hidden:
        exclude = (*DOTFILE_PATTERNS, *exclude)
    may_ask = not (yes or dry_run or session.json)
    # With an admin key, a dry run can also name the ordinary pages that a first deploy would hide.
    needs_client = bool(domains) or (dry_run and _optional_client(session) is not None)
    with _site(session, to, needs_client=needs_client) as site:
        prefix = site.prefix
        scanning = site.scanning(
            source, follow_links=follow_links, exclude=exclude, confirm=prompts.confirmation(may_ask=may_ask),
            include_hidden=include_hidden or accepted["allow_secret"],
        )  # fmt: skip
        plan = click.get_current_context().with_resource(scanning)
        output.warn_of_each(site_checks.deploy_warnings(plan, prefix))
        with ProgressBar("deploy") as bar:
            result = site.deploy(
                plan, message=message, domains=domains, keep=keep, grace_s=grace_s, on_progress=bar,
                preview=preview if preview_name is None else preview_name,
                confirm=prompts.confirmation(may_ask=may_ask, before_asking=bar.close), dry_run=dry_run,
                certificate=certificate or "", **accepted,
            )  # fmt: skip
        if result.changes is not None:
            _report_dry_run(session, prefix, result, result.changes, domains)
            return
        serving, redirects = _domains_after_deploy(site)
        previewed = result.release.number if result.release.preview_url else 0
        if serving or previewed:
            wait_for_certificates(lambda: site.uncertified(previewed))
    client = _optional_client(session)
    urls = SiteUrls(session, prefix, serving)
    _report(session, prefix, result, urls, redirects)
    if not result.release.preview_url and (advice := urls.port_advice()):
        output.say(output.printable(advice))
    _say_each(result.summary)
    _report_side_effects(result, message)
    for host in site_checks.unserved_hosts(plan, prefix, serving):
        output.warn(f"_redirects has rules for {host}, which have no effect: it is not a domain of this site")
    if client:
        if not (serving or result.release.preview_path):
            _note_if_private(session, client, f"{prefix}/")
        names = (file.name for file in plan)
        released.warn_if_nested(
            client, prefix, names, is_new=not result.before.releases, program=command_text(session)
        )


def _note_if_private(session: Session, client: Client, folder: str) -> None:
    with not_fatal(output.warn, "could not check whether visitors can read the site"):
        config = client.internal.config()
        is_served = published_at(config, folder) or opened_examples(config, folder)
        if visibility(config, folder) is Visibility.PRIVATE and not is_served:
            command = command_text(session, "domain", "add", "HOST", "--to", folder)
            _notify(f"the site is private, so no visitor can read it yet; to publish it, run `{command}`")


def _optional_client(session: Session) -> Client | None:
    """Return a client that lasts as long as the command, or None if the token allows only deploys."""
    if session.gateway and not key_in_token(session.token):
        return None
    client = click.get_current_context().with_resource(session.client())
    try:
        _await_tunnel(client)
    except DwsError:
        return None  # a proxy without WebSockets still takes deploys
    return client


def _await_tunnel(client: Client) -> None:
    """Wait until the client's gateway, if it has one, has accepted the token. Raises DwsError."""
    client.internal.run(author_of)


def _domains_after_deploy(site: Site) -> tuple[list[Domain], list[Domain]]:
    """Return a site's domains and redirects. An error is only a warning, because the deploy has succeeded."""
    try:
        domains = site.domains()
        return domains, site.redirects() if domains else []
    except DwsError as error:
        output.warn(f"could not look up the site's domains: {error}")
        return [], []


def _report(
    session: Session, site: str, result: DeployResult, urls: SiteUrls, redirects: list[Domain]
) -> None:
    """Print the release that a deploy made, and where to find it."""
    made, state = result.release, result.after
    previous = state.kept_release(made.number).previous
    if session.json:
        sent = {"sent_files": result.sent_files, "sent_bytes": result.sent_bytes, "urls": urls.live()}
        sent["redirects"] = [domain.host for domain in redirects]
        return output.emit_json(_release_json(made, urls) | _change_json(site, state.shown, previous) | sent)
    title = output.printable(f"release {made.number} of {site}/")
    size = f"{output.counted(made.files, 'file')}, {output.bytes_text(made.size_bytes)}"
    size += f"; sent {output.counted(result.sent_files, 'file')}, {output.bytes_text(result.sent_bytes)}"
    size += " including the manifest"
    if made.preview_path:
        output.data(f"{title} is a preview: {size}\n{output.printable(urls.preview(made))}")
        if not (made.preview_url or urls.gateway or urls.live()):
            output.say("this path works on any host of the site; set DWS_PUBLIC_URL to print its public URL")
        command = command_text(session, "release", f"{site}/", str(made.number))
        return output.say(output.printable(f"run `{command}` to activate it"))
    if result.is_new:
        output.data(f"{title} is active{_in_place_of(previous)}: {size}")
    elif result.sent_files:
        output.data(f"{title} is active, and its missing content was stored again: {size}")
    else:
        output.data(f"{title} is active, and has these files already")
    for url in urls.live():
        output.data(output.printable(url))
    for domain in redirects:
        output.say(output.printable(f"{domain.host} redirects to {domain.redirect_to}"))
    if result.is_new and (old := state.release(previous)) and not old.manifest:
        pages = output.pages_text(old.files)
        output.say(f"the {pages} stored there by `dws put` became release {old.number}")


def _say_each(lines: Sequence[str]) -> None:
    for line in lines:
        output.say(output.printable(line))


def _report_dry_run(
    session: Session, site: str, result: DeployResult, changes: Changes, domains: Sequence[str]
) -> None:
    made = result.release
    paths = {"add": changes.added, "change": changes.changed, "remove": changes.removed}
    if session.json:
        document = {"site": site or "/", "dry_run": True, "files": made.files, "bytes": made.size_bytes}
        output.emit_json(document | asdict(changes))
    else:
        output.data_lines(f"{verb:<7} {output.printable(it)}" for verb, some in paths.items() for it in some)
    counts = ", ".join(f"{len(some):,} {name}" for name, some in asdict(changes).items())
    size = f"{output.counted(made.files, 'file')}, {output.bytes_text(made.size_bytes)}"
    kind = "a preview" if made.state == "preview" else f"release {made.number}"
    lines = [f"would publish {size} as {kind} of {site}/: {counts}"]
    if not result.is_new:
        lines = [f"would make no release: {kind} of {site}/ has these files already"]
    lines += (f"would serve the site on {host}" for host in domains)
    if gone := _removed_releases(result):
        lines.append(f"would remove old releases: {gone}")
    _say_each(lines)


def _removed_releases(result: DeployResult) -> str:
    kept = {each.number for each in result.after.kept}
    return ", ".join(str(each.number) for each in result.before.kept if each.number not in kept)


def _report_side_effects(result: DeployResult, message: str) -> None:
    before, state = result.before, result.after
    if message and not result.is_new:
        output.say("the message was not stored, because no release was made")
    if gone := _removed_releases(result):
        output.say(f"removed old releases: {gone}")
    if (before.keep, before.grace_s) != (state.keep, state.grace_s):
        output.say(f"from now on {_policy_text(state)}")


@examples("""
  dws releases /blog
  dws releases /blog 7 --files
  dws releases /blog --download site       download the active release
  dws releases /blog --remove-preview feature/x
""")
@click.command()
@click.argument("prefix", metavar="SITE")
@click.argument("which", metavar="[RELEASE]", required=False)
@click.option("--files", "lists_files", is_flag=True, help="List the files of RELEASE.")
@click.option(
    "--download", "directory", metavar="DIR", type=LocalPath(file_okay=False, path_type=Path),
    help="Write the files of RELEASE to a new or empty directory.",
)  # fmt: skip
@click.option("--remove-preview", "preview", metavar="NAME", help="Remove a preview, by its name or number.")
@_deploy_command
def releases(
    session: Session, /, prefix: str, which: str | None, lists_files: bool, directory: Path | None,
    preview: str | None,
) -> None:  # fmt: skip
    """List the releases of a site.

    RELEASE is a release number or a preview's name, and defaults to the active release. --files and
    --download need an admin key if you connect through a gateway.
    """
    if lists_files + (directory is not None) + (preview is not None) > 1:
        raise click.UsageError("use only one of --files, --download and --remove-preview")
    if which is not None and not lists_files and directory is None:
        raise click.UsageError("RELEASE requires --files or --download")
    with _site(session, prefix, needs_client=lists_files or directory is not None) as site:
        if lists_files:
            _report_files(session, site.files(which))
        elif directory is not None:
            _report_download(session, site.download(directory, which), directory)
        elif preview is not None:
            _report_removal(session, site.prefix, site.remove_preview(preview))
        else:
            _list_releases(session, site)


def _list_releases(session: Session, site: Site) -> None:
    state = site.state()
    infos = site.describe(state)
    urls = SiteUrls(session, site.prefix, site.domains() if any(it.preview_path for it in infos) else [])
    if session.json:
        return output.emit_json_list([_release_json(each, urls) for each in infos])
    headings = [">release", "state", "made", "by", ">files", ">bytes", "key", "message", "name", ""]
    rows = (
        (
            str(it.number), it.state, output.time_text(it.made_at), it.by or "(put)", f"{it.files:,}",
            output.bytes_text(it.size_bytes), it.key_name, _summary(it.message), it.preview_name,
            it.preview_path and urls.preview(it),
        )
        for it in infos
    )  # fmt: skip
    output.data(output.table(headings, rows))
    output.say(_policy_text(state))


def _summary(message: str) -> str:
    """Return the start of a message's first line, with an ellipsis if there is more."""
    start = message.strip().partition("\n")[0][:_MESSAGE_SHOWN_CHARS]
    return start if start == message.strip() else f"{start}..."


def _report_files(session: Session, files: list[ReleaseFile]) -> None:
    if session.json:
        fields = ({"path": it.path, "bytes": it.size, "digest": it.digest.hex()} for it in files)
        return output.emit_json_list(fields)
    output.data(output.table([">bytes", "path"], ((f"{it.size:,}", it.path) for it in files)))


def _report_download(session: Session, files: list[ReleaseFile], directory: Path) -> None:
    size_bytes = sum(file.size for file in files)
    size = f"{output.counted(len(files), 'file')}, {output.bytes_text(size_bytes)}"
    text = output.printable(f"downloaded {size} to {directory}")
    session.print_result({"files": len(files), "bytes": size_bytes}, text)


def _report_removal(session: Session, site: str, number: int) -> None:
    text = output.printable(f"removed preview {number} of {site}/")
    session.print_result({"site": site or "/", "removed": number}, text)


@click.command(epilog="\b\nExamples:\n  dws release /blog 7\n  dws release 7\n")
@click.argument("words", metavar="[SITE] N", nargs=-1, required=True)
@_consent_options
@prompts.yes_option
@_deploy_command
def release(session: Session, /, words: tuple[str, ...], yes: bool, **accepted: Any) -> None:
    """Activate a preview or another release of a site.

    SITE is optional if only one site in the cluster has releases. A deploy key always requires it.
    """
    prefixes, last = words[:-1], words[-1]
    if not (last.isdecimal() and int(last)):
        raise click.UsageError(
            "the last argument must be a release number from `dws releases`, as in `dws release /blog 7`"
        )
    number = int(last)
    if not prefixes and (client := _optional_client(session)):
        prefixes = released.all_sites(client)
    if len(prefixes) != 1:
        raise click.UsageError(f"specify exactly one site, as in `dws release /blog {number}`")
    with _site(session, prefixes[0]) as site:
        confirm = prompts.confirmation(may_ask=not (yes or session.json))
        _report_activation(session, site.prefix, site.release(number, confirm=confirm, **accepted))


@examples("""
  dws rollback /blog
  dws rollback /blog 4
  dws rollback /blog --grace 0     also cut off the web pages that are still open
""")
@click.command()
@click.argument("prefix", metavar="SITE")
@click.argument("number", metavar="[N]", type=_NUMBER, required=False)
@click.option(
    "--grace", "grace_s", metavar="TIME", type=_grace_seconds,
    help="Serve files of replaced releases for at most this long, for this rollback only; 0 stops at once.",
)  # fmt: skip
@click.option(
    "--old-passwords", is_flag=True,
    help="Use only the passwords in the old release's files, even if that publishes protected ones.",
)  # fmt: skip
@_consent_options
@_deploy_command
def rollback(
    session: Session, /, prefix: str, number: int | None, grace_s: float | None, old_passwords: bool,
    **accepted: Any,
) -> None:  # fmt: skip
    """Roll a site back to an earlier release.

    N defaults to the release that the current one replaced when it was published. A rollback does not wait
    for a running deploy. It keeps the live passwords: if release N lacks them, a copy of it that has them is
    activated.

    New visitors get nothing of the undone release. Web pages that are still open keep its scripts, styles,
    fonts and images during the site's grace period.
    """
    with _site(session, prefix) as site:
        change = site.rollback(
            number, grace_s=grace_s, keep_passwords=not old_passwords,
            confirm=prompts.confirmation(may_ask=not session.json), **accepted,
        )  # fmt: skip
        _report_activation(session, site.prefix, change)
    if grace_s == 0:
        output.say("the files of replaced releases are no longer served")


def _report_activation(session: Session, site: str, change: Activation) -> None:
    text = " already" if change.shown == change.previous else _in_place_of(change.previous)
    document = _change_json(site, change.shown, change.previous)
    session.print_result(document, output.printable(f"release {change.shown} of {site}/ is active{text}"))
    _say_each(change.summary)


@contextmanager
def _site(session: Session, prefix: str, *, needs_client: bool = False) -> Iterator[Site]:
    """Yield a site. A gateway's deploy requests are preferred to the tunnel, which needs an admin key."""
    prefix = f"{checked_site(windows.page_prefix(prefix))}/"

    def notify(line: str) -> None:
        # The gateway or the library wrote the notice, without the flags that select this cluster.
        _notify(line.replace("run `dws ", f"run `{command_text(session)} "))

    if session.gateway and needs_client and not session.token:
        raise _missing_admin_key(session)
    if session.gateway and not needs_client:
        token, timeout_s = session.token, session.timeout_s or GATEWAY_TIMEOUT_S
        yield Site.via_gateway(session.gateway, prefix, token, timeout_s=timeout_s, on_notice=notify)
    else:
        with session.client() as client:
            if session.gateway:
                _require_admin_key(session, client)
            yield Site(client, prefix, on_notice=notify)


def _require_admin_key(session: Session, client: Client) -> None:
    """Raise ConfigError if the token or the gateway is good only for deploys."""
    from dws.sdk.tunnel.handshake import NotAnAdmin  # direct connections need neither TLS nor WebSockets

    try:
        _await_tunnel(client)
    except NotAnAdmin:
        raise _missing_admin_key(session) from None
    except (NotAllowed, Unreachable, TimedOut):
        raise
    except DwsError as error:
        raise ConfigError(str(error)) from None


def _missing_admin_key(session: Session) -> ConfigError:
    return ConfigError(
        "adding a domain or reading a release's files is not possible through a gateway without an admin"
        f" access key; use one in `dws login {session.gateway}` or DWS_TOKEN, or connect directly with -b"
    )


def _notify(line: str) -> None:
    output.say(f"dws: {output.printable(line)}")


def _release_json(release: ReleaseInfo, urls: SiteUrls) -> dict[str, object]:
    """Return a release in the form that `--json` prints."""
    return {
        "release": release.number, "state": release.state, "made": release.made_at, "by": release.by,
        "files": release.files, "bytes": release.size_bytes,
        "preview": urls.preview(release) if release.preview_path else None,
        "preview_name": release.preview_name or None, "key": release.key_name or None,
        "message": release.message,
    }  # fmt: skip


def _change_json(site: str, shown: int, previous: int) -> dict[str, object]:
    return {"site": site or "/", "shown": shown or None, "previous": previous or None}


def _policy_text(state: SiteState) -> str:
    grace = f"a grace period of {output.duration_text(state.grace_s)}" if state.grace_s else "no grace period"
    return f"the site keeps {output.counted(state.keep, 'release')}, with {grace}"


def _in_place_of(number: int) -> str:
    return f" in place of release {number}" if number else ""
