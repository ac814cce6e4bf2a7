"""Runs functions in a child process, because a damaged LMDB file can crash the process that maps it.

Arguments and results travel as msgpack, and are decoded by the annotations of the function.
"""

import inspect
import logging
import os
import select
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from subprocess import PIPE
from typing import IO, Final, ParamSpec, TypeVar, cast, get_type_hints

import msgspec
from msgspec import Raw, Struct

from dws.errors import DwsError
from dws.runtime.log_format import log_to
from patterns.zeromq.lifeline import tie

#: Signals that mean a process crashed, rather than being killed by another process.
FAULT_SIGNALS: Final = (signal.SIGSEGV, signal.SIGBUS, signal.SIGILL, signal.SIGFPE, signal.SIGABRT)

_LENGTH_BYTES: Final = 4
#: A child that stops reporting progress for this long is assumed to hang on the disk.
_HANGS_S: Final = 60
_RESUME_EVERY_MS: Final = 10_000

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class ChildExited(DwsError):
    """The child process ended during a call, for example because it was killed."""


class ChildCrashed(ChildExited):
    """The child process ended with one of FAULT_SIGNALS."""


class _Call(Struct):
    function: str
    arguments: dict[str, Raw]


class _Failure(Struct):
    """An exception's class, text and cause."""

    kind: str
    text: str
    errno: int | None
    cause: "_Failure | None"


class _Reply(Struct):
    result: Raw
    failure: _Failure | None = None


class IsolatedProcess:
    """A child that ends when this process does. One thread at a time may call it, and any may kill it."""

    def __init__(self) -> None:
        # Imported here, because loading ZeroMQ would slow down the start of every child.
        from dws.runtime.processes import ChildProcess

        level = logging.getLevelName(logging.getLogger().getEffectiveLevel())
        program = f"import sys; from {__name__} import serve_calls; serve_calls(int(sys.argv[-1]), {level!r})"
        self._child = ChildProcess([sys.executable, "-P", "-c", program], stdin=PIPE, stdout=PIPE)

    def call(
        self, function: Callable[_Arguments, _Result], *arguments: _Arguments.args,
        **options: _Arguments.kwargs,
    ) -> _Result:  # fmt: skip
        """Return the result of a module-level function. Raises its exception, or ChildExited."""
        requests, replies = self._child.stdin, self._child.stdout
        assert requests is not None and replies is not None
        named = inspect.signature(function).bind(*arguments, **options).arguments
        try:
            _send(requests, _Call(_name_of(function), {name: _encode(it) for name, it in named.items()}))
            (poller := select.poll()).register(replies, select.POLLIN)
            while not poller.poll(_RESUME_EVERY_MS):
                # A suspended child would keep its read transaction open, and the file would grow without end.
                self._child.send_signal(signal.SIGCONT)
            reply = _receive(replies, _Reply)
        except (BrokenPipeError, EOFError):
            self.kill()
            if -(code := self._child.wait()) in FAULT_SIGNALS:
                raise ChildCrashed(f"its reader crashed with {signal.Signals(-code).name}") from None
            if code == -signal.SIGALRM:
                raise ChildExited(f"the child process made no progress for {_HANGS_S} s") from None
            raise ChildExited(f"the child process exited with status {code}") from None
        if reply.failure is not None:
            raise _exception_of(reply.failure)
        return cast(_Result, _decode(reply.result, function, "return"))

    def kill(self) -> None:
        self._child.kill()

    def close(self) -> None:
        # Closing the pipe flushes any unsent request, which fails if the child is dead.
        with suppress(BrokenPipeError), self._child:
            self._child.finish()


def report_progress() -> None:
    """Have the kernel end this child process unless it calls this function again within a minute."""
    signal.alarm(_HANGS_S)


def serve_calls(lifeline: int, log_level: str) -> None:
    """Run the child's main loop."""
    tie(lifeline)
    log_to(sys.stderr, log_level)
    while True:
        try:
            call = _receive(sys.stdin.buffer, _Call)
        except EOFError:
            return  # the parent has exited
        try:
            function = resolve_name(call.function)
            arguments = {name: _decode(raw, function, name) for name, raw in call.arguments.items()}
            reply = _Reply(_encode(function(**arguments)))
        except Exception as error:  # raised again in the parent
            reply = _Reply(_encode(None), _failure_of(error))
        _send(sys.stdout.buffer, reply)


def _name_of(function: Callable[..., object]) -> str:
    return f"{function.__module__}:{function.__qualname__}"


def _failure_of(error: BaseException) -> _Failure:
    cause = _failure_of(error.__cause__) if error.__cause__ else None
    if isinstance(error, OSError) and error.errno:
        return _Failure("", str(error).removeprefix(f"[Errno {error.errno}] "), error.errno, cause)
    return _Failure(_name_of(type(error)), str(error), None, cause)


def _exception_of(failure: _Failure) -> Exception:
    error: Exception = OSError(failure.errno, failure.text)
    if failure.kind:
        # Skip __init__, because its arguments differ from one exception class to another.
        kind = resolve_name(failure.kind)
        error = kind.__new__(kind, failure.text)
    error.__cause__ = _exception_of(failure.cause) if failure.cause else None
    return error


def _encode(value: object) -> Raw:
    return Raw(msgspec.msgpack.encode(value, enc_hook=os.fsencode))


_annotations = cache(get_type_hints)


def _decode(raw: Raw, function: Callable[..., object], name: str) -> object:
    kind = _annotations(function)[name]
    return msgspec.msgpack.decode(raw, type=kind, dec_hook=lambda _, path: Path(os.fsdecode(path)))


def _send(pipe: IO[bytes], message: Struct) -> None:
    raw = msgspec.msgpack.encode(message)
    pipe.write(len(raw).to_bytes(_LENGTH_BYTES) + raw)
    pipe.flush()


def _receive(pipe: IO[bytes], kind: type[_Result]) -> _Result:
    length = int.from_bytes(pipe.read(_LENGTH_BYTES))
    if not length or len(raw := pipe.read(length)) < length:
        raise EOFError
    return msgspec.msgpack.decode(raw, type=kind)
