"""The note with which `dws rm` and `dws put --delete` say how their removals can be undone."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from math import inf
from posixpath import commonpath
from typing import Final, NamedTuple

from dws.access.guard_files import guarded_prefix
from dws.bulk.record import BulkChange, Busy
from dws.cli import output
from dws.cli.history_text import undo_command
from dws.cli.session import Session
from dws.errors import DwsError, NotAllowed
from dws.primitives.grouping import grouped
from dws.primitives.units import period_text
from dws.protocol.limits import LIST_MAX_ENTRIES
from dws.protocol.messages import Versions, View
from dws.protocol.names import is_below, site_of
from dws.sdk.client import Client, calls_of
from dws.sdk.paging import versions_of
from dws.settings.moments import moment_text
from dws.tenancy.history import HistoryPolicy, can_have_history, folder_of
from dws.tenancy.records import ENABLED

#: The most `dws undo` commands in a note. More names than that are undone through their common folder.
_COMMANDS_MAX: Final = 3
_NAMES_AT_ONCE: Final = 1000


class UndoNote(NamedTuple):
    """How a removal can be undone.

    Attributes:
        commands: The commands that undo it. There are none if no removed page has a history.
        keep_s: For how long they work, which may be infinity.
        lines: The text for the user.
    """

    commands: Sequence[str] = ()
    keep_s: float = 0.0
    lines: Sequence[str] = ()

    def show(self) -> None:
        for line in self.lines:
            output.say(output.printable(line))

    @contextmanager
    def shown_on_failure(self) -> Iterator[None]:
        """Show the note if the block fails or is interrupted, because it may have removed some pages."""
        try:
            yield
        except (Busy, NotAllowed):
            raise
        except BaseException:
            self.show()
            raise

    @property
    def json(self) -> dict[str, object]:
        """The keys to add to the command's JSON result."""
        within_s = None if self.keep_s == inf else self.keep_s
        return {"undo": {"commands": list(self.commands), "within_s": within_s}} if self.commands else {}


def prepare_note(
    session: Session, client: Client, targets: Sequence[str], names: Iterable[str],
    earlier: BulkChange | None = None,
) -> UndoNote:  # fmt: skip
    """Return the note for removing `names`, which the user selected as `targets`. Call it before the removal.

    `names` is iterated several times. The note is empty if the history is unknown. It also covers `earlier`,
    the interrupted run that this one continues.
    """
    if earlier and not any(names):
        names = earlier.folders
    samples = {folder_of(name): name for name in names if can_have_history(name)}
    try:
        policies = {folder: client.history_policy(name) for folder, name in samples.items()}
        kept = {folder: policy for folder, policy in policies.items() if _keep_s(policy)}
        if not kept:
            return UndoNote()
        # The history has the balancer's times, and this host's clock may differ.
        now = client.version_listing(samples[next(iter(kept))], limit=1).now
        covers_both = bool(earlier and (earlier.kind == "put" or not _has_newer_pages(client, earlier)))
    except DwsError:
        return UndoNote()

    def undoable() -> Iterator[str]:
        return (name for name in names if can_have_history(name) and folder_of(name) in kept)

    ordered = sorted(_undo_targets(targets, undoable), key=_outermost_first)
    began_at = earlier.started_at if earlier and covers_both else now
    commands = [undo_command(session, target, began_at) for target in ordered]
    keep_s = min(map(_keep_s, kept.values()))
    if keep_s < inf:
        when = f"within {period_text(keep_s)}"
    else:
        when = (
            "while its S3 versions exist" if any(it.keep_s < inf for it in kept.values()) else "at any time"
        )
    lines = [f"to undo this {when}: {' && '.join(commands)}"]
    if earlier:
        lines.append(other_run_text(earlier, now, covers_both=covers_both))
    if lost := sorted(policies.keys() - kept.keys()):
        lines.append(f"there is no history, and so no undo, for {output.folders_text(lost)}")
    # Only these guards can protect the pages of another top-level folder.
    if guards := ", ".join(it for it in names if guarded_prefix(it) == "/" and folder_of(it) not in kept):
        lines.append(f"the undo cannot bring back {guards}; if that protected the files, replace it first")
    if any(policy.object_lock is not None for policy in kept.values()):
        lines.append("the bucket has Object Lock: locked versions stay stored until their locks end")
    return UndoNote(commands, keep_s, lines)


def _has_newer_pages(client: Client, change: BulkChange) -> bool:
    """Return True if pages were stored since a removal began. An undo to its start would lack them."""
    requests = (Versions(it, View.CHANGED, LIST_MAX_ENTRIES, at=change.started_at) for it in change.folders)
    replies = (reply for request in requests for reply in versions_of(calls_of(client), request))
    return any(page.current for reply in replies for page in reply.versions)


def other_run_text(earlier: BulkChange, now: float, *, covers_both: bool) -> str:
    if covers_both:
        return f"that includes the interrupted run; for this run alone, use --to {moment_text(now)}"
    first = moment_text(earlier.started_at)
    return f"that omits the interrupted run; to go back to before it, without newer files, use --to {first}"


def _outermost_first(target: str) -> int:
    """Return a sort key by which a target with a guard precedes the targets that the guard can protect."""
    return (guarded_prefix(target) or site_of(target.rstrip("/") + "/")).rstrip("/").count("/")


def _keep_s(policy: HistoryPolicy) -> float:
    """Return for how long a removed version is certain to be kept, unless a client deletes it."""
    if policy.versioning != ENABLED:
        return policy.keep_s
    return policy.keep_s + min((it.noncurrent_s for it in policy.lifecycle if it.noncurrent_s), default=inf)


def _undo_targets(targets: Sequence[str], names: Callable[[], Iterator[str]]) -> list[str]:
    if len(targets) <= _COMMANDS_MAX:
        return [
            target for target in dict.fromkeys(targets)
            if any(is_below(name, target.removesuffix("/") + "/") for name in names())
        ]  # fmt: skip
    if len(first := list(islice(names(), _COMMANDS_MAX + 1))) <= _COMMANDS_MAX:
        return first
    folder = commonpath([commonpath(group) for group in grouped(names(), _NAMES_AT_ONCE)])
    return [folder.removesuffix("/") + "/"]
