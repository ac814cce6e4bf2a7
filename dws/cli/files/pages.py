"""The `dws ls`, `dws stat` and `dws rm` commands."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

import click

from dws.cli import output, prompts, times, trees
from dws.cli.help_layout import examples
from dws.cli.progress import ProgressBar
from dws.cli.session import Session, client_command
from dws.errors import NotFound, Refused
from dws.hazards import Consent
from dws.primitives.grouping import grouped
from dws.protocol.limits import LOCATE_MAX_NAMES
from dws.protocol.names import (
    DATA,
    FILES,
    OBJECTS,
    RELEASES,
    Kinds,
    check_changeable,
    folders_above,
    format_version,
    is_releases_folder,
    kind_of,
    kinds_below,
)
from dws.protocol.places import is_configured

if TYPE_CHECKING:
    from dws.protocol.messages import Holder, PageStat, Record
    from dws.sdk.client import Client


def record_json(record: "Record") -> dict[str, Any]:
    """Return a page's metadata in the form that `--json` prints."""
    return {
        "name": record.name,
        "version": format_version(record.version),
        "size": record.size,
        "digest": record.digest.hex(),
        "content_type": record.content_type,
        "modified": record.modified,
        "expires": record.expires or None,
        "extra": record.extra,
    } | ({"former_id": record.former_id} if record.former_id else {})


def pages_within(
    client: "Client", prefix: str, kinds: Kinds = FILES, at: float | None = None,
    on_skip: Callable[[str], None] | None = None,
) -> "Iterator[Record]":  # fmt: skip
    """Yield the page named `prefix`, if any, and the pages of these kinds under it.

    A prefix that names an internal folder yields all of its pages. With `at`, yield those of that Unix time.
    """
    # Imported late, so that `--help` does not load msgspec.
    from dws.cli import released

    stem, on_skip = prefix.rstrip("/"), on_skip or released.note_skipped
    if stem and stem == prefix:
        yield from _page_named(client, stem, at)
    if not stem and at is not None:
        output.warn_of_no_history(client.folders_without_history(at))
    yield from client.list(f"{stem}/", at=at, kinds=kinds_below(stem, kinds), on_skip=on_skip)


def _page_named(client: "Client", name: str, at: float | None) -> "Iterator[Record]":
    if at is None:
        yield from (page.record for page in client.stat([name]) if page is not None)
        return
    # The bucket /shop/ may have a history while the top-level file /shop has none. If neither has one,
    # listing the folder raises the error.
    with suppress(NotFound, Refused):
        yield client.version_at(name, at)


@examples("""
  dws ls                     list all files
  dws ls /docs               list /docs and the files under /docs/
  dws ls -l /docs            include size, modification time and version
  dws ls /docs --at 2h       list the files of two hours ago
  dws ls --json | jq '.[].name'
""")
@click.command()
@click.argument("prefix", default="/")
@click.option("-l", "--long", is_flag=True, help="Also show size, time, version, content type and expiry.")
@click.option("--at", metavar="TIME", type=times.moment, help=f"List an earlier time, {times.EXAMPLES}.")
@client_command
def ls(session: Session, /, prefix: str, long: bool, at: float | None) -> None:
    """List files, sorted by name.

    Internal records are listed only if PREFIX names their folder, such as /_dws/config or /_dws/s3.
    """
    from dws.cli import released
    from dws.cli.files import name_hints

    trees.check_name_or_prefix(prefix, is_prefix=True)
    if at is not None:
        trees.reject_tenancy_history([prefix])
    with session.client(transfers=False) as client, ProgressBar("ls", prints_data=True) as bar:
        skipped: list[str] = []
        found = pages_within(client, prefix, at=at, on_skip=skipped.append)
        first = list(islice(found, 1))
        records = bar.counting(chain(first, found))
        if session.json:
            output.emit_json_list(map(record_json, records))
        else:
            output.data_lines(_long_line(it) if long else output.printable(it.name) for it in records)
        sites = [it for it in skipped if kind_of(it) in RELEASES]
        for folder in sites:
            released.note_skipped(folder)
        if first:
            released.note_active_release(client, [prefix.rstrip("/")])
        elif not (sites or session.json):
            output.say(f"dws: {name_hints.nothing_found(session, client, [prefix])}")


