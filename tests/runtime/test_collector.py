"""Garbage collection always returns after a process has postponed it."""

import subprocess
import sys

import pytest

PROGRAM = """
import gc, weakref
from dws.runtime import collector
class Cycle:
    def __init__(self): self.itself = self
def is_collected():
    garbage, alive = weakref.ref(Cycle()), [[] for _ in range(40_000)]
    return garbage() is None
usual = gc.get_threshold()
collector.postpone()
assert not is_collected()
{}
assert is_collected() and gc.get_threshold() == usual and not gc.callbacks
"""


@pytest.mark.parametrize("step", ["collector.resume()", "many = [[] for _ in range(200_000)]"])
def test_collection_resumes_on_request_or_after_many_objects(step: str) -> None:
    subprocess.run([sys.executable, "-c", PROGRAM.format(step)], check=True)
