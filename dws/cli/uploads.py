"""The `dws put` command, which uploads files and directories as pages."""

import sys
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import click

from dws.cli import exits, exposure, mirror, output, password_changes, released, site_checks, times
from dws.cli.session import Session, client_options, json_option, pass_session
from dws.errors import DwsError
from dws.messages import ABSENT
from dws.names import check_name, format_version, parse_version
from dws.nodes.trees import PlannedFile, scan

if TYPE_CHECKING:
    from dws.nodes.client import Progress


def tree_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add the options that select which files of a directory are uploaded."""
    follow_links = click.option("--follow-links", is_flag=True, help="Store what symbolic links lead to.")
    exclude = click.option(
        "--exclude", metavar="GLOB", multiple=True,
        help="Leave this out, as a line of a .gitignore would; repeatable.",
    )  # fmt: skip
    no_hidden = click.option(
        "--no-hidden", is_flag=True, help="Leave out what begins with a dot, but for .well-known."
    )
    return follow_links(exclude(no_hidden(command)))


@click.command(
    epilog="""\b
Examples:
  dws put index.html                     store /index.html
  dws put site --to /                    store what is in site/, as /index.html …
  dws put a.css img --to /static         /static/a.css, and img's files below /static
  dws put site --to /docs --dry-run      show which page each file would be
  dws put site --to /docs --delete       … and remove pages below /docs/ whose file is gone
  dws put site --no-hidden               without .git, .env and the like
  dws put site --exclude '*.psd' --exclude /drafts
  dws put site --to /preview --keep 30d  gone in 30 days, unless it is put again
  date | dws put - --to /now.txt         store standard input
  dws put index.html --if-version 3.17   only if nobody has changed it since
