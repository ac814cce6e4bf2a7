"""Limits on a resource that requests share, such as memory. Exceeding a limit raises a retryable error.

One customer may use a whole budget, but cannot lock out the others. Each budget has a reserve of half its
size, which is only for owners that hold little. An owner is a bucket, and not a key or a link, because a
customer can have any number of those.
"""

import asyncio
from math import ceil
from typing import Final, Self

from dws.errors import TryAgain

#: An owner may use the reserve while it holds at most this share of what is left of the reserve.
_RESERVE_SHARE: Final = 1 / 4


class SharedBudget:
    """An amount of a shared resource. `when_full` is the error message used when it runs out."""

    def __init__(self, amount: int, when_full: str) -> None:
        self.when_full = when_full
        self.waiting: dict[Claim, asyncio.Event] = {}
        """The claims that wait for one unit each, oldest first."""
        self._free = amount  # negative while the reserve is in use
        self._reserve = amount // 2
        self._held: dict[str, int] = {}

    def take(self, amount: int, owner: str) -> bool:
        """Take an amount for an owner, or return False if the owner may not have it now."""
        held = self._held.get(owner, 0)
        if amount > self._free and held + amount > ceil((self._reserve + self._free) * _RESERVE_SHARE):
            return False
        self._free -= amount
        self._held[owner] = held + amount
        return True

    def give_back(self, amount: int, owner: str) -> None:
        self._free += amount
        if held := self._held.pop(owner) - amount:
            self._held[owner] = held
        if self.waiting:
            for claim in sorted(self.waiting, key=lambda it: self._held.get(it.owner, 0)):
                if claim.try_add(1):
                    self.waiting.pop(claim).set()


class Claim:
    """One request's share of a budget, held until `release` is called or the `with` block ends."""

    def __init__(self, budget: SharedBudget, amount: int = 0, owner: str = "") -> None:
        self.owner = owner
        self._budget = budget
        self._amount = 0
        self.add(amount)

    def add(self, amount: int) -> None:
        if amount and not self.try_add(amount):
            raise TryAgain(self._budget.when_full)

    def try_add(self, amount: int) -> bool:
        if is_taken := self._budget.take(amount, self.owner):
            self._amount += amount
        return is_taken

    async def wait_for_one(self, timeout_s: float) -> None:
        """Add one unit when it is free, or raise TryAgain. The owner that holds the least is served first."""
        if self.try_add(1):
            return
        added = self._budget.waiting[self] = asyncio.Event()
        try:
            async with asyncio.timeout(timeout_s):
                await added.wait()
        except TimeoutError:
            raise TryAgain(self._budget.when_full) from None
        finally:
            self._budget.waiting.pop(self, None)

    def release(self) -> None:
        if self._amount:
            self._budget.give_back(self._amount, self.owner)
            self._amount = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.release()
