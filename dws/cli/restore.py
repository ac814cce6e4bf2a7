"""restore: pages of a backup back into a cluster.

What lives here: which pages are stored, which are left, and the report. What must not: how a
backup lies on disk (dws/nodes/archive.py).

A page is stored only if it still is what it was when it was compared, so nobody's newer page is
lost meanwhile.
"""

import time
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click
from msgspec import Struct, structs

from dws.cli import exits, output, released, trees
from dws.cli.groups import grouped_by_size
from dws.cli.session import Session, client_options, json_option, pass_session
from dws.errors import Conflict, IntegrityError
from dws.extras import pack_extra
from dws.limits import BATCH_METADATA_MAX_BYTES, CHUNK_BYTES
from dws.messages import ABSENT, Record
from dws.names import is_below
from dws.nodes.archive import Archive, Entry
from dws.releases import State, pack_state, read_state

if TYPE_CHECKING:
    from dws.nodes.client import Client

#: Times that one group is compared anew, since somebody else stored a page of it meanwhile.
_TRIES_MAX: Final = 5

STORE, SAME, DIFFERS, DAMAGED, EXPIRED = "store", "same", "differs", "damaged", "expired"


class Planned(Struct):
    """A page of the backup, and what becomes of it. version: what it must have now to be replaced. state: of
    a site's releases, stored in place of the backup's."""

    entry: Entry
    action: str
    version: int = ABSENT
    state: State | None = None


@click.command(
    epilog="""\b
Examples:
  dws restore /srv/backup --list             the backups there are
  dws restore /srv/backup                    store what the cluster lacks, from the newest
  dws restore /srv/backup /docs --overwrite  /docs and all below /docs/, as they were
  dws restore /srv/backup --at 2026-12-18 --dry-run
"""
)
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
@click.argument("prefixes", metavar="[PREFIX...]", nargs=-1)
@click.option("--at", metavar="TIME", help="The newest backup of that day or time, or before; in UTC.")
@click.option("--overwrite", is_flag=True, help="Replace pages that have other bytes now.")
@click.option("--permanent", is_flag=True, help="Store pages without their end, expired ones too.")
@click.option("--dry-run", is_flag=True, help="Show what would be done; send nothing.")
@click.option("--list", "lists", is_flag=True, help="List the backups.")
@json_option
@client_options
@pass_session
def restore(
    session: Session, /, directory: Path, prefixes: tuple[str, ...], at: str | None, overwrite: bool,
    permanent: bool, dry_run: bool, lists: bool,
) -> int:  # fmt: skip
    """Bring pages back from a backup.

    Pages that the cluster lacks are stored, with the type, time and number of copies that they had. Those
    that have other bytes now stay as they are, and exit code 5 tells of them, unless --overwrite replaces
    them. Pages that the backup does not have stay, too.

    Pages that were put with --keep get the end that they had; those whose end has passed are left out.

    With --overwrite a site shows the release that it showed then, and keeps its later ones.
    """
    archive = Archive(directory)
    if lists:
        return _list(session, archive)
    for prefix in prefixes:
        trees.check_name_or_prefix(prefix, True)
    backup = archive.chosen(at or "")
    entries = _within(archive.entries(backup), prefixes)
    if permanent:
        entries = (structs.replace(entry, expires=0) for entry in entries)
    with session.client() as client, output.ProgressBar("restore") as bar:
        restoring = _Restoring(session, client, archive, overwrite, dry_run)
        done = restoring.run(entries, archive.end(backup).pages, bar)
        if dry_run:
            counts = _show(session, done)
        else:
            counts = Counter(page.action for page in done)
    if not counts and prefixes:
        output.say(f"dws: error: backup {backup} has no page within {', '.join(prefixes)}")
        return exits.NOT_FOUND
    if not dry_run:
        _report(session, backup, counts)
    return exits.CONFLICT if counts[DIFFERS] or counts[DAMAGED] else exits.OK


def _within(entries: Iterator[Entry], prefixes: Sequence[str]) -> Iterator[Entry]:
    """Those of the names, and those below them; all if there are no prefixes."""
    wanted = [prefix.rstrip("/") + "/" for prefix in prefixes]
    return (entry for entry in entries if not wanted or any(is_below(entry.name, each) for each in wanted))


