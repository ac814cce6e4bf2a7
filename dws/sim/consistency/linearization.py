"""A linearizability search: it looks for a sequential order of concurrent client operations on a group of
pages in which every operation gets the result that its client saw.

The search goes through the operations in time order and keeps the set of all states that the pages may be in.
Each operation is linearized as late as possible: when it returns, or when another operation depends on it (G.
Lowe, "Testing for linearizability", 2017, after J. M. Wing and C. Gong, 1993).

The search takes nearly linear time because versions are unique (P. B. Gibbons and E. Korach, "Testing shared
memories", 1997). A version that will still be read must not be overwritten, and a read that matches the
current state can be linearized immediately.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping
from math import inf
from typing import Final

from msgspec import Struct

from dws.sim.consistency.operations import FAILED, OK, UNKNOWN, HistoryOp


class Counterexample(Struct):
    """Evidence that a history is not linearizable: a response that no order of operations explains.

    `possible` lists the versions that the pages in `names` could have had before the response. `near` lists
    the concurrent operations on the same pages.
    """

    operation: HistoryOp
    returned_s: float
    names: list[str]
    possible: list[tuple[int, ...]]
    near: list[HistoryOp]


#: A placeholder for all versions that no operation observes, because they are interchangeable.
_UNOBSERVED: Final = -1


class TooManyStatesError(Exception):
    """The linearizability search reached its state limit without a result."""


class _Step(Struct):
    """A client operation prepared for the linearizability search, with page indexes ("slots") for names."""

    operation: HistoryOp
    reads: tuple[tuple[int, int], ...]
    writes: tuple[tuple[int, int], ...]
    unlike: tuple[tuple[int, int], ...]
    returns_s: float
    slots: frozenset[int]
    optional: bool  # the operation may never have taken effect, and no read proves that it did
    unseen: int = -1  # the slot of a put that was never read and that nothing depends on, or -1

    def fits(self, state: tuple[int, ...]) -> bool:
        if any(state[slot] != version for slot, version in self.reads):
            return False
        return not self.unlike or any(state[slot] != version for slot, version in self.unlike)


class WriteIndex:
    """An index of writes, for finding the time by which a page has certainly been overwritten.

    `due_s` holds the latest time at which each of `operations` can have taken effect.
    """

    def __init__(self, operations: list[HistoryOp], due_s: list[float]) -> None:
        writes: dict[str, list[tuple[float, float]]] = defaultdict(list)
        for operation, returns_s in zip(operations, due_s, strict=True):
            if operation.outcome != FAILED and returns_s < inf:
                for name in operation.writes:
                    writes[name].append((operation.invoked_s, returns_s))
        self._invoked: dict[str, list[float]] = {}
        #: For each write, the earliest return time among that write and all writes invoked after it.
        self._by_s: dict[str, list[float]] = {}
        for name, times in writes.items():
            times.sort()
            by_s = [returns_s for _, returns_s in times]
            for index in reversed(range(len(by_s) - 1)):
                by_s[index] = min(by_s[index], by_s[index + 1])
            self._invoked[name] = [invoked_s for invoked_s, _ in times]
            self._by_s[name] = by_s

    def again_by_s(self, name: str, now: float) -> float:
        """Return the time by which page `name` has certainly been overwritten by a write that started after
        `now`, or inf if there is no such write."""
        index = bisect_right(self._invoked.get(name, ()), now)
        by_s = self._by_s.get(name, ())
        return by_s[index] if index < len(by_s) else inf


class _OptionalDependencies:
    """Tells the linearizability search when it can ignore a write that may or may not have taken effect.

    Nobody read such a write, so it matters only as the possible cause of a "not found" or a conflict on its
    page. It stops mattering once a later write has certainly overwritten the page.
    """

    def __init__(self, steps: list[_Step], names: list[str], writes: WriteIndex) -> None:
        self._names = names
        self._writes = writes
        self._done: set[int] = set()
        #: For each slot, the steps that may depend on an optional write to it, most recently invoked first.
        self._wanting: list[list[tuple[float, int]]] = [[] for _ in names]
        unsure = {item for step in steps if step.optional for item in step.writes if item[1]}
        #: Step number → the slots in which the step may depend on an optional write.
        self._at: dict[int, set[int]] = {}
        for number, step in enumerate(steps):
            at = {
                slot
                for slot, version in step.reads
                if ((slot, version) in unsure if step.optional else not version)
            }
            at |= {slot for slot, _ in step.unlike}
            if at:
                self._at[number] = at
            for slot in at:
                self._wanting[slot].append((step.operation.invoked_s, number))
        for wanting in self._wanting:
            wanting.sort(reverse=True)

    def returned(self, number: int) -> None:
        self._done.add(number)

    def is_useful(self, step: _Step, now: float) -> bool:
        return any(
            self._first(slot) <= self._writes.again_by_s(self._names[slot], now) for slot, _ in step.writes
        )

    def wanted(self, pending: Mapping[int, _Step], had: frozenset[int]) -> set[int]:
        """Return the indexes of the pages for which the linearizability search must try unacknowledged writes
        now, because the result of a running operation may depend on one."""
        return {slot for number in (pending.keys() & self._at.keys()) - had for slot in self._at[number]}

    def _first(self, slot: int) -> float:
        wanting = self._wanting[slot]
        while wanting and wanting[-1][1] in self._done:
            wanting.pop()
        return wanting[-1][0] if wanting else inf


#: A search state: the steps that are linearized but have not returned, and the version of each slot.
_State = tuple[frozenset[int], tuple[int, ...]]


class Search:
    """A linearizability search that treats one group of pages as a single object."""

    def __init__(
        self, names: list[str], operations: list[HistoryOp], start: Mapping[str, int], states_max: int
    ) -> None:
        self._names = names
        self._states_max = states_max
        slots = {name: slot for slot, name in enumerate(names)}
        due_s = latest_times(operations)
        writes = WriteIndex(operations, due_s)
        self._steps = self._build_steps(operations, due_s, writes, slots, start)
        #: (slot, version) → the steps that read this version and have not returned yet.
        self._readers: dict[tuple[int, int], set[int]] = defaultdict(set)
        for number, step in enumerate(self._steps):
            if not step.optional:
                for seen in step.reads:
                    self._readers[seen].add(number)
        self._dependencies = _OptionalDependencies(self._steps, names, writes)
        self._pending: dict[int, _Step] = {}
        self._states: set[_State] = {(frozenset(), tuple(start.get(name, 0) for name in names))}

    def _build_steps(
        self,
        operations: list[HistoryOp],
        due_s: list[float],
        all_writes: WriteIndex,
        slots: dict[str, int],
        start: Mapping[str, int],
    ) -> list[_Step]:
        possible = {(name, 0) for name in slots} | {(name, start.get(name, 0)) for name in slots}
        possible |= {item for operation in operations for item in operation.writes.items()}
        refused = [each.unlike if each.unlike.items() <= possible else {} for each in operations]
        conflicts: dict[str, list[HistoryOp]] = defaultdict(list)
        for operation, conditions in zip(operations, refused, strict=True):
            for name in conditions:
                conflicts[name].append(operation)

        def may_have_conflicted(operation: HistoryOp, name: str, returns_s: float) -> bool:
            """Return True if this write to page `name` could be why a conditional write was rejected."""
            until_s = inf if returns_s == inf else all_writes.again_by_s(name, returns_s)
            return any(
                conflict.invoked_s <= until_s
                and (conflict.returned_s is None or conflict.returned_s >= operation.invoked_s)
                for conflict in conflicts[name]
            )

        read = {item for each in operations if each.outcome != FAILED for item in each.reads.items()}
        named = {(name, 0) for name in slots} | read
        named |= {item for unlike in refused for item in unlike.items()}
        steps = []
        for operation, returns_s, conditions in zip(operations, due_s, refused, strict=True):
            happened = operation.outcome != FAILED
            reads = _by_slot(operation.reads, slots) if happened else ()
            writes = _by_slot(operation.writes, slots) if happened else ()
            writes = tuple(
                (slot, version if (self._names[slot], version) in named else _UNOBSERVED)
                for slot, version in writes
            )
            unlike = _by_slot(conditions, slots)
            optional = operation.outcome == UNKNOWN and returns_s == inf
            matters = any(
                version == 0 or (name, version) in read or may_have_conflicted(operation, name, returns_s)
                for name, version in operation.writes.items()
            )
            if optional and not matters:
                continue
            touched = frozenset(slot for slot, _ in (*reads, *writes, *unlike))
            step = _Step(operation, reads, writes, unlike, returns_s, touched, optional)
            if len(touched) == len(writes) == 1 and not (reads or matters):
                step.unseen = writes[0][0]
            steps.append(step)
        return steps

    def run(self) -> Counterexample | None:
        """Check that the recorded client operations are linearizable, and return None if they are. Otherwise
        return the first operation whose result is impossible in every sequential order of the operations."""
        events = [(step.operation.invoked_s, 0, number) for number, step in enumerate(self._steps)]
        events += [(step.returns_s, 1, n) for n, step in enumerate(self._steps) if step.returns_s < inf]
        for now, returns, number in sorted(events):
            step = self._steps[number]
            if not returns:
                self._pending[number] = step
                if not step.writes:
                    self._states = {self._linearize_reads(*state) for state in self._states}
                continue
            before = self._states
            self._states = self._after(number, now)
            if not self._states:
                return self._counterexample(step, before)
            del self._pending[number]
            self._dependencies.returned(number)
            for seen in step.reads:
                self._readers[seen].discard(number)
        return None

    def _after(self, number: int, now: float) -> set[_State]:
        """Advance the linearizability search to the moment when operation `number` returns. Return each
        possible state of the pages in which that operation has taken effect."""
        just = frozenset((number,))
        found: set[_State] = set()
        for state in self._states:
            if number in state[0]:
                found.add((state[0] - just, state[1]))
        stack = [state for state in self._states if number not in state[0]]
        candidates = [
            each
            for each in self._connected(number)
            if not self._steps[each].optional or self._dependencies.is_useful(self._steps[each], now)
        ]
        met = set(stack)
        while stack:
            state = stack.pop()
            for reached in self._successors(state, candidates):
                if number in reached[0]:
                    found.add((reached[0] - just, reached[1]))
                elif reached not in met:
                    met.add(reached)
                    stack.append(reached)
            if len(met) + len(found) > self._states_max:
                raise TooManyStatesError
        return _undominated(found, self._steps)

    def _connected(self, number: int) -> list[int]:
        """Return the running writes whose order matters to operation `number`: those that share a page with
        it, or are linked to it by a chain of running operations that share pages."""
        reached = set(self._steps[number].slots)
        rest = dict(self._pending)
        found: list[int] = []
        grows = True
        while grows:
            grows = False
            for each, step in list(rest.items()):
                if not reached.isdisjoint(step.slots):
                    reached |= step.slots
                    del rest[each]
                    found.append(each)
                    grows = True
        return sorted(each for each in found if self._steps[each].writes)

    def _successors(self, state: _State, candidates: list[int]) -> Iterator[_State]:
        had, versions = state
        alike: set[object] = set()
        wanted = self._dependencies.wanted(self._pending, had)
        for number in candidates:
            if number in had:
                continue
            step = self._steps[number]
            if step.optional:
                if len(step.slots) == 1 and wanted.isdisjoint(step.slots):
                    continue  # a single-page step can wait until another step depends on it
                # Optional steps with identical reads and writes are interchangeable, so try only the first.
                signature = (step.reads, step.writes)
                if signature in alike:
                    continue
                alike.add(signature)
            if step.fits(versions) and self._may_overwrite(number, had, versions):
                yield self._linearize(number, had, versions)

    def _may_overwrite(self, number: int, had: frozenset[int], versions: tuple[int, ...]) -> bool:
        """Return True if the search may order this write next: no later read needs a version it replaces."""
        # A version never comes back, so all its readers must be ordered before the write.
        for slot, _ in self._steps[number].writes:
            if versions[slot]:
                readers = self._readers.get((slot, versions[slot]))
                if readers and not readers <= had and not readers - had <= {number}:
                    return False
        return True

    def _linearize(self, number: int, had: frozenset[int], versions: tuple[int, ...]) -> _State:
        step = self._steps[number]
        after = list(versions)
        moved = {number}
        seen = {slot for slot, _ in step.reads}
        for slot, version in step.writes:
            after[slot] = version
            if slot not in seen:
                # It is always safe to linearize puts that were never read just before this write.
                moved |= {each for each, other in self._pending.items() if other.unseen == slot}
        return self._linearize_reads(had | moved, tuple(after))

    def _linearize_reads(self, had: frozenset[int], versions: tuple[int, ...]) -> _State:
        """Return the search state in which every running read whose result matches the current page
        `versions` is added to `had`, the set of operations that are already linearized."""
        more = [
            number
            for number, step in self._pending.items()
            if not step.writes and number not in had and step.fits(versions)
        ]
        return (had.union(more) if more else had, versions)

    def _counterexample(self, step: _Step, before: set[_State]) -> Counterexample:
        slots = sorted(step.slots)
        names = [self._names[slot] for slot in slots]
        possible = sorted({tuple(versions[slot] for slot in slots) for _, versions in before})
        near = [
            other.operation
            for other in self._pending.values()
            if other is not step and not step.slots.isdisjoint(other.slots)
        ]
        return Counterexample(step.operation, step.returns_s, names, possible, near)


def latest_times(operations: list[HistoryOp]) -> list[float]:
    """Return the latest possible linearization time of each operation.

    That is its response time or, without a response, the earliest response that depends on the operation. The
    time is inf if the operation may never have taken effect.
    """
    due_s = [inf if each.returned_s is None else each.returned_s for each in operations]
    unanswered = {
        item: number
        for number, each in enumerate(operations)
        if each.outcome == UNKNOWN
        for item in each.writes.items()
        if item[1]
    }
    stack = [number for number, each in enumerate(operations) if each.outcome == OK]
    while stack:
        number = stack.pop()
        for item in operations[number].reads.items():
            rests_on = unanswered.get(item)
            if rests_on is not None and due_s[number] < due_s[rests_on]:
                due_s[rests_on] = due_s[number]
                stack.append(rests_on)
    return due_s


def _by_slot(pages: dict[str, int], slots: dict[str, int]) -> tuple[tuple[int, int], ...]:
    return tuple((slots[name], version) for name, version in pages.items())


def _undominated(states: set[_State], steps: list[_Step]) -> set[_State]:
    """Drop redundant states from the linearizability search. If two states differ only in that one has
    applied extra unacknowledged writes, drop that one: the other can still apply them later."""
    if len(states) < 2 or not any(steps[number].optional for had, _ in states for number in had):
        return states
    best: dict[_State, list[frozenset[int]]] = defaultdict(list)
    for had, versions in states:
        spent = frozenset(number for number in had if steps[number].optional)
        best[had - spent, versions].append(spent)
    return {
        (had | spent, versions)
        for (had, versions), all_spent in best.items()
        for spent in all_spent
        if not any(other < spent for other in all_spent)
    }
