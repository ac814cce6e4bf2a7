"""Bounded queues, one per class of work, scheduled by deficit round robin so that no class starves.

Guarantees
  - While a class has work, it gets at least its weighted share of the total cost served, however much the
    other classes queue. Each item has a cost, such as its size, and a class's quantum is the cost that it may
    use per round. The error is at most a few quanta plus the largest item (Shreedhar and Varghese 1995). An
    item that costs more than the quantum is served on credit, and the debt remains even if the queue empties.
  - Each class has a limit on its queued cost. Items over the limit are rejected immediately, so a flood in
    one class fills only that class's queue.
  - Items within a class are served in FIFO order.
Not guaranteed: a maximum waiting time. It depends on the items ahead in the queue.
"""

from collections import deque
from typing import Final, Generic, TypeVar

from patterns.errors import LocalError

IDLE, BACKLOGGED, REFUSING = "idle", "backlogged", "refusing"

#: (class state, event) → next state. A backlogged class rejects items that are too large to fit. A refusing
#: class has reached its limit and rejects every item.
TRANSITIONS: Final[dict[tuple[str, str], str]] = {
    (IDLE, "offer"): BACKLOGGED,
    (IDLE, "offer up to the bound"): REFUSING,
    (BACKLOGGED, "offer"): BACKLOGGED,
    (BACKLOGGED, "offer up to the bound"): REFUSING,
    (BACKLOGGED, "take"): BACKLOGGED,
    (BACKLOGGED, "take last"): IDLE,
    (REFUSING, "take"): BACKLOGGED,
    (REFUSING, "take last"): IDLE,
}

_HISTORY: Final = 32

Item = TypeVar("Item")


class _Class(Generic[Item]):
    __slots__ = ("cost", "deficit", "items", "limit", "quantum", "state")

    def __init__(self, quantum: int, limit: int) -> None:
        self.quantum = quantum
        self.limit = limit
        self.items: deque[tuple[Item, int]] = deque()
        self.cost = 0
        self.deficit = 0
        self.state = IDLE


class FairQueue(Generic[Item]):
    """A queue that shares capacity between classes of work by weight.

    `classes` maps each class name to (quantum, queue limit), both in units of cost such as messages or bytes.
    The quantum is the cost served per round, so a class's share is its quantum divided by the sum of all
    quanta. Avoid quanta far below the cost of an item: `take` loops once per quantum.
    """

    def __init__(self, classes: dict[str, tuple[int, int]]) -> None:
        if not classes or any(quantum < 1 or limit < 1 for quantum, limit in classes.values()):
            raise LocalError("at least one class is required, and each quantum and limit must be at least 1")
        self._classes: dict[str, _Class[Item]] = {name: _Class(*sizes) for name, sizes in classes.items()}
        # The classes that have work, in the order in which they will be served.
        self._active: deque[str] = deque()
        self._history: deque[str] = deque(maxlen=_HISTORY)

    def __len__(self) -> int:
        return sum(len(each.items) for each in self._classes.values())

    def cost(self, name: str) -> int:
        return self._class(name).cost

    def offer(self, name: str, item: Item, cost: int = 1) -> bool:
        """Queue an item in work class `name`. Return False instead if that class's queue has no space.

        An empty class accepts one item of any cost. A cost of 0 counts as 1, because a class could otherwise
        hold an unlimited number of items.
        """
        each = self._class(name)
        if cost < 0:
            raise LocalError(f"item cost must not be negative, got {cost}", self._history)
        cost = max(cost, 1)
        if each.items and each.cost + cost > each.limit:
            return False
        if not each.items:
            self._active.append(name)
            each.deficit = min(each.deficit, 0)
        each.items.append((item, cost))
        each.cost += cost
        self._step(name, each, "offer" if each.cost < each.limit else "offer up to the bound")
        return True

    def take(self, budget: int) -> list[Item]:
        """Dequeue items fairly across classes, until their total cost reaches `budget` or none is left."""
        if budget < 1:
            raise LocalError(f"budget must be at least 1, got {budget}", self._history)
        taken: list[Item] = []
        while self._active and budget > 0:
            name = self._active[0]
            each = self._classes[name]
            if each.deficit <= 0:
                each.deficit += each.quantum
            while each.items and each.deficit > 0 and budget > 0:
                item, cost = each.items.popleft()
                each.cost -= cost
                each.deficit -= cost
                budget -= cost
                taken.append(item)
                self._step(name, each, "take" if each.items else "take last")
            if not each.items:
                self._active.popleft()
            elif each.deficit <= 0:
                self._active.rotate(-1)
        return taken

    def _class(self, name: str) -> _Class[Item]:
        each = self._classes.get(name)
        if each is None:
            raise LocalError(f"unknown queue class {name!r}", self._history)
        return each

    def _step(self, name: str, each: _Class[Item], event: str) -> None:
        before, each.state = each.state, TRANSITIONS[each.state, event]
        if each.state != before:
            self._history.append(f"{name} {before} --{event}--> {each.state}")

    def check(self) -> None:
        """Assert that the fair queue's totals, states and schedule agree with the queued items."""
        for each in self._classes.values():
            assert each.cost == sum(cost for _, cost in each.items)
            assert len(each.items) <= 1 or each.cost <= each.limit
            assert (each.state == IDLE) == (not each.items)
            assert (each.state == REFUSING) == (each.cost >= each.limit)
        assert sorted(self._active) == sorted(name for name, each in self._classes.items() if each.items)
