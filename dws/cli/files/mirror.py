"""Compares a local directory with a prefix for `dws put --delete`, and shows the difference."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import click

from dws.bulk.claim import earlier_run
from dws.bulk.executor import execute
from dws.bulk.mirror import Mirror
from dws.bulk.record import BulkChange
from dws.cli import output, prompts, released
from dws.cli.files.undo_notes import UndoNote, prepare_note
from dws.cli.session import Session
from dws.errors import DwsError
from dws.primitives.plurals import names_text
from dws.protocol.messages import Record
from dws.protocol.names import OBJECTS
from dws.runtime.spill import SpilledList
from dws.sdk.inputs.file_scan import PlannedFile, digest_of
from dws.sdk.inputs.ignore_patterns import IgnorePatterns, PatternUse

#: Reads that are part of a put wait as long as a put does, for example during a failover.
PUT_TIMEOUT_S: Final = 60.0

#: Stores the files, and returns a summary. It calls its argument now and then, which may raise to stop it.
Upload = Callable[[Callable[[], None]], Mapping[str, object]]


def check_usage(paths: Sequence[str], to: str | None, condition: int | None, *, asks: bool) -> None:
    """Raise UsageError for arguments with which --delete could remove pages by accident."""
    if len(paths) != 1 or not Path(paths[0]).is_dir():
        raise click.UsageError("--delete requires exactly one source, and it must be an existing directory")
    if to is None:
        raise click.UsageError("--delete requires --to PREFIX; use --to / to mirror the whole cluster")
    if condition is not None:
        raise click.UsageError("--delete cannot be combined with --if-absent or --if-version")
    if asks:
        prompts.require_terminal("put --delete")


@dataclass(frozen=True)
class Difference:
    """The difference between the local files to store and the pages under a prefix."""

    prefix: str
    plan: Sequence[PlannedFile]
    kept: dict[str, Record]
    """The stored pages that have a local file, by name."""
    surplus: Collection[Record]
    excluded: Collection[Record] = ()
    """The pages without a local file that --delete keeps, because they match a pattern."""

    @cached_property
    def surplus_names(self) -> Collection[str]:
        return SpilledList(list[str]).extend(it.name for it in self.surplus)

    def confirm(self) -> None:
        stored, removed = (output.pages_text(len(each)) for each in (self.plan, self.surplus))
        output.say(output.printable(f"these files have no local copy: {names_text(self.surplus_names)}"))
        question = f"store {stored}, and remove {removed} below {self.prefix}?"
        prompts.confirm_or_exit(question, "nothing was stored or removed")

    def old_names(self) -> dict[str, str]:
        """Detect renames by content. Return the old name of each renamed file, by its new name."""
        added = [it for it in self.plan if it.size and it.name not in self.kept]
        sizes = {it.size for it in added}.intersection(it.size for it in self.surplus)
        new = {it.name: digest_of(it.path) for it in added if it.size in sizes}
        digests = set(new.values())
        removed = {it.digest: it.name for it in self.surplus if it.digest in digests}
        return {name: removed[digest] for name, digest in new.items() if digest in removed}

    def apply(
        self, session: Session, arguments: Sequence[str], rules: Mapping[str, bytes], upload: Upload
    ) -> tuple[dict[str, object], UndoNote]:
        """Upload the files and remove the surplus. Return a summary, and the note on how to undo both."""
        change, info = BulkChange("put", (self.prefix,), tuple(arguments)), dict[str, object]()
        sizes = (it.size for it in self.plan if not _looks_same(self.kept.get(it.name), it))
        plan: Mirror = Mirror(
            change, self.surplus, rules, lambda: info.update(upload(plan.check_claim)), sizes
        )
        plan.warn, plan.timeout_s = output.warn, session.timeout_s or plan.timeout_s
        with session.client(timeout_s=session.timeout_s or PUT_TIMEOUT_S) as client:
            earlier = client.internal.run(earlier_run, change)
            note = prepare_note(session, client, [self.prefix], self.surplus_names, earlier)
            try:
                with note.shown_on_failure():
                    client.internal.run(execute, plan)
            except DwsError:
                if info:
                    text = f"all files were stored, but not all of {output.pages_text(len(self.surplus))}"
                    output.warn(f"{text} were removed; run the same command again to continue")
                raise
        return info | {"removed": plan.removed}, note

    def result_lines(self) -> Iterator[str]:
        """Name the pages without a local file: those that `apply` has removed, and those that it has kept."""
        excluded = SpilledList(list[str]).extend(it.name for it in self.excluded)
        for label, names in (("removed", self.surplus_names), ("excluded, but still stored", excluded)):
            if names:
                yield output.printable(f"  {label}: {names_text(names)}")

    def show(self, session: Session) -> None:
        if session.json:
            return output.emit_json_list(self._actions())
        counts = dict.fromkeys(("store", "leave", "remove"), 0)
        replaced = []
        for each in self._actions():
            if each["action"] == "store" and each["name"] in self.kept:
                replaced.append(each["name"])
            counts[each["action"]] += 1
            source = f"{each['path']} → " if each["path"] else ""
            output.data(output.printable(f"{each['action']:<7} {source}{each['name']}"))
        output.say(
            "would " + ", ".join(f"{what} {output.pages_text(count)}" for what, count in counts.items())
        )
        say_replaced(replaced)

    def _actions(self) -> Iterator[dict[str, Any]]:
        for name, path, size in self.plan:
            action = "leave" if is_same(self.kept.get(name), path, size) else "store"
            yield {"action": action, "name": name, "path": str(path), "size": size}
        for record in self.excluded:
            yield {"action": "leave", "name": record.name, "path": None, "size": record.size}
        for record in self.surplus:
            yield {"action": "remove", "name": record.name, "path": None, "size": record.size}


def compare(
    session: Session, plan: Sequence[PlannedFile], directory: str, to: str, exclude: Sequence[str],
    use: PatternUse | None = None,
) -> Difference:  # fmt: skip
    """Compare the local files in `plan` with the pages under the prefix `to`.

    Raise DwsError instead of removing pages if the directory has no files: it may be an unmounted disk.
    """
    prefix = to.rstrip("/") + "/"
    planned, patterns = {page.name for page in plan}, IgnorePatterns(exclude, Path(directory), use)
    kept, excluded, surplus = {}, SpilledList(list[Record]), SpilledList(list[Record])
    with session.client() as client:
        for record in client.list(prefix, kinds=OBJECTS, on_skip=released.note_skipped):
            if record.name in planned:
                kept[record.name] = record
            elif patterns.covers(record.name.removeprefix(prefix)):
                excluded.append(record)
            else:
                surplus.append(record)
    if surplus and not plan:
        raise DwsError(
            f"{directory} has no files to store; refusing to remove all {output.pages_text(len(surplus))} "
            f"under {prefix}. If you want that, run: dws rm -r {prefix}"
        )
    return Difference(prefix, plan, kept, surplus, excluded)


def say_replaced(names: Sequence[str]) -> None:
    """Name the pages that a dry run would have replaced."""
    if names:
        output.say(output.printable(f"would replace {output.pages_text(len(names))}: {names_text(names)}"))


def _looks_same(record: Record | None, file: PlannedFile) -> bool:
    return record is not None and (record.size, record.modified) == (file.size, file.path.stat().st_mtime)


def is_same(record: Record | None, path: Path, size: int) -> bool:
    """Return True if the page exists and has the same content as the file."""
    return record is not None and record.size == size and digest_of(path) == record.digest
