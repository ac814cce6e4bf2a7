"""The `dws put` command, which uploads files and directories as pages."""

import io
import os
import posixpath
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import click

from dws.access.guard_files import can_protect
from dws.access.site_rules import FILE_MAX_BYTES
from dws.access.visibility import is_public
from dws.bulk.uploads import Upload, check_patterns, hidden_files
from dws.cli import output, prompts, times, trees, windows
from dws.cli.files import mirror, put_target
from dws.cli.files.undo_notes import UndoNote
from dws.cli.help_layout import CLIENT_GROUPS, examples, grouped
from dws.cli.history_text import WrittenFiles
from dws.cli.local_path import PATH_TEXT
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command, stacked
from dws.deploy.project import config_above, read_rules
from dws.doctor import site_checks
from dws.doctor.rules.findings import Finding
from dws.doctor.rules.sites import check_unapplied, may_be_meant_as_site, scripts_blocked
from dws.errors import DwsError, Refused
from dws.hazards import Confirm, Consent
from dws.protocol.messages import ABSENT
from dws.protocol.names import check_changeable, check_name, format_version, parse_version
from dws.protocol.urls import NETLIFY_TOML, is_netlify_toml
from dws.sdk.calls import ClientCalls
from dws.sdk.client import Client, Progress, page_calls
from dws.sdk.inputs.content_types import content_type
from dws.sdk.inputs.file_scan import (
    DOTFILE_PATTERNS,
    HiddenFiles,
    PlannedFile,
    folder_name,
    scan,
    with_page_names,
)
from dws.sdk.inputs.ignore_patterns import IgnorePatterns, PatternUse
from dws.sdk.transport.thread_runner import complete
from dws.tenancy.config import ClusterConfig, top_folder

#: The options that select which files of a directory are uploaded.
tree_options = stacked(
    click.option("--follow-links", is_flag=True, help="Follow symbolic links."),
    click.option(
        "--exclude", metavar="GLOB", multiple=True,
        help="Skip files that match this .gitignore-style pattern or local path; repeatable.",
    ),
    click.option("--no-hidden", is_flag=True, help="Skip names that start with a dot, except .well-known."),
)  # fmt: skip