"""
)
@click.argument("paths", metavar="PATH...", nargs=-1, required=True)
@click.option("--to", metavar="PREFIX", help="Where the pages go.  [default: /; for -, the page's name]")
@tree_options
@click.option(
    "--delete", is_flag=True, help="Remove pages below PREFIX that the directory has no file for; asks first."
)
@click.option("-y", "--yes", is_flag=True, help="Do not ask.")
@click.option("--copies", metavar="N", help="Store on so many servers.  [env DWS_COPIES; default: cluster's]")
@click.option(
    "--keep",
    "keep_s",
    metavar="TIME",
    callback=times.keep_seconds,
    help="Remove the pages after so long, such as 12h or 30d.  [default: never]",
)
@click.option("--if-absent", is_flag=True, help="Only if none of the pages exists.")
@click.option("--if-version", metavar="V", help="Only if the page has this version; for one page.")
@click.option("--dry-run", is_flag=True, help="Show the plan; send nothing.")
@json_option
@client_options
@pass_session
def put(
    session: Session, /, paths: tuple[str, ...], to: str | None, follow_links: bool, exclude: tuple[str, ...],
    delete: bool, yes: bool, copies: str | None, if_absent: bool, if_version: str | None, dry_run: bool,
    keep_s: float | None, no_hidden: bool,
) -> int:  # fmt: skip
    """Upload files and directories as pages.

    A file is stored under the prefix with its own name. A directory's contents are stored under the prefix,
    as with `cp -r dir/. prefix`. Pages are sent in atomic batches of up to 1,000 pages and 64 MiB. When the
    command returns, each page is on two servers by default. Unchanged pages are not uploaded again.

    If there are invalid page names, or symbolic links without --follow-links, they are listed and nothing is
    uploaded.

    --exclude uses .gitignore syntax: '*.bak' matches at any depth, /drafts only at the top level, and build/
    only directories. '!keep.bak' includes a file that an earlier pattern excluded.

    Hidden files are uploaded with a warning. Invalid lines in _headers and _redirects also cause a warning.
    On a terminal, you must confirm before a .env file or a private key is uploaded.

    Pages put into a deployed site are stored, but visitors do not see them while a deployed release is
    active.

    Every put resets the expiry of its pages, including unchanged ones. Without --keep, they never expire.

    --delete removes pages after all files are stored, in atomic batches of up to 1,000. It keeps pages that
    match --exclude or --no-hidden, and the page named PREFIX itself. With --dry-run, it lists the pages that
    would be stored, left unchanged and removed.

    _headers files are stored first and removed last. If a changed _headers file drops a password, the pages
    that it protected are replaced or removed before that file is stored.
    """
    if "/" in paths[1:]:
        raise click.UsageError("/ would be all files of this machine; to say where pages go, write --to /")
    condition = _condition(if_absent, if_version)
    if delete:
        mirror.check_usage(paths, to, condition, asks=not (yes or dry_run))
    to = "/" if to is None else to
    options: dict[str, Any] = session.patience() | _copies(session, copies)
    if keep_s is not None:
        options["keep_s"] = keep_s
    if "-" in paths:
        if len(paths) > 1:
            raise click.UsageError("- (standard input) goes alone, with its name in --to")
        _put_stdin(session, to, condition, options, dry_run)
        return exits.OK
    if no_hidden:
        exclude = (*exposure.HIDDEN_PATTERNS, *exclude)
    plan = scan(paths, to, follow_links=follow_links, exclude=exclude)
    released.check_ordinary(page.name for page in plan)
    if if_version and len(plan) != 1:
        raise click.UsageError(f"--if-version is for one page, and these are {len(plan):,}")
    may_ask = not (yes or dry_run or session.json)
    if not exposure.review(plan, to, session.settings.get("sites"), may_ask=may_ask):
        return exits.FAILED
    change = mirror.compare(session, plan, paths[0], to, exclude) if delete else None
    if change is not None and no_hidden:
        exposure.warn_of_kept(change.there.keys() - {page.name for page in plan}, to)
    if dry_run:
        if change is None:
            _show_plan(session, plan)
        else:
            change.show(session)
        return exits.OK
    if change is not None and not yes and not change.confirm():
        return exits.FAILED
    _report(session, _apply(session, plan, change, condition, options), keep_s)
    return exits.OK


def _apply(
    session: Session,
    plan: Sequence[PlannedFile],
    change: mirror.Difference | None,
    condition: int | None,
    options: dict[str, Any],
) -> dict[str, Any]:
    """Store the files and remove the pages that --delete selected, starting with any that lose a password."""
    surplus = {record.name for record in change.surplus} if change else set()
    # With --if-absent, nothing is replaced or removed.
    first = set() if condition == ABSENT else password_changes.losing_protection(session, plan, surplus)
    if change is None:
        return _store(session, plan, first, condition, options)
    removed = change.remove(session, first, "no file was stored, and")
    told = _store(session, plan, first, condition, options)
    removed += change.remove(session, surplus - first, "all files were stored, but")
    return told | {"removed": removed}


def _store(
    session: Session,
    plan: Sequence[PlannedFile],
    first: set[str],
    condition: int | None,
    options: dict[str, Any],
) -> dict[str, Any]:
    if len(plan) == 1:
        [page] = plan
        options["modified"] = {page.name: page.path.stat().st_mtime}
        return _put_one(session, page.name, page.path, condition, options)
    return _put_many(session, plan, first, options | {"if_absent": condition == ABSENT})


def _put_one(
    session: Session, name: str, source: Any, condition: int | None, options: dict[str, Any]
) -> dict[str, Any]:
    """Upload one page from a file or stream, and return the result, including the page's new version."""
    conditions = None if condition is None else {name: condition}
    with session.client() as client, output.ProgressBar("put") as bar:
        result = client.put({name: source}, conditions=conditions, on_progress=bar, **options)
        released.warn_if_unseen(client, [name])
    # An unchanged page keeps its existing version.
    version = {} if result.skipped else {"version": format_version(result.version)}
    return _told(1, result.bytes, len(result.skipped), result.copies) | version


