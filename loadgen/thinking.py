"""Waiting on purpose within a request of a scenario, which is no part of its response time.

What lives here: the wait, and each thread's sum of it. It is not kept in the scenario, whose `__init__` and
attributes are its author's. What must not: waits between requests (pacing).
"""

import threading
import time
from collections.abc import Callable
from random import Random
from typing import Final


class Thinking(threading.local):
    """A thread of load gives it the plan's seed, and a sleep that ends when the run is stopped."""

    def __init__(self) -> None:
        self.total_s = 0.0
        self.drawn = Random()
        self.sleep: Callable[[float], object] = time.sleep

    def wait(self, least_s: float, most_s: float) -> None:
        began_s = time.monotonic()
        self.sleep(self.drawn.uniform(least_s, most_s))
        self.total_s += time.monotonic() - began_s


THINKING: Final = Thinking()