@examples("""
  dws put index.html                     store /index.html
  dws put site --to /                    store the contents of site/ as /index.html, …
  dws put a.css --to /static/            store /static/a.css
  dws put new.csv --as /shop/prices.csv  store a file under another name
  dws put css img --with-folders         store /css/… and /img/…, as `cp -r` would
  dws put site --to /docs --dry-run      show the name that each file would get
  dws put site --to /docs --delete       also remove the files under /docs/ that site/ lacks
  dws put site --exclude '*.psd' --exclude /drafts
  dws put site --to /preview --keep 30d  expire the files in 30 days, unless they are put again
  date | dws put - --to /now.txt         store standard input
  dws put index.html --if-version 3.17   store only if the file is still at version 3.17
""")
@click.command(cls=grouped("--to --as --with-folders --delete --exclude --dry-run", CLIENT_GROUPS))
@click.argument("paths", metavar="PATH...", type=PATH_TEXT, nargs=-1, required=True)
@click.option(
    "--to", metavar="PREFIX", type=windows.page_prefix,
    help="Target folder, or the file name if PATH is -.  [default: /]",
)  # fmt: skip
@click.option("--as", "name", metavar="NAME", type=windows.page_prefix, help="Full name of a single file.")
@click.option("--with-folders", is_flag=True, help="Store each directory under its own name.")
# Directories are always uploaded recursively, but people type the flag of `cp`.
@click.option("-r", "-R", "--recursive", is_flag=True, hidden=True, expose_value=False)
@tree_options
@click.option("--include-hidden", is_flag=True, help="Publish hidden files, like .git/ or prod.env.")
@click.option("--delete", is_flag=True, help="Remove files under PREFIX that PATH lacks (prompts).")
@prompts.yes_option
@prompts.allow_public_option
@prompts.allow_losses_option
@prompts.allow_secret_option
@prompts.allow_unseen_option
@click.option("--copies", metavar="N", help="Number of replicas.  [env DWS_COPIES; default: the cluster's]")
@click.option(
    "--keep",
    "keep_s",
    metavar="TIME",
    type=times.page_lifetime,
    help="Remove the files after this time, such as 12h or 30d.  [default: never]",
)
@click.option("--if-absent", is_flag=True, help="Store only if none of the files exists.")
@click.option("--if-version", metavar="V", help="Store only if the file is at version V (single file only).")
@click.option("--dry-run", is_flag=True, help="Show what would be done, without changing anything.")
@client_command
def put(
    session: Session, /, paths: tuple[str, ...], to: str | None, follow_links: bool, exclude: tuple[str, ...],
    delete: bool, yes: bool, copies: str | None, if_absent: bool, if_version: str | None, dry_run: bool,
    keep_s: float | None, no_hidden: bool, include_hidden: bool, name: str | None, with_folders: bool,
    allow_secret: tuple[str, ...], **accepted: bool,
) -> None:  # fmt: skip
    """Upload files and directories.

    A file is stored under the prefix with its own name. A directory's contents are stored under the prefix,
    as with `cp -r dir/. prefix`. Existing files are replaced, and the output names them.

    For a single file, a PREFIX without a final slash is its full name if it ends with the local name and
    suffix, such as prices.csv, or if it names a stored file with the same suffix.

    Files are spread over the web servers in atomic batches of up to 1,000 files and 64 MiB. When the command
    returns, each file is on two servers by default. Unchanged files are not uploaded again.

    If there are invalid file names, or symbolic links without --follow-links, they are listed and nothing is
    uploaded.

    --exclude uses .gitignore syntax: '*.bak' matches at any depth, /drafts only at the top level, and build/
    only directories. '!keep.bak' includes a file that an earlier pattern excluded. A local path, such as
    site/drafts, works too. A pattern that matches nothing causes a warning.

    If visitors can read the target, hidden files are left out. One that is given as a PATH is stored, but
    visitors get it only with --include-hidden. The upload is refused if it would publish a secret, such as a
    private key or a database, or end a password, or if a deployed site would hide it. A private target takes
    every file.

    Every put resets the expiry of its files, including unchanged ones. Without --keep, they never expire.

    --delete removes files after the upload is complete, in atomic batches of up to 1,000. It keeps files
    that match --exclude or --no-hidden, and the file named PREFIX itself. With --dry-run, it lists the files
    that would be stored, left unchanged and removed.

    _headers files, which can set Basic-Auth passwords, are stored first and removed last. If the upload takes
    a password off some files, those are replaced or removed first, so their old content is never public.
    """
    if no_hidden and include_hidden:
        raise click.UsageError("use only one of --no-hidden and --include-hidden")
    paths = tuple(windows.expand_wildcards(paths))
    if "/" in paths[1:] or os.sep in paths[1:]:
        raise click.UsageError("/ as a source would upload every file on this host; did you mean --to /?")
    condition = _condition(if_absent, if_version)
    may_ask = not (yes or dry_run or session.json)
    _check_target_options(paths, to, name, with_folders=with_folders, delete=delete)
    if delete:
        mirror.check_usage(paths, to, condition, asks=not (yes or dry_run))
    if to is None:
        put_target.check_last_source(paths)
    to = name or to or "/"
    options: dict[str, Any] = session.timeout_options() | _copies(session, copies)
    if keep_s is not None:
        options["keep_s"] = keep_s
    target = put_target.Connection(session, dry_run=dry_run)
    if "-" in paths:
        if len(paths) > 1:
            raise click.UsageError("- (standard input) must be the only source; set the file name with --to")
        consent = Consent.of(allow_secret, **accepted).within(posixpath.dirname(to))
        _put_stdin(session, target, to, condition, options, consent, include_hidden=include_hidden)
        return
    put_target.check_stray_sources(paths, exclude)
    use = PatternUse(exclude)
    if no_hidden:
        exclude = (*DOTFILE_PATTERNS, *exclude)
    if name or put_target.names_file(target, paths, to, may_ask=may_ask):
        name, to = to, to[: to.rindex("/") + 1]
    with_folders = with_folders or put_target.keeps_folders(paths, to, may_ask=may_ask)
    hidden = hidden_files(
        lambda: target.config or ClusterConfig(), exclude, include_hidden=include_hidden or allow_secret
    )
    plan = scan(
        paths, to, follow_links=follow_links, exclude=exclude, use=use, with_folders=with_folders,
        skips_hidden=hidden.skips,
    )  # fmt: skip
    plan = [page._replace(name=name) for page in plan] if name else plan
    for page in plan:
        check_changeable(page.name)
    if if_version and len(plan) != 1:
        raise click.UsageError(f"--if-version requires exactly one file, got {len(plan):,}")
    patterns = IgnorePatterns(exclude, Path(paths[0]), use)
    configs = [] if patterns.names(NETLIFY_TOML) else _configs_above(paths, to, plan, with_folders)
    change = mirror.compare(session, plan, paths[0], to, exclude, use) if delete else None
    removed, old_names = (change.surplus_names, change.old_names()) if change else ((), {})
    check_patterns(use, to, target.config or ClusterConfig(), plan, removed)
    reviewed = Upload(
        page_calls(target.client), Consent.of(with_page_names(allow_secret, plan), **accepted).within(to),
        {it.name: it.head for it in plan}, removed, old_names=old_names, left_out=hidden.files + configs,
        config=target.config, confirm=prompts.confirmation(may_ask=may_ask), hidden=hidden, files=plan,
    )  # fmt: skip
    _review(session, reviewed, {it.name: it.origin for it in plan})
    _check_unmatched(use, reviewed.confirm)
    if dry_run:
        _show_dry_run(session, plan, change, condition)
        return
    if change is not None and change.surplus and not yes:
        change.confirm()
    written = WrittenFiles()
    with target.client as client, reviewed:
        upload = partial(_store, client, plan, condition, options | {"extras": reviewed.extras}, written)
        if change is None:
            info, note = upload(lambda: None), UndoNote()
        else:
            flags = {"follow_links": follow_links, "include_hidden": include_hidden, **accepted}
            values = {"exclude": patterns.lines, "allow-secret": allow_secret}
            arguments = [str(Path(paths[0]).absolute()), "--to", to, "--delete"]
            arguments += [f"--{option}={it}" for option in values for it in values[option]]
            arguments += [f"--{option.replace('_', '-')}" for option in flags if flags[option]]
            arguments += [f"--copies={copies}"] * bool(copies) + [f"--keep={keep_s}s"] * bool(keep_s)
            rules = {file.name: read_rules(file.path) for file in plan if can_protect(file.name)}
            info, note = change.apply(session, arguments, rules, upload)
        put_target.warn_of_clash(client, name or to)
    _report(session, info | note.json, keep_s, written)
    if change is not None and not session.json:
        output.data_lines(change.result_lines())
    note.show()


