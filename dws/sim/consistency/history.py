"""A linearizability checker for a history of client operations.

Each operation takes effect atomically at one point between its request and its response. At that point it
reads some pages (`reads`) and changes some (`writes`). A history is linearizable if some order of these
points explains every read. A version identifies exactly one put, and version 0 means that the page does not
exist.

One rule is stricter than linearizability. A put that got no response may take effect at any time, but if its
client died, it must not take effect after a put or removal of the same page that started later.

Pages that no operation connects are checked separately. This is safe because linearizability is a local
property (M. P. Herlihy and J. M. Wing, "Linearizability", 1990).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from dws.sim.consistency.linearization import Search, TooManyStatesError, WriteIndex, latest_times
from dws.sim.consistency.operations import FAILED, OK, HistoryOp, validate

#: Rules that a history can break.
LINEARIZABLE: Final = "linearizable"
BATCH_WHOLE: Final = "batch-whole"
TOLD_FAILED: Final = "told-failed"
NEVER_WRITTEN: Final = "never-written"
VERSION_REUSED: Final = "version-reused"
ABANDONED: Final = "abandoned"

_SHOWN_MAX: Final = 12


class Violation(Struct):
    """A rule that a history violates, with the operations that prove the violation, latest first."""

    rule: str
    names: list[str]
    text: str
    operations: list[HistoryOp]

    def __str__(self) -> str:
        shown = [f"  {operation}" for operation in self.operations[:_SHOWN_MAX]]
        return "\n".join([f"{self.rule}: {self.text}", *shown])


class HistoryResult(Struct):
    """The result of checking a history.

    `undecided` lists the page groups that exceeded the search limit. The pages of such a group were checked
    one by one instead. For an undecided group of one page, nothing is known.
    """

    violations: list[Violation]
    undecided: list[list[str]]


def check(
    operations: Iterable[HistoryOp], initial: Mapping[str, int] | None = None, states_max: int = 5_000
) -> HistoryResult:
    """Check a history of operations for linearizability and return the violations.

    Args:
        initial: The pages that existed before the history started, as name → version.
        states_max: The maximum number of states searched per response. Past it, a page group is undecided.
    """
    found = list(operations)
    for operation in found:
        validate(operation, "invalid history")
    start = dict(initial or {})
    violations, kept = _check_origins(found, start)
    violations += _check_abandoned(kept)
    undecided = []
    for names, group in _groups(kept):
        try:
            broken = _search(names, group, start, states_max)
            if broken and len(names) > 1:
                alone, _ = _by_page(names, group, start, states_max)
                broken = alone or [_as_atomicity_violation(broken[0])]
        except TooManyStatesError:
            undecided.append(names)
            broken = []
            if len(names) > 1:
                broken, unsure = _by_page(names, group, start, states_max)
                undecided += unsure
        violations += broken
    return HistoryResult(violations, undecided)


def _search(
    names: list[str], group: list[HistoryOp], start: dict[str, int], states_max: int
) -> list[Violation]:
    found = Search(names, group, start, states_max).run()
    if found is None:
        return []
    listed = ", ".join(str(versions).replace(",)", ")") for versions in found.possible[:_SHOWN_MAX])
    text = (
        f"no order of operations explains the response to {found.operation.client} at "
        f"{found.returned_s:.4f}; before it, {', '.join(found.names)} could only have had versions {listed}"
    )
    return [Violation(LINEARIZABLE, found.names, text, [found.operation, *found.near])]


def _as_atomicity_violation(broken: Violation) -> Violation:
    text = f"each page is linearizable on its own, but the batch was not atomic: {broken.text}"
    return Violation(BATCH_WHOLE, broken.names, text, broken.operations)


def _by_page(
    names: list[str], group: list[HistoryOp], start: dict[str, int], states_max: int
) -> tuple[list[Violation], list[list[str]]]:
    """Check each page's linearizability alone. Return the violations, and the pages too costly to check."""
    violations = []
    unsure = []
    touching: dict[str, list[HistoryOp]] = {name: [] for name in names}
    for operation in group:
        for name in {**operation.reads, **operation.writes, **operation.unlike}:
            touching[name].append(_restrict_to_page(operation, name))
    for name, alone in touching.items():
        try:
            violations += _search([name], alone, start, states_max)
        except TooManyStatesError:
            unsure.append([name])
    return violations, unsure


