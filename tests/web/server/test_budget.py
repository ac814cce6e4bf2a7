"""Budgets are bounded, and no owner can lock out the others."""

import asyncio
from unittest.mock import Mock

import pytest

from dws.errors import TryAgain
from dws.web.server.budget import Claim, SharedBudget


def test_greedy_owners_leave_a_share_and_the_total_is_bounded() -> None:
    budget = SharedBudget(72, "busy")
    taken = [sum(budget.take(1, f"bucket-{number}") for _ in range(100)) for number in range(30)]
    assert taken[:3] == [72, 8, 6] and all(taken[:12]) and sum(taken) == 108


def test_freed_unit_goes_to_a_claim_that_still_waits() -> None:
    async def scenario() -> None:
        budget = SharedBudget(1, "busy")
        with Claim(budget, 1):
            with pytest.raises(TryAgain, match="busy"):
                await Claim(budget).wait_for(1, 0)
            waiting = asyncio.create_task(Claim(budget).wait_for(1, 60))
            await asyncio.sleep(0)
        await waiting
        assert not budget.waiting and not budget.take(1, "")

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("waits", "order"),
    [
        pytest.param([("a", 8), ("a", 1)], [0, 1], id="a small claim does not overtake"),
        pytest.param([("a", 8), ("a", 8), ("b", 8)], [0, 2, 1], id="owners take turns"),
        pytest.param([("a", 8), ("b", 1)], [1, 0], id="another owner uses the reserve"),
    ],
)
def test_waiting_claims_are_served_fairly(waits: list[tuple[str, int]], order: list[int]) -> None:
    budget, served = SharedBudget(8, "busy"), []

    async def use(number: int, owner: str, amount: int) -> None:
        with Claim(budget, 0, owner) as claim:
            await claim.wait_for(amount, 60)
            served.append(number)

    async def scenario() -> None:
        with Claim(budget, 8, "a"):
            users = asyncio.gather(*[use(number, *wait) for number, wait in enumerate(waits)])
            await asyncio.sleep(0)
        await users

    asyncio.run(scenario())
    assert (served, budget.used, budget.waiting) == (order, 0, {})


def test_claim_times_out_only_once_its_queue_stands_still(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        monkeypatch.setattr(asyncio.get_running_loop(), "call_later", call_later := Mock())

        def expire_last_timer() -> None:
            _, callback, argument = call_later.call_args.args
            callback(argument)

        budget = SharedBudget(1, "busy")
        with Claim(budget, 1):
            first, second = (asyncio.create_task(Claim(budget).wait_for(1, 60)) for _ in range(2))
            await asyncio.sleep(0)
        await first
        expire_last_timer()
        assert budget.waiting
        expire_last_timer()
        with pytest.raises(TryAgain):
            await second

    asyncio.run(scenario())
