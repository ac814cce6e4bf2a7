"""Postpones garbage collection while a process imports its modules.

Imports create tens of thousands of objects that live until the exit, so examining them is wasted time.
"""

import gc
from typing import Final

#: If a process has not called `resume` when it has this many objects, collection resumes by itself.
_OBJECTS_MAX: Final = 150_000
_USUAL_THRESHOLDS: Final = gc.get_threshold()


def postpone() -> None:
    """Collect nothing until `resume`. Only a program's entry point may call this."""
    gc.set_threshold(_OBJECTS_MAX)
    gc.callbacks.append(_on_collection)


def resume() -> None:
    """If collection is postponed, resume it, and exempt all existing objects from it."""
    if gc.get_threshold()[0] == _OBJECTS_MAX:
        gc.freeze()
        gc.set_threshold(*_USUAL_THRESHOLDS)


def _on_collection(_phase: str, _details: dict[str, int]) -> None:
    gc.callbacks.remove(_on_collection)
    if gc.get_threshold()[0] == _OBJECTS_MAX:
        gc.set_threshold(*_USUAL_THRESHOLDS)
