"""A check of one entry in the transition table of a state machine."""

from collections.abc import Callable
from copy import deepcopy
from typing import Any
from unittest.mock import patch

import pytest


def check_transition(
    machine: Any,
    event: Callable[[Any], object],
    table: dict[tuple[str, str], str],
    pair: tuple[str, str],
    error: type[Exception],
    *,
    attribute: str = "state",
    ends_in: str = "",
) -> None:
    """Check that `event` leads to the state `table[pair]`, and raises `error` if that entry is missing."""
    twin = deepcopy(machine)
    assert getattr(machine, attribute) == pair[0]
    event(machine)
    assert getattr(machine, attribute) == (ends_in or table[pair])
    machine.check()
    with patch.dict(table):
        del table[pair]
        with pytest.raises(error):
            event(twin)
