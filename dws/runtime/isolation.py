"""Runs functions in a child process, because a damaged LMDB file can crash the process that maps it."""

import logging
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, ParamSpec, TypeVar, cast

from dws.errors import DwsError
from dws.runtime.log_format import log_to
from dws.runtime.processes import node_environment
from patterns.zeromq.lifeline import tie

#: Signals that mean a process crashed, rather than being killed by another process.
FAULT_SIGNALS: Final = (signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE, signal.SIGABRT)

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class ChildExited(DwsError):
    """The child process ended during a call, for example because it was killed."""


class ChildCrashed(ChildExited):
    """The child process ended with one of FAULT_SIGNALS."""


class IsolatedProcess:
    """A child that ends when this process does. One thread at a time may call it, and any may kill it."""

    def __init__(self) -> None:
        theirs, self._lifeline = os.pipe()
        level = logging.getLevelName(logging.getLogger().getEffectiveLevel())
        program = f"from {__name__} import serve_calls; serve_calls({theirs}, {level!r})"
        try:
            self._child = subprocess.Popen(
                [sys.executable, "-P", "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                pass_fds=[theirs], start_new_session=True, env=node_environment(),
            )  # fmt: skip
        except BaseException:
            os.close(self._lifeline)
            raise
        finally:
            os.close(theirs)

    def call(
        self, function: Callable[_Arguments, _Result], *arguments: _Arguments.args,
        **options: _Arguments.kwargs,
    ) -> _Result:  # fmt: skip
        """Return the result of a module-level function. Raises its exception, or ChildExited."""
        requests, replies = self._child.stdin, self._child.stdout
        assert requests is not None and replies is not None
        try:
            pickle.dump((function, arguments, options), requests)
            requests.flush()
            result, error = pickle.load(replies)
        except (BrokenPipeError, EOFError, pickle.UnpicklingError):
            self.kill()
            if -(code := self._child.wait()) in FAULT_SIGNALS:
                raise ChildCrashed(f"its reader crashed with {signal.Signals(-code).name}") from None
            raise ChildExited(f"the child process exited with status {code}") from None
        if error is not None:
            raise error
        return cast(_Result, result)

    def kill(self) -> None:
        self._child.kill()

    def close(self) -> None:
        os.close(self._lifeline)
        # Closing the pipes flushes a request that a dead child did not take.
        with suppress(BrokenPipeError), self._child:
            self.kill()


def serve_calls(lifeline: int, log_level: str) -> None:
    """Run the child's main loop."""
    tie(lifeline)
    log_to(sys.stderr, log_level)
    while True:
        function, arguments, options = pickle.load(sys.stdin.buffer)
        reply: tuple[object, Exception | None]
        try:
            reply = function(*arguments, **options), None
        except Exception as error:  # raised again in the parent
            reply = None, error
        pickle.dump(reply, sys.stdout.buffer)
        sys.stdout.buffer.flush()
