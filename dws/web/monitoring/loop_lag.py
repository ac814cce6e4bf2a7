"""Measures how long work waits for an event loop that is busy or short of CPU time.

Response times do not show this wait, because a request is timed from the moment that the loop reads it.
"""

import asyncio
import random
from collections.abc import Callable
from time import monotonic
from typing import Final

from dws.protocol.limits import DELAY_NOISE_S

#: The range of the time between two samples. It varies, because CPU quotas pause a process at a fixed rate.
_INTERVAL_S: Final = (0.05, 0.15)
#: The weight of a new sample in the moving average.
_SAMPLE_WEIGHT: Final = 0.3


class LoopLag:
    """A moving average of how late the loop runs a timer.

    `on_lag` is called after each sample while the lag is more than noise, and once more when it has ended.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, on_lag: Callable[[], None]) -> None:
        self.lag_s = 0.0
        self._loop = loop
        self._on_lag = on_lag
        self._schedule()

    def close(self) -> None:
        self._timer.cancel()

    def _schedule(self) -> None:
        wait_s = random.uniform(*_INTERVAL_S)
        self._timer = self._loop.call_later(wait_s, self._sample, monotonic() + wait_s)

    def _sample(self, due: float) -> None:
        before_s = self.lag_s
        self.lag_s += _SAMPLE_WEIGHT * (max(0.0, monotonic() - due) - before_s)
        self._schedule()
        if max(before_s, self.lag_s) > DELAY_NOISE_S:
            self._on_lag()
