"""Thread pools that customers share. One customer's jobs cannot keep another's from starting.

Jobs wait in a `SharedBudget` and not in the executor's queue. So an owner that runs nothing can use a reserve
of threads, and a thread that becomes free goes to the owner that runs the fewest jobs.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar, TypeVarTuple
from weakref import WeakKeyDictionary

from dws.runtime.cgroups import usable_cores
from dws.web.server.budget import Claim, SharedBudget

_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")

BUSY: Final = "the server is too busy with other requests for this bucket; retry later"
#: How long an owner's queue may stand still.
WAIT_S: Final = 120.0


class FairThreads:
    """A pool in which one owner can run `count` jobs at once. Use it only on the event loop's thread.

    With a `name`, the pool has threads of its own and must be closed. Otherwise it uses the default executor.
    """

    def __init__(self, count: int, name: str = "", when_full: str = BUSY, wait_s: float = WAIT_S) -> None:
        self._turns = SharedBudget(count, when_full)
        self._executor = ThreadPoolExecutor(self._turns.amount_with_reserve, name) if name else None
        self._wait_s = wait_s

    async def run(self, owner: str, work: Callable[[*_Arguments], _Result], *args: *_Arguments) -> _Result:
        """Return the result of `work` from a thread. This needs no asyncio task. Raises TryAgain too."""
        with Claim(self._turns, 0, owner) as turn:
            await turn.wait_for(1, self._wait_s)
            job = asyncio.get_running_loop().run_in_executor(self._executor, work, *args)
            # A job keeps its thread when its caller is cancelled, so it also keeps its turn.
            kept = turn.moved()
            job.add_done_callback(lambda _: kept.release())
        # A cancelled caller closes what its job uses, so the job may fail. `asyncio.shield` would log that.
        job.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([job])
        return job.result()

    def close(self, *, wait: bool = True) -> None:
        """Stop the threads after the jobs that have started."""
        if self._executor is not None:
            self._executor.shutdown(wait)


_pools: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, FairThreads]] = WeakKeyDictionary()


async def in_thread(owner: str, work: Callable[[*_Arguments], _Result], *args: *_Arguments) -> _Result:
    """Run a short job of a customer, such as hashing or compression, in the event loop's shared pool."""
    if (pool := _pools.get(loop := asyncio.get_running_loop())) is None:
        # The default executor has at least this many threads. The pool and its reserve leave one for others.
        threads = min(32, usable_cores() + 4)
        pool = _pools[loop] = FairThreads((threads - 1) * 2 // 3)
    return await pool.run(owner, work, *args)