def _put_many(
    session: Session, plan: Sequence[PlannedFile], first: set[str], options: dict[str, Any]
) -> dict[str, Any]:
    """Upload many files in concurrent batches, starting with those named in `first`.

    Each batch is atomic, but the whole upload is not. After a failure, a warning says how many were stored.
    """
    stages = [page for page in plan if page.name in first], [page for page in plan if page.name not in first]
    stored = skipped = 0

    def progress(told: "Progress") -> None:
        nonlocal stored
        stored = bar.shift_pages + told.pages_done
        bar(told)

    bar = output.ProgressBar("put", pages=len(plan), total_bytes=sum(page.size for page in plan))
    with session.client() as client, bar:
        try:
            for files in stages:
                result = client.upload_files(files, on_progress=progress, **options)
                bar.shift_pages += result.pages
                bar.shift_bytes += result.bytes
                skipped += result.skipped
        except DwsError:
            if stored:
                output.warn(
                    f"at least {stored:,} of {output.pages_text(len(plan))} were stored before this failed;"
                    " the same command again sends only what is missing"
                )
            raise
        released.warn_if_unseen(client, (page.name for page in plan))
    return _told(bar.shift_pages, bar.shift_bytes, skipped, result.copies)


def _put_stdin(
    session: Session, name: str, condition: int | None, options: dict[str, Any], dry_run: bool
) -> None:
    if name.endswith("/"):
        raise click.UsageError("- (standard input) needs the page's whole name: --to /name")
    check_name(name)
    released.check_ordinary([name])
    if dry_run:
        return output.data(f"- → {name}")
    _report(session, _put_one(session, name, sys.stdin.buffer, condition, options), options.get("keep_s"))
    if site_checks.holds_rules(name):  # stdin cannot be reread, so check the stored page
        with session.client() as client:
            for finding in site_checks.check_pages(client, [name], session.settings.get("sites")):
                output.warn(site_checks.as_line(finding))


def _told(pages: int, total_bytes: int, skipped: int, copies: int) -> dict[str, Any]:
    """Return the result of a put in the form that `--json` prints."""
    return {"pages": pages, "bytes": total_bytes, "skipped": skipped, "copies": copies}


def _report(session: Session, told: dict[str, Any], keep_s: float | None) -> None:
    if session.json:
        return output.emit_json(told)
    stored = f"stored {output.pages_text(told['pages'])}, {output.bytes_text(told['bytes'])}"
    unchanged = f", {told['skipped']:,} of them unchanged" if told["skipped"] else ""
    version = f", version {told['version']}" if "version" in told else ""
    removed = f"; removed {output.pages_text(told['removed'])}" if "removed" in told else ""
    kept = f", kept until {output.time_text(time.time() + keep_s)} UTC" if keep_s else ""
    output.data(f"{stored}{unchanged}, copies {told['copies']}/{told['copies']}{version}{kept}{removed}")


def _condition(if_absent: bool, if_version: str | None) -> int | None:
    if if_absent and if_version:
        raise click.UsageError("--if-absent and --if-version exclude each other")
    if if_version:
        try:
            return parse_version(if_version)
        except ValueError as error:
            raise click.UsageError(f"--if-version: {error}") from None
    return ABSENT if if_absent else None


def _copies(session: Session, flag: str | None) -> dict[str, int]:
    """Return the `copies` argument for a put if a flag or setting specifies it, and {} otherwise."""
    if flag is None and not session.settings.is_set("config.copies"):
        return {}
    return {"copies": session.settings.config({"copies": flag}).copies}


def _show_plan(session: Session, plan: Sequence[PlannedFile]) -> None:
    if session.json:
        return output.emit_json_list(
            {"name": page.name, "path": str(page.path), "size": page.size} for page in plan
        )
    for page in plan:
        output.data(output.printable(f"{page.path} → {page.name}"))
    total = output.bytes_text(sum(page.size for page in plan))
    output.say(f"would store {output.pages_text(len(plan))}, {total}")
