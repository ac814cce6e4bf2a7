"""Limits on a resource that requests share, such as memory. Exceeding a limit raises a retryable error."""

from typing import Self

from dws.errors import TryAgain


class SharedBudget:
    """The free amount of a shared resource. `when_full` is the error message used when it runs out."""

    def __init__(self, amount: int, when_full: str) -> None:
        self.free = amount
        self.when_full = when_full


class Claim:
    """One request's share of a budget, held until `release` is called or the `with` block ends."""

    def __init__(self, budget: SharedBudget, amount: int = 0) -> None:
        self._budget = budget
        self._amount = 0
        self.add(amount)

    def add(self, amount: int) -> None:
        if amount > self._budget.free:
            raise TryAgain(self._budget.when_full)
        self._budget.free -= amount
        self._amount += amount

    def release(self) -> None:
        self._budget.free += self._amount
        self._amount = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.release()
