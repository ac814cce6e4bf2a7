"""A tunnel's share of the gateway's memory."""

import asyncio

from dws.web.server.budget import Claim, SharedBudget
from dws.web.tunnel import WINDOW_BYTES, Window


def test_full_window_waits_until_a_claim_shrinks():
    async def scenario():
        window = Window(budget := SharedBudget(2 * WINDOW_BYTES, "full"))
        await window.wait_for(claim := window.new_claim(), WINDOW_BYTES)
        room = asyncio.create_task(window.wait_for_room())
        await asyncio.sleep(0)
        assert (room.done(), budget.used) == (False, WINDOW_BYTES)
        assert window.try_resize(claim, 10)
        await room
        assert budget.used == 10
        window.release(claim)
        assert budget.used == 0

    asyncio.run(scenario())


def test_tunnels_together_leave_the_reserve_to_buckets():
    budget = SharedBudget(1000, "full")
    windows = [Window(budget) for _ in range(20)]
    assert sum(window.try_resize(window.new_claim(), 100) for window in windows) == 10
    assert Claim(budget, 0, "shop").try_add(100)
