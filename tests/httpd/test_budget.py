"""Budgets are bounded, and no owner can lock out the others."""

import asyncio

import pytest

from dws.errors import TryAgain
from dws.httpd.budget import Claim, SharedBudget


def test_greedy_owners_leave_a_share_and_the_total_is_bounded() -> None:
    budget = SharedBudget(72, "busy")
    taken = [sum(budget.take(1, f"bucket-{number}") for _ in range(100)) for number in range(30)]
    assert taken[:3] == [72, 8, 6] and all(taken[:12]) and sum(taken) == 108


def test_freed_unit_goes_to_a_claim_that_still_waits() -> None:
    async def scenario() -> None:
        budget = SharedBudget(1, "busy")
        with Claim(budget, 1):
            with pytest.raises(TryAgain, match="busy"):
                await Claim(budget).wait_for_one(0)
            waiting = asyncio.create_task(Claim(budget).wait_for_one(60))
            await asyncio.sleep(0)
        await waiting
        assert not budget.waiting and not budget.take(1, "")

    asyncio.run(scenario())
