"""One emulated line in a process of its own: its speed does not depend on what else this one does.

What lives here: starting and steering it, and its own main program. What must not: how bytes move (relay.py).

Each command is a line of JSON on its standard input, and is answered by one. It ends with its standard input,
so also when its parent has ended in whatever way.
"""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from types import TracebackType
from typing import Any, Final, Self

from dws.errors import DwsError
from loadgen.drill.line import BACK, FORWARD, Line
from loadgen.drill.namespaces import within
from loadgen.drill.relay import Address, Relay

_END_WITHIN_S: Final = 5.0
#: It has to be on time when all cores are busy; as root it may.
_NICE: Final = -10


class LineProcess:
    """A line on which any number of connections are. bytes_s: each way; 0: unbounded. round_trip_s: of which
    each way takes half."""

    def __init__(self, bytes_s: float = 0.0, round_trip_s: float = 0.0) -> None:
        # In a session of its own: Ctrl-C reaches us alone, and we end it.
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1, start_new_session=True,
        )  # fmt: skip
        try:
            self.set(bytes_s=bytes_s, delay_s=round_trip_s / 2)
        except BaseException:
            self.close()
            raise

    def listen(
        self, address: Address, target: Address, *, near: str = FORWARD, inside: int = -1, outside: int = -1
    ) -> Address:
        """Join connections to this address with such to the target. near: the way that bytes of clients that
        connect take. inside, outside: descriptors of the network namespaces where address and target are;
        -1: where this process was started. Raises DwsError."""
        spaces = [f"/proc/{os.getpid()}/fd/{each}" if each >= 0 else "" for each in (inside, outside)]
        host, port = self._ask("listen", address, target, near, *spaces)
        return host, port

    def set(self, *ways: str, **values: float | bool) -> None:
        """Any of `bytes_s`, `delay_s` and `cut`, of these ways; of both, if none is named."""
        self._ask("set", ways or (FORWARD, BACK), values)

    def reset(self) -> None:
        """End all connections that there are."""
        self._ask("reset")

    def passed_bytes(self) -> dict[str, int]:
        """By way."""
        found: dict[str, int] = self._ask("passed")
        return found

    def passed_bytes_by_port(self) -> dict[int, int]:
        """Both ways, by the port of the target."""
        return {int(port): passed for port, passed in self._ask("passed_by_port").items()}

    def close(self) -> None:
        """Again: nothing."""
        for pipe in (self._process.stdin, self._process.stdout):
            assert pipe is not None
            with suppress(BrokenPipeError):
                pipe.close()
        try:
            self._process.wait(_END_WITHIN_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _ask(self, *command: Any) -> Any:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        try:
            self._process.stdin.write(json.dumps(command) + "\n")
            answer = self._process.stdout.readline()
        except (BrokenPipeError, ValueError):  # the other end is closed, or this one
            answer = ""
        if not answer:
            raise DwsError("the network link emulator has exited")
        found = json.loads(answer)
        if "error" in found:
            raise DwsError(f"network link emulator: {found['error']}")
        return found["is"]


class _Program:
    def __init__(self) -> None:
        self.line = Line()
        self.relay = Relay()

    def answer(self, name: str, *arguments: Any) -> Any:
        commands: dict[str, Callable[..., Any]] = {
            "listen": self._listen, "set": self._set, "reset": self.relay.reset, "passed": self._passed,
            "passed_by_port": self.relay.passed_bytes,
        }  # fmt: skip
        return commands[name](*arguments)

    def _listen(self, address: list[Any], target: list[Any], near: str, inside: str, outside: str) -> Address:
        with _entered(inside)():
            return self.relay.listen(
                (address[0], address[1]), (target[0], target[1]), self.line, near, _entered(outside)
            )

    def _set(self, ways: list[str], values: dict[str, float]) -> None:
        for way in ways:
            for name, value in values.items():
                setattr(self.line.ways[way], name, value)
        self.relay.ring()

    def _passed(self) -> dict[str, int]:
        return {name: way.passed_bytes for name, way in self.line.ways.items()}


def _entered(path: str) -> Callable[[], AbstractContextManager[None]]:
    if not path:
        return nullcontext
    namespace = os.open(path, os.O_RDONLY)  # for as long as this process is
    return lambda: within(namespace)


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with suppress(PermissionError):
        os.nice(_NICE)
    program = _Program()
    with closing(program.relay):
        thread = threading.Thread(target=program.relay.run)
        thread.start()
        try:
            for text in sys.stdin:
                try:
                    answer = {"is": program.answer(*json.loads(text))}
                except OSError as error:
                    answer = {"error": str(error)}
                print(json.dumps(answer), flush=True)
        finally:
            program.relay.stop()
            thread.join()


if __name__ == "__main__":
    main()
