"""One owner's jobs cannot occupy a thread pool."""

import asyncio
import gc
import threading
from contextlib import closing

import pytest

from dws.errors import TryAgain
from dws.web.base.transfers.resources import FairThreads, in_thread

HANG_S = 60


@pytest.mark.parametrize("has_own_threads", [False, True])
def test_job_runs_while_another_owner_has_piled_up_jobs(has_own_threads: bool) -> None:
    async def scenario(run) -> None:
        released = threading.Event()
        pile = asyncio.gather(*(run("greedy", released.wait, HANG_S) for _ in range(100)))
        await asyncio.sleep(0)
        assert await run("other", sum, [1, 2]) == 3
        released.set()
        assert all(await pile)

    with closing(FairThreads(2, "test")) as threads:
        asyncio.run(scenario(threads.run if has_own_threads else in_thread))


def test_job_of_a_cancelled_caller_keeps_its_turn_until_it_ends() -> None:
    async def scenario() -> None:
        threads, released = FairThreads(1, when_full="busy", wait_s=0), threading.Event()
        caller = asyncio.create_task(threads.run("a", released.wait, HANG_S))
        await asyncio.sleep(0)
        caller.cancel()
        await asyncio.wait([caller])
        with pytest.raises(TryAgain, match="busy"):
            await threads.run("a", int)
        released.set()

    asyncio.run(scenario())


def test_error_of_a_cancelled_callers_job_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    released = threading.Event()

    def fail() -> None:
        released.wait(HANG_S)
        raise TryAgain("the caller has closed the file")

    async def scenario() -> None:
        caller = asyncio.create_task(in_thread("a", fail))
        await asyncio.sleep(0)
        caller.cancel()
        await asyncio.wait([caller])
        released.set()

    asyncio.run(scenario())
    gc.collect()
    assert not caplog.text


def test_failed_job_raises_its_error_and_gives_up_its_turn() -> None:
    async def scenario() -> None:
        threads = FairThreads(1, wait_s=0)
        with pytest.raises(ValueError, match="invalid literal"):
            await threads.run("a", int, "x")
        assert await threads.run("a", int, "7") == 7

    asyncio.run(scenario())