def _long_line(record: "Record") -> str:
    when, version = output.time_text(record.modified), format_version(record.version)
    kind, name = output.printable(record.content_type), output.printable(record.name)
    expires = f"  (expires {output.time_text(record.expires)})" if record.expires else ""
    return f"{record.size:>14,}  {when:<23}  {version:>14}  {kind:<24}  {name}{expires}"


@examples("""
  dws stat /index.html
  dws stat --json /index.html /logo.svg
  dws stat -r --json / | jq '.[] | select(.copies < 2).name'
""")
@click.command()
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@click.option("-r", "--recursive", is_flag=True, help="Show all files under each NAME.")
@client_command
def stat(session: Session, /, names: tuple[str, ...], recursive: bool) -> int:
    """Show the metadata of files and the servers that store them.

    `copies` counts only copies on live servers. If a file does not exist, the others are still shown and the
    exit code is 3.
    """
    from dws.cli import released
    from dws.cli.files import name_hints

    name_hints.check_names(session, names, recursive)
    missing: list[str] = []

    def found() -> "Iterator[PageStat]":
        for name, page in _stats(client, _all_within(session, client, names) if recursive else names):
            if page is not None:
                yield page
            elif not recursive:
                missing.append(name)

    with session.client(transfers=False) as client, ProgressBar("stat", prints_data=True) as bar:
        if session.json:
            output.emit_json_list(map(_stat_json, bar.counting(found())))
        else:
            output.data_lines(map(_stat_text, bar.counting(found())))
        released.note_active_release(client, set(names) - set(missing))
        return name_hints.report_missing(session, client, missing)


def _all_within(
    session: Session, client: "Client", prefixes: Sequence[str], kinds: Kinds = DATA, must_exist: bool = True
) -> Iterator[str]:
    """Yield the names of all pages under the prefixes, without duplicates. Raise NotFound if one has none."""
    from dws.cli.files import name_hints

    earlier: dict[str, Kinds] = {}
    empty = dict.fromkeys(prefixes)
    for prefix in prefixes:
        for record in pages_within(client, prefix, kinds):
            empty.pop(prefix, None)
            if not (earlier and _is_within_any(record.name, earlier)):
                yield record.name
        earlier[prefix] = earlier[prefix.rstrip("/") + "/"] = kinds_below(prefix, kinds)
    if must_exist and empty:
        raise name_hints.nothing_found(session, client, list(empty))


def _is_within_any(name: str, prefixes: dict[str, Kinds]) -> bool:
    """Return True if `name` is in `prefixes`, or if listing a folder in `prefixes` includes it."""
    return name in prefixes or any(kind_of(name) in prefixes.get(it, ()) for it in folders_above(name))


def _stats(client: "Client", names: Iterable[str]) -> "Iterator[tuple[str, PageStat | None]]":
    for group in grouped(names, LOCATE_MAX_NAMES):
        yield from zip(group, client.stat(group), strict=True)


def _stat_json(page: "PageStat") -> dict[str, Any]:
    holders = [{"name": each.name, "state": each.state, "place": each.place} for each in page.holders]
    return record_json(page.record) | {"copies": page.live_copies, "holders": holders}


def _holder_text(holder: "Holder") -> str:
    label = "place" if is_configured(holder.place) else "host"
    where = f", {label} {holder.place}" if holder.place else ""
    return f"{holder.name} ({holder.state}{where})"


def _stat_text(page: "PageStat") -> str:
    record = page.record
    holders = ", ".join(map(_holder_text, page.holders)) or "none known"
    expires = f"  expires   {output.time_text(record.expires)}\n" if record.expires else ""
    former_id = f" (S3 version id {record.former_id})" if record.former_id else ""
    extra = "".join(f"  extra     {output.printable(': '.join(pair))}\n" for pair in record.extra.items())
    return (
        f"{output.printable(record.name)}\n"
        f"  version   {format_version(record.version)}{former_id}\n"
        f"  size      {record.size:,} bytes\n"
        f"  digest    {record.digest.hex()}\n"
        f"  type      {output.printable(record.content_type)}\n"
        f"  modified  {output.time_text(record.modified)}\n"
        f"{expires}{extra}"
        f"  copies    {page.live_copies}: {output.printable(holders)}"
    )