def _restrict_to_page(operation: HistoryOp, name: str) -> HistoryOp:
    def only(pages: dict[str, int]) -> dict[str, int]:
        return {name: pages[name]} if name in pages else {}

    # With several conditions, it is unknown which one failed.
    unlike = only(operation.unlike) if len(operation.unlike) == 1 else {}
    return replace(operation, reads=only(operation.reads), writes=only(operation.writes), unlike=unlike)


def _check_origins(
    operations: list[HistoryOp], start: dict[str, int]
) -> tuple[list[Violation], list[HistoryOp]]:
    """Check that no two operations wrote the same page version, and that reads saw only written versions.

    Return the violations, and the operations for the linearizability search, without the invalid reads.
    """
    writers: dict[tuple[str, int], HistoryOp] = {}
    violations = []
    kept = []
    for operation in operations:
        again = {
            (name, version): writers.setdefault((name, version), operation)
            for name, version in operation.writes.items()
            if version
        }
        reused = [(item, earlier) for item, earlier in again.items() if earlier is not operation]
        for (name, version), earlier in reused:
            text = f"version {version} of {name} was written twice"
            violations.append(Violation(VERSION_REUSED, [name], text, [operation, earlier]))
        if not reused and (operation.outcome != FAILED or operation.unlike):
            kept.append(operation)
    for index, operation in enumerate(kept):
        bad_reads = [
            (item, writer)
            for item in operation.reads.items()
            if operation.outcome == OK and item[1] and start.get(item[0]) != item[1]
            if (writer := writers.get(item)) is None or writer.outcome == FAILED
        ]
        for (name, version), writer in bad_reads:
            if writer is None:
                text = f"version {version} of {name} was read but never written"
                violations.append(Violation(NEVER_WRITTEN, [name], text, [operation]))
            else:
                text = f"version {version} of {name} was read, although its put was reported as failed"
                violations.append(Violation(TOLD_FAILED, [name], text, [operation, writer]))
        if bad_reads:
            wrong = {item for item, _ in bad_reads}
            reads = {
                name: version for name, version in operation.reads.items() if (name, version) not in wrong
            }
            kept[index] = replace(operation, reads=reads)
    return violations, kept


def _check_abandoned(operations: list[HistoryOp]) -> list[Violation]:
    """Find violations of the rule that a dead client's put must not overwrite a write begun after its death.
    """
    died = {
        (name, version): each
        for each in operations
        if each.died_s is not None
        for name, version in each.writes.items()
        if version
    }
    if not died:
        return []
    writes = WriteIndex(operations, latest_times(operations))
    violations = []
    for operation in operations:
        for name, version in operation.reads.items() if operation.outcome == OK else ():
            writer = died.get((name, version))
            if writer is None or writer.died_s is None:
                continue
            if operation.invoked_s > writes.again_by_s(name, writer.died_s):
                text = f"version {version} of {name} was read after it had been replaced by a write that "
                text += "started after the version's own client died"
                violations.append(Violation(ABANDONED, [name], text, [operation, writer]))
    return violations


def _groups(operations: list[HistoryOp]) -> Iterator[tuple[list[str], list[HistoryOp]]]:
    """Split the pages into groups that share no operation. Yield each group with its operations."""
    parent: dict[str, str] = {}

    def find(name: str) -> str:
        while parent.setdefault(name, name) != name:
            parent[name] = parent[parent[name]]
            name = parent[name]
        return name

    touched = [list({**each.reads, **each.writes, **each.unlike}) for each in operations]
    for names in touched:
        for name in names[1:]:
            parent[find(name)] = find(names[0])
    groups: dict[str, list[HistoryOp]] = defaultdict(list)
    members: dict[str, set[str]] = defaultdict(set)
    for operation, names in zip(operations, touched, strict=True):
        if names:
            groups[find(names[0])].append(operation)
            members[find(names[0])].update(names)
    for first in sorted(groups):
        yield sorted(members[first]), groups[first]
