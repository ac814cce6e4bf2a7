"""A child process returns results and errors, and its crash is told apart from a kill."""

import signal
from contextlib import closing

import pytest

from dws.runtime.isolation import ChildCrashed, ChildExited, IsolatedProcess


@pytest.mark.parametrize(("number", "error"), [(signal.SIGBUS, ChildCrashed), (signal.SIGKILL, ChildExited)])
def test_child_serves_calls_until_a_signal_ends_it(number, error):
    with closing(IsolatedProcess()) as child:
        with pytest.raises(ValueError, match="invalid literal"):
            child.call(int, "ff")
        assert child.call(int, "ff", base=16) == 255
        for _ in range(2):
            with pytest.raises(ChildExited) as raised:
                child.call(signal.raise_signal, number)
            assert raised.type is error