@examples("""
  dws rm /old.html
  dws rm -r /docs            remove /docs and the files under /docs/, after confirmation
  dws rm -r --yes /          remove all files
""")
@click.command()
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@click.option("-r", "--recursive", is_flag=True, help="Remove all files under each NAME.")
@click.option("--releases", "with_releases", is_flag=True, help="With -r, also remove deployed releases.")
@prompts.allow_public_option
@prompts.allow_unseen_option
@prompts.yes_option
@client_command
def rm(
    session: Session, /, names: tuple[str, ...], recursive: bool, with_releases: bool, allow_public: bool,
    allow_unseen: bool, yes: bool,
) -> int:  # fmt: skip
    """Remove files.

    Up to 1,000 files are removed atomically. If a file does not exist, it is reported, the others are still
    removed, and the exit code is 3. Releases created by `dws deploy` are kept unless you pass --releases.
    Buckets, access keys, domains and the audit log are always kept.

    In a bucket with history, it prints the command that undoes the removal.
    """
    from dws.bulk.claim import earlier_run
    from dws.bulk.executor import execute
    from dws.bulk.record import BulkChange
    from dws.bulk.removal.pages import PageRemoval
    from dws.bulk.review import FileChange
    from dws.cli.files import name_hints
    from dws.cli.files.undo_notes import prepare_note
    from dws.sdk.client import calls_of
    from dws.sdk.transport.thread_runner import complete

    name_hints.check_names(session, names, recursive)
    if with_releases and not recursive:
        raise click.UsageError("--releases requires -r")
    for name in names:
        if not (with_releases and is_releases_folder(name)):
            check_changeable(name)
    if recursive and not yes:
        prompts.require_terminal("rm -r")
    flags = {"-r": recursive, "--releases": with_releases}
    flags |= {"--allow-public": allow_public, "--allow-unseen": allow_unseen}
    prefixes = tuple(it.rstrip("/") + "/" * recursive for it in names)
    change = BulkChange("rm", prefixes, (*filter(flags.get, flags), *names), is_partial=not recursive)
    with session.client() as client:
        earlier = client.internal.run(earlier_run, change)
        if recursive:
            with ProgressBar("find the files") as bar:
                within = _all_within(
                    session, client, names, DATA if with_releases else OBJECTS, must_exist=not earlier
                )
                found = PageRemoval(change, bar.counting(within))
        else:
            stored = (name for name, page in _stats(client, dict.fromkeys(names)) if page)
            found = PageRemoval(change, stored, is_recursive=False)
        consent = Consent.of(allow_public=allow_public, allow_unseen=allow_unseen)
        with ProgressBar("check the sites") as bar:
            confirm = prompts.confirmation(may_ask=not (yes or session.json), before_asking=bar.close)
            reviewed = FileChange(calls_of(client), consent, removed=found, confirm=confirm)
            complete(reviewed.review())
        question = f"remove {output.pages_text(len(found))} within {', '.join(names)}?"
        if recursive and not yes:
            prompts.confirm_or_exit(question, "nothing was removed")
        with ProgressBar("check the history"):
            note = prepare_note(session, client, names, found, earlier)
        with reviewed, note.shown_on_failure(), ProgressBar("remove", len(found)) as bar:
            found.warn, found.timeout_s = bar.warn, session.timeout_s or found.timeout_s
            client.internal.run(execute, found, lambda batch: bar.advance(len(batch)))
        existing = set(names if recursive else found)
        missing = [name for name in dict.fromkeys(names) if name not in existing]
        document = {"removed": found.removed, "missing": missing} | note.json
        session.print_result(document, f"removed {output.pages_text(found.removed)}")
        note.show()
        return name_hints.report_missing(session, client, missing)