def _check_target_options(
    paths: Sequence[str], to: str | None, name: str | None, *, with_folders: bool, delete: bool
) -> None:
    if with_folders and delete:
        raise click.UsageError("--delete cannot be combined with --with-folders; name the folder in --to")
    trees.check_typed_target(name or to or "")
    if name is not None:
        if to is not None or len(paths) > 1 or os.path.isdir(paths[0]):
            raise click.UsageError("--as requires exactly one file, and cannot be combined with --to")
        if name.endswith("/"):
            raise click.UsageError("--as takes the file's whole name; for a folder, use --to")
        trees.check_name_or_prefix(name, is_prefix=False)
    elif to is not None and not to.startswith("/"):
        trees.check_name_or_prefix(to, is_prefix=True)


def _check_unmatched(use: PatternUse, confirm: Confirm | None) -> None:
    # A script passes the same patterns whether or not there is something to exclude.
    if not confirm:
        output.warn_of_each(use.warnings())
    elif use.warnings() and not confirm(use.warnings()):
        raise Refused("nothing was stored")


def _configs_above(
    paths: Sequence[str], to: str, plan: Sequence[PlannedFile], with_folders: bool
) -> list[PlannedFile]:
    """Return the `netlify.toml` that a deploy of each source would apply, with its name within the upload."""
    configs, names = [], {it.name for it in plan}
    for path in (it for it in paths if Path(it, "index.html").is_file()):
        name = posixpath.join(to, folder_name(path) if with_folders else "", NETLIFY_TOML)
        if name not in names and (config := config_above(Path(path))):
            configs.append(PlannedFile(name, config, 0))
    return configs


