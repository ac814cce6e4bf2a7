"""The options of `dws restore` that only read backups: --list and --verify."""

from collections import Counter
from itertools import chain, islice
from typing import Final

import msgspec

from dws.backup.base.interface import BackupReader
from dws.backup.verify import find_damage
from dws.cli import exits, output
from dws.cli.backups.backup import history_json
from dws.cli.progress import ProgressBar
from dws.cli.session import Session
from dws.errors import IntegrityError

_SHOWN_MAX: Final = 1000


def verify_backups(session: Session, archive: BackupReader, at: str | None) -> int:
    """Verify the backup that `at` selects, or all backups. Return the exit code."""
    newest = archive.chosen(at or "")
    backups = [newest] if at else archive.backups()
    with ProgressBar("verify") as bar:
        found = find_damage(archive, reversed(backups), bar)
        shown = list(islice(found, _SHOWN_MAX))
        counts = Counter(each.backup for each in chain(shown, found))
    if session.json:
        output.emit_json({"backups": backups, "damaged": counts, "problems": msgspec.to_builtins(shown)})
    else:
        for each in shown:
            output.warn(output.printable(": ".join(filter(None, (each.backup, each.name, each.text)))))
        for name in sorted({*backups, *filter(None, counts)}):
            output.data(
                f"backup {name}: {output.counted(counts[name], 'problem') if counts[name] else 'intact'}"
            )
    return exits.CONFLICT if counts else exits.OK


def list_backups(session: Session, archive: BackupReader) -> int:
    names, backups = archive.backups(), {}
    for name in names:
        try:
            backups[name] = archive.end(name)
        except IntegrityError as error:
            output.warn(str(error))
    if session.json:
        output.emit_json_list(
            {"backup": name, "pages": end.pages, "bytes": end.bytes, "one_moment": end.one_moment}
            | history_json(end)
            | {"unreadable_versions": end.unreadable}
            for name, end in backups.items()
        )
    elif backups:
        rows = [
            (
                name, f"{end.pages:,}", output.bytes_text(end.bytes),
                _versions_text(end.locked_versions, end.locked_bytes),
                _versions_text(end.omitted_versions, end.omitted_bytes),
            )
            for name, end in backups.items()
        ]  # fmt: skip
        output.data(output.table(["backup", ">pages", ">bytes", ">older versions", ">left out"], rows))
        output.say("backups do not include history, except for locked versions and those of --with-versions")
        for name, end in backups.items():
            if not end.one_moment:
                output.say(f"backup {name} is not a snapshot of one moment")
            if end.made_at:
                made_at = output.time_text(end.made_at)
                output.say(f"backup {name} was made when the clock showed {made_at} UTC, despite its name")
            if end.unreadable:
                output.warn(f"backup {name} lacks {output.counted(end.unreadable, 'unreadable version')}")
    return exits.OK if len(backups) == len(names) else exits.CONFLICT


def _versions_text(count: int | None, size_bytes: int | None) -> str:
    if count is None:
        return "unknown"
    return f"{count:,} ({output.bytes_text(size_bytes or 0)})" if count else "0"
