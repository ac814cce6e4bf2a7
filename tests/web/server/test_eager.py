"""Coroutines that run without a task."""

import asyncio

from dws.web.server.eager import run_eagerly


def test_a_coroutine_runs_up_to_its_first_wait_at_once_and_needs_no_task() -> None:
    steps = []

    async def work(name: str, shared: asyncio.Future[str]) -> None:
        steps.append(f"{name} began")
        try:
            await shared
        except ValueError as error:
            steps.append(f"{name} got {error} in task {asyncio.current_task()}")

    async def main() -> None:
        shared = asyncio.get_running_loop().create_future()
        for name in "ab":
            run_eagerly(work(name, shared))
        assert steps == ["a began", "b began"]
        shared.set_exception(ValueError("an error"))
        await asyncio.sleep(0)

    asyncio.run(main())
    assert steps[2:] == ["a got an error in task None", "b got an error in task None"]


def test_a_cancelled_future_ends_the_coroutine_quietly() -> None:
    ended, reported = [], []

    async def work(future: asyncio.Future[None]) -> None:
        try:
            await future
        finally:
            ended.append(True)

    async def main() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: reported.append(context))
        run_eagerly(work(future := loop.create_future()))
        future.cancel()
        await asyncio.sleep(0)

    asyncio.run(main())
    assert (ended, reported) == ([True], [])


def test_cancelled_run_ends_at_once_and_leaves_a_shared_future_alone() -> None:
    steps = []

    async def work(name: str, shared: asyncio.Future[str]) -> None:
        try:
            steps.append(f"{name} got {await shared}")
        finally:
            steps.append(f"{name} ended")

    async def main() -> None:
        shared = asyncio.get_running_loop().create_future()
        first, second = (run_eagerly(work(name, shared)) for name in "ab")
        first.cancel()
        assert (first.is_running, second.is_running) == (False, True)
        shared.set_result("x")
        await asyncio.sleep(0)
        assert not second.is_running

    asyncio.run(main())
    assert steps == ["a ended", "b got x", "b ended"]