def _review(session: Session, change: Upload, origins: Mapping[str, str]) -> None:
    """Raise Unsafe unless the user accepts each hazard. `origins` has the local path of each page."""
    findings = list(_findings(session, change, origins))
    if change.config:  # a dry run also works without a cluster
        complete(change.review())
    output.warn_of_each(map(site_checks.line_of, findings))
    change.report(lambda text: output.say(f"dws: {output.printable(text)}"))


def _findings(session: Session, change: Upload, origins: Mapping[str, str]) -> Iterator[Finding]:
    """Yield the rules and the scripts that will have no effect for visitors."""
    config = change.config or ClusterConfig()
    sites = site_checks.sites_of(config, session.settings.get("sites"))
    for name in filter(site_checks.is_rules_file, origins):
        # A private site may get its domain later.
        if is_public(config, name) or ((bucket := config.bucket(top_folder(name))) and bucket.is_site):
            yield from site_checks.check_file(
                name, origins[name], change.stored[name](FILE_MAX_BYTES + 1), sites
            )
    for file in (it for it in change.left_out if is_netlify_toml(it.name) and is_public(config, it.name)):
        yield from check_unapplied(NETLIFY_TOML, read_rules(file.path), is_guard=False)
    pages = (it for it in origins if it.count("/") > 1 and content_type(it) == "text/html")
    buckets = {top_folder(it) for it in pages if may_be_meant_as_site(config, it)}
    yield from map(scripts_blocked, sorted(buckets))


def _store(
    client: Client, plan: Sequence[PlannedFile], condition: int | None, options: dict[str, Any],
    written: WrittenFiles, check: Callable[[], None],
) -> dict[str, Any]:  # fmt: skip
    if len(plan) == 1:
        [page] = plan
        options["modified"] = {page.name: page.path.stat().st_mtime}
        return _put_one(client, page.name, page.path, condition, options, written)
    return _put_many(client, plan, options | {"if_absent": condition == ABSENT}, written, check)


def _put_one(
    client: Client, name: str, source: Any, condition: int | None, options: dict[str, Any],
    written: WrittenFiles,
) -> dict[str, Any]:  # fmt: skip
    """Upload one page from a file or stream, and return the result, including the page's new version."""
    conditions = None if condition is None else {name: condition}
    with ProgressBar("put") as bar:
        result = client.put({name: source}, conditions=conditions, on_progress=bar, **options)
    written.add(name, is_replaced=result.new == [] and not result.skipped)
    # An unchanged page keeps its existing version.
    version = {} if result.skipped else {"version": format_version(result.version)}
    return _summary(1, result.bytes, len(result.skipped), result.copies) | version


def _put_many(
    client: Client, plan: Sequence[PlannedFile], options: dict[str, Any], written: WrittenFiles,
    check: Callable[[], None],
) -> dict[str, Any]:  # fmt: skip
    """Upload many files in concurrent batches.

    Each batch is atomic, but the whole upload is not. After a failure, a warning says how many were stored.
    """
    # `ClientCalls` does not repeat the review.
    calls, stored = page_calls(client).internal.sibling(ClientCalls), 0

    def progress(update: Progress) -> None:
        nonlocal stored
        stored = update.pages_done
        bar(update)
        check()

    bar = ProgressBar("put", len(plan), sum(page.size for page in plan))
    with bar:
        try:
            result = complete(calls.upload_files(plan, on_progress=progress, **options))
        except DwsError:
            if stored:
                output.warn(
                    f"at least {stored:,} of {output.pages_text(len(plan))} were stored before this failed;"
                    " run the same command again to upload only the rest"
                )
            raise
    replaced, new = set(result.replaced), set(result.new)
    # Unchanged pages come last, so that they do not displace new ones from the output.
    for page in sorted(plan, key=lambda it: it.name not in new):
        written.add(page.name, is_replaced=page.name in replaced)
    return _summary(result.pages, result.bytes, result.skipped, result.copies)


