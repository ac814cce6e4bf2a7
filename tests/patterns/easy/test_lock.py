"""Locks as users have them: one holder at a time, rising numbers, and who lost a lock is told."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from patterns.easy import AsyncLock, Lock, LockLost, LockServer
from tests.patterns.endpoints import ANY_PORT
from tests.support.waiting import until


@pytest.fixture(scope="module")
def server() -> Iterator[LockServer]:
    """Shared, since a new one grants nothing for as long as a lease lasts."""
    # Long enough for a machine that is busy with other things.
    with LockServer(ANY_PORT, lease_s=3) as running:
        yield running


def test_lock_is_exclusive_and_its_fencing_tokens_increase(server: LockServer) -> None:
    inside: list[int] = []
    numbers: list[int] = []

    def enter_often(lock: Lock) -> None:
        for _ in range(10):
            with lock as number:
                inside.append(number)
                numbers.append(number)
                lock.check()
                assert inside == [number]
                inside.clear()
        lock.close()

    shared = Lock(server.endpoint, "door")
    with ThreadPoolExecutor() as threads:
        locks = [Lock(server.endpoint, "door") for _ in range(3)]
        for done in [threads.submit(enter_often, lock) for lock in locks]:
            done.result()
    numbers.append(shared.acquire())
    assert numbers == sorted(set(numbers))
    assert numbers[-1] < 1 << 63
    other = Lock(server.endpoint, "window")
    with other as number:
        assert number > numbers[-1]
    with pytest.raises(TimeoutError, match=r"'door' within 0\.01 s: another thread of this process holds it"):
        shared.acquire(0.01)
    waiting = Lock(server.endpoint, "door")
    until(lambda: _reason(waiting).startswith("another client holds it"), "it is connected")
    shared.release()
    with waiting:
        waiting.release()
        with pytest.raises(RuntimeError, match="release the lock 'door': it was not acquired"):
            waiting.release()
        waiting.acquire()
    waiting.close()
    other.close()
    shared.close()


def _reason(lock: Lock) -> str:
    """Why it is not to be had."""
    with pytest.raises(TimeoutError) as caught:
        lock.acquire(0.01)
    return str(caught.value).partition(" s: ")[2]


def test_acquire_timeout_reports_that_no_server_is_listening() -> None:
    with LockServer(ANY_PORT) as gone:
        pass
    lock = Lock(gone.endpoint, "door")
    assert _reason(lock) == f"nothing is listening at {gone.endpoint}"
    lock.close()


def test_lock_of_a_dead_holder_passes_to_the_next_client(server: LockServer) -> None:
    dying, next_one = Lock(server.endpoint, "door"), Lock(server.endpoint, "door")
    number = dying.acquire()
    dying.close()  # says nothing to the server
    with next_one as higher:
        assert higher > number
    next_one.close()


@pytest.mark.slow
def test_expired_lease_raises_lock_lost_in_the_holder() -> None:
    with LockServer(ANY_PORT, lease_s=1) as server:
        lock = Lock(server.endpoint, "door")
        number = lock.acquire()

    def is_lost() -> bool:
        try:
            lock.check()
        except LockLost:
            return True
        return False

    until(is_lost, "the lease is over")
    with pytest.raises(LockLost, match="the lock 'door' is no longer held"):
        lock.release()
    again = LockServer(server.endpoint, lease_s=1)
    with again, pytest.raises(LockLost, match="the lock 'door'"), lock as higher:
        assert higher > number
        again.close()
        until(is_lost, "the lease is over")
    lock.close()


def test_async_lock_is_exclusive_and_its_fencing_tokens_increase(server: LockServer) -> None:
    async def main() -> None:
        locks = [AsyncLock(server.endpoint, "door") for _ in range(2)]
        numbers: list[int] = []

        async def enter(lock: AsyncLock) -> None:
            async with lock as number:
                numbers.append(number)
                await asyncio.sleep(0)
                lock.check()
                assert numbers[-1] == number

        await asyncio.gather(*(enter(lock) for lock in locks * 5))
        assert numbers == sorted(set(numbers)) and len(numbers) == 10
        async with locks[0]:
            with pytest.raises(TimeoutError, match="could not acquire the lock"):
                await locks[1].acquire(0.01)
            with pytest.raises(RuntimeError, match="release the lock 'door': it was not acquired"):
                await locks[1].release()
        await enter(locks[1])
        for lock in locks:
            await lock.close()

    asyncio.run(main())


def test_invalid_arguments_raise_immediately() -> None:
    with pytest.raises(ValueError, match="the lock name must be a non-empty string, got ''"):
        Lock("tcp://127.0.0.1:5555", "")
    with pytest.raises(ValueError, match=r"expected 1 <= lease_s <= held_max_s, got 0\.1 and 3600\.0"):
        LockServer(ANY_PORT, lease_s=0.1)
