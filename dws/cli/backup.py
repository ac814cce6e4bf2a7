"""backup: every page of a running cluster into a directory.

What lives here: the rounds in which pages are listed and fetched, and the report. What must
not: how a backup lies on disk (dws/nodes/archive.py), and bringing it back (restore.py).

A page that changes meanwhile is taken as it is when it is fetched, so each page is whole and of
one version. All of them are of one moment if the balancer decided nothing from the first line
of the list to the last; the list is made again, which costs little, until that is so.
"""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import click
from msgspec import structs

from dws.cli import exits, output
from dws.cli.groups import get_together, grouped_by_size
from dws.cli.session import Session, client_options, json_option, pass_session
from dws.errors import IntegrityError, NotFound
from dws.limits import BATCH_MAX_PAGES
from dws.messages import Record
from dws.names import format_version
from dws.nodes.archive import End, Entry, WritableArchive, writable
from dws.releases import LOCKS

if TYPE_CHECKING:
    from dws.nodes.client import Client

_ROUNDS_MAX = 5


@click.command(
    epilog="""\b
Examples:
  dws backup /srv/backup               all pages; only what is new is fetched
  dws backup /srv/backup --keep 30     … and delete all but the newest 30 backups
  dws backup /srv/backup --verify      read what is there first, and fetch damaged bytes again
"""
)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
@click.option("--keep", metavar="N", type=click.IntRange(min=1), help="Delete all but the newest N backups.")
@click.option("--verify", is_flag=True, help="Check every byte that is there before.")
@json_option
@client_options
@pass_session
def backup(session: Session, /, directory: Path, keep: int | None, verify: bool) -> int:
    """Back up every page of a running cluster.

    Bytes that DIR has from an earlier backup are not fetched again. `dws restore` brings pages back, with
    their times and types. A backup that is interrupted leaves the earlier ones as they are, and the same
    command goes on where it ended.
    """
    with writable(directory) as archive, session.client() as client:
        damaged = _set_damaged_aside(archive) if verify else []
        name, end = _take(client, archive)
        lost = [digest for digest in damaged if not archive.has(digest)]
        deleted = archive.keep(keep) if keep else 0
    if session.json:
        output.emit_json(
            {
                "backup": name, "pages": end.pages, "bytes": end.bytes, "one_moment": end.one_moment,
                "new_bytes": archive.new_bytes, "damaged": len(damaged), "deleted": deleted,
            }
        )  # fmt: skip
    else:
        new = output.bytes_text(archive.new_bytes)
        output.data(
            f"backup {name}: {output.pages_text(end.pages)}, {output.bytes_text(end.bytes)}, {new} new"
        )
        if deleted:
            output.data(f"deleted {output.counted(deleted, 'older backup')}")
    if not end.one_moment:
        output.warn("pages changed all the while: of one put, some may be from before it and some from after")
    if lost:
        output.warn(f"of the damaged bytes no page has {len(lost):,} any more: older backups lack them")
        return exits.CONFLICT
    return exits.OK


def _set_damaged_aside(archive: WritableArchive) -> list[str]:
    """Read every object; the digests of those that were damaged, and are fetched again if a page has them."""
    damaged = []
    digests = list(archive.digests())
    with output.ProgressBar("verify") as bar:
        for done, digest in enumerate(digests):
            try:
                bar.shift_bytes += archive.check(digest).stat().st_size
            except IntegrityError as error:
                damaged.append(digest)
                output.warn(f"{error}; moved to {archive.set_aside(digest)}")
            bar.show(done, bar.shift_bytes, pages=len(digests))
    return damaged


def _take(client: "Client", archive: WritableArchive) -> tuple[str, End]:
    rounds = 0
    while True:
        rounds += 1
        before = client.status()
        with output.ProgressBar("backup", pages=before.pages, total_bytes=before.bytes_visible) as bar:
            manifest, end = archive.write_manifest(before.cluster.hex(), _entries(client, archive, bar))
        after = client.status()
        end.one_moment = (before.epoch, before.decision) == (after.epoch, after.decision)
        if end.one_moment or rounds == _ROUNDS_MAX:
            return archive.finish(manifest, end), end
        manifest.unlink()


def _entries(client: "Client", archive: WritableArchive, bar: output.ProgressBar) -> Iterator[Entry]:
    """Every page, once the archive has its bytes."""
    records = (record for record in client.list("/") if not record.name.endswith(LOCKS))
    while some := list(islice(records, BATCH_MAX_PAGES)):
        lacking = {record.digest: record for record in some if not archive.has(record.digest.hex())}
        for group in grouped_by_size(lacking.values()):
            if len(group) > 1:
                for data in get_together(client, group).values():
                    archive.add(data)
        for record in some:
            # What is lacking still is large, or has changed since it was listed.
            now = record if archive.has(record.digest.hex()) else _fetched(client, archive, record, bar)
            bar.shift_pages += 1
            if now is not None:
                bar.shift_bytes += now.size
                yield _entry(now)
        bar.show(bar.shift_pages, bar.shift_bytes, pages=bar.shift_pages)


def _fetched(
    client: "Client", archive: WritableArchive, listed: Record, bar: output.ProgressBar
) -> Record | None:
    """The page as it is now, its bytes added to the archive; None if it was removed meanwhile."""
    path = archive.new_path()
    try:
        page = client.download(listed.name, path, on_progress=bar)
    except NotFound:
        return None
    archive.take(path, page.digest.hex(), page.size)
    if page.version == listed.version:
        return listed
    [found] = client.stat([listed.name])
    described = found.record if found is not None else listed
    return structs.replace(described, version=page.version, size=page.size, digest=page.digest)


def _entry(record: Record) -> Entry:
    return Entry(
        record.name, format_version(record.version), record.size, record.digest.hex(),
        record.content_type, record.modified, record.copies, record.expires, record.extra,
    )  # fmt: skip