class _StandardInput:
    """Standard input, whose start the review reads before the upload does."""

    def __init__(self) -> None:
        self.start = sys.stdin.buffer.read(FILE_MAX_BYTES + 1)
        self._unread = io.BytesIO(self.start)
        # A terminal would wait for more input after the end.
        self._has_more = len(self.start) > FILE_MAX_BYTES

    def read(self, size_bytes: int) -> bytes:
        return self._unread.read(size_bytes) or (sys.stdin.buffer.read(size_bytes) if self._has_more else b"")


def _put_stdin(
    session: Session, target: put_target.Connection, name: str, condition: int | None,
    options: dict[str, Any], consent: Consent, *, include_hidden: bool,
) -> None:  # fmt: skip
    if name.endswith("/"):
        raise click.UsageError("- (standard input) requires a full file name: --to /name")
    check_name(name)
    check_changeable(name)
    if target.dry_run:
        return output.data(f"- → {output.printable(name)}")
    source, written = _StandardInput(), WrittenFiles()
    stored = {name: lambda size_bytes: source.start[:size_bytes]}
    hidden = HiddenFiles(include_hidden=include_hidden)
    reviewed = Upload(page_calls(target.client), consent, stored, config=target.config, hidden=hidden)
    _review(session, reviewed, {name: name})
    with target.client as client, reviewed:
        info = _put_one(client, name, source, condition, options | {"extras": reviewed.extras}, written)
        put_target.warn_of_clash(client, name)
    _report(session, info, options.get("keep_s"), written)


def _summary(pages: int, total_bytes: int, skipped: int, copies: int) -> dict[str, Any]:
    """Return the result of a put in the form that `--json` prints."""
    return {"pages": pages, "bytes": total_bytes, "skipped": skipped, "copies": copies}


def _report(session: Session, info: dict[str, Any], keep_s: float | None, written: WrittenFiles) -> None:
    stored = f"stored {output.pages_text(info['pages'])}, {output.bytes_text(info['bytes'])}"
    unchanged = f", {info['skipped']:,} of them unchanged" if info["skipped"] else ""
    version = f", version {info['version']}" if "version" in info else ""
    removed = f"; removed {output.pages_text(info['removed'])}" if "removed" in info else ""
    kept = f", kept until {output.time_text(time.time() + keep_s)}" if keep_s else ""
    copies = f", copies {info['copies']}/{info['copies']}"
    text = f"{stored}{unchanged}{written.replaced_text}{copies}{version}{kept}{removed}"
    session.print_result(info | {"replaced": written.replaced}, "\n".join([text, *written.lines()]))


def _condition(if_absent: bool, if_version: str | None) -> int | None:
    if if_absent and if_version:
        raise click.UsageError("--if-absent and --if-version are mutually exclusive")
    if if_version:
        try:
            return parse_version(if_version)
        except ValueError as error:
            raise click.UsageError(f"--if-version: {error}") from None
    return ABSENT if if_absent else None


def _copies(session: Session, flag: str | None) -> dict[str, int]:
    """Return {"copies": N} if a flag or setting gives the number of replicas, and {} otherwise."""
    if flag is None and not session.settings.is_set("config.copies"):
        return {}
    return {"copies": session.settings.config({"copies": flag}).copies}


def _show_dry_run(
    session: Session, plan: Sequence[PlannedFile], change: mirror.Difference | None, condition: int | None
) -> None:
    if change is not None:
        return change.show(session)
    _show_plan(session, plan)
    if not session.json and condition is None:
        _show_replacements(session, plan)


def _show_plan(session: Session, plan: Sequence[PlannedFile]) -> None:
    if session.json:
        return output.emit_json_list(
            {"name": page.name, "path": str(page.path), "size": page.size} for page in plan
        )
    for page in plan:
        output.data(output.printable(f"{page.path} → {page.name}"))
    total = output.bytes_text(sum(page.size for page in plan))
    output.say(f"would store {output.pages_text(len(plan))}, {total}")


def _show_replacements(session: Session, plan: Sequence[PlannedFile]) -> None:
    try:
        with session.client(timeout_s=session.timeout_s or put_target.LOOKUP_TIMEOUT_S) as client:
            pages = zip(plan, client.stat([file.name for file in plan]), strict=True)
    except DwsError as error:
        return output.warn(f"could not check which files would be replaced: {error}")
    changed = [it.name for it, page in pages if page and not mirror.is_same(page.record, it.path, it.size)]
    mirror.say_replaced(changed)