class _Restoring:
    """One run, group by group."""

    def __init__(
        self, session: Session, client: "Client", archive: Archive, overwrite: bool, dry_run: bool
    ) -> None:
        self._patience = session.patience()
        self._client = client
        self._archive = archive
        self._overwrite = overwrite
        self._dry_run = dry_run

    def run(self, entries: Iterator[Entry], pages: int, bar: output.ProgressBar) -> Iterator[Planned]:
        """What became of each page. `pages`: how many there are at most."""
        # A put has one number of copies.
        for copies, alike in groupby(entries, lambda entry: entry.copies):
            for group in _batches(alike):
                yield from self._plan(group) if self._dry_run else self._store(group, copies)
                bar.shift_pages += len(group)
                bar.shift_bytes += sum(entry.size for entry in group)
                bar.show(bar.shift_pages, bar.shift_bytes, pages=pages)

    def _plan(self, group: Sequence[Entry]) -> list[Planned]:
        plan = []
        found = self._client.stat([entry.name for entry in group])
        for entry, page in zip(group, found, strict=True):
            is_same = page is not None and _is_same(page.record, entry)
            if page is not None and is_same and page.live_copies:
                plan.append(Planned(entry, SAME))
            elif 0 < entry.expires <= time.time():
                plan.append(Planned(entry, EXPIRED))
            elif page is not None and page.live_copies and released.is_state(entry.name):
                plan.append(self._plan_state(entry, page.record.version))
            elif page is not None and not (is_same or self._overwrite):
                plan.append(Planned(entry, DIFFERS))
            elif not self._archive.has(entry.digest):
                plan.append(Planned(entry, DAMAGED))
            else:
                plan.append(Planned(entry, STORE, ABSENT if page is None else page.record.version))
        return plan

    def _plan_state(self, entry: Entry, version: int) -> Planned:
        """Of a site whose releases have changed since."""
        try:
            saved = read_state(self._archive.check(entry.digest).read_bytes())
            state = read_state(self._client.get(entry.name))
        except IntegrityError:
            # Then it is a page like any other; `_sources` tells if the backup's is damaged.
            return Planned(entry, STORE if self._overwrite else DIFFERS, version)
        restored = state.restored(saved, time.time())
        action = SAME if restored == state else STORE if self._overwrite else DIFFERS
        if action != SAME:
            site = released.site_text(entry.name)
            output.say(f"the backup has release {saved.shown} of {site} in place of {state.shown}")
        return Planned(entry, action, version, restored)

    def _store(self, group: Sequence[Entry], copies: int) -> list[Planned]:
        tries = 0
        while True:
            plan = self._plan(group)
            sources = dict(self._sources(plan))
            pages = [page for page in plan if page.action == STORE]
            try:
                if pages:
                    self._client.put(
                        sources,
                        copies=copies or None,
                        conditions={page.entry.name: page.version for page in pages},
                        content_types={page.entry.name: page.entry.content_type for page in pages},
                        modified={page.entry.name: page.entry.modified for page in pages},
                        expires={page.entry.name: page.entry.expires for page in pages},
                        extras={page.entry.name: page.entry.extra for page in pages},
                        **self._patience,
                    )
                break
            except Conflict:
                tries += 1
                if tries == _TRIES_MAX:
                    raise
        for page in pages:
            if page.state:
                output.say(f"release {page.state.shown} of {released.site_text(page.entry.name)} is shown")
        return plan

    def _sources(self, plan: Sequence[Planned]) -> Iterator[tuple[str, Any]]:
        """Bytes of the pages to store; those whose bytes are not right are marked, and told."""
        for page in plan:
            if page.action != STORE:
                continue
            if page.state:
                yield page.entry.name, pack_state(page.state)
                continue
            try:
                path = self._archive.check(page.entry.digest)
            except IntegrityError as error:
                page.action = DAMAGED
                output.warn(f"{output.printable(page.entry.name)}: {error}")
            else:
                yield page.entry.name, path if page.entry.size > CHUNK_BYTES else path.read_bytes()


def _is_same(record: Record, entry: Entry) -> bool:
    return record.digest.hex() == entry.digest and record.extra == entry.extra


def _batches(entries: Iterator[Entry]) -> Iterator[list[Entry]]:
    """As many at a time as one put takes."""
    for group in grouped_by_size(entries):
        start = total_bytes = 0
        for index, entry in enumerate(group):
            size_bytes = len(entry.name.encode()) + len(pack_extra(entry.extra))
            if total_bytes + size_bytes > BATCH_METADATA_MAX_BYTES:
                yield group[start:index]
                start, total_bytes = index, 0
            total_bytes += size_bytes
        yield group[start:]


# -- reports ------------------------------------------------------------------------------------------


def _list(session: Session, archive: Archive) -> int:
    backups = {backup: archive.end(backup) for backup in archive.backups()}
    if session.json:
        output.emit_json_list(
            {"backup": name, "pages": end.pages, "bytes": end.bytes, "one_moment": end.one_moment}
            for name, end in backups.items()
        )
    elif backups:
        rows = [(name, f"{end.pages:,}", output.bytes_text(end.bytes)) for name, end in backups.items()]
        output.data(output.table(["backup", ">pages", ">bytes"], rows))
    return exits.OK


def _show(session: Session, plan: Iterator[Planned]) -> Counter[str]:
    """Prints what would be done with each page."""
    counts: Counter[str] = Counter()

    def told() -> Iterator[Planned]:
        for page in plan:
            counts[page.action] += 1
            yield page

    if session.json:
        output.emit_json_list(
            {"action": page.action, "name": page.entry.name, "size": page.entry.size} for page in told()
        )
    else:
        for page in told():
            output.data(f"{page.action:<8} {output.printable(page.entry.name)}")
        output.say(f"would store {output.pages_text(counts[STORE])}{_rest(counts)}")
    return counts


def _report(session: Session, backup: str, counts: Counter[str]) -> None:
    if session.json:
        told = {action: counts[action] for action in (SAME, DIFFERS, DAMAGED, EXPIRED)}
        output.emit_json({"backup": backup, "stored": counts[STORE]} | told)
    else:
        output.data(f"restored {output.pages_text(counts[STORE])} from {backup}{_rest(counts)}")
        if counts[DIFFERS]:
            output.say("--dry-run lists those that differ, --overwrite replaces them")


def _rest(counts: Counter[str]) -> str:
    texts = {
        SAME: "the same already",
        DIFFERS: "left, with other bytes now",
        DAMAGED: "damaged in the backup",
        EXPIRED: "expired, which --permanent brings back",
    }
    return "".join(f"; {counts[action]:,} {text}" for action, text in texts.items() if counts[action])
