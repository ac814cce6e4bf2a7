"""Helpers that start, kill and pause a demo's processes and print their output on a shared timeline.

Children are new interpreters, never forks. They use ipc sockets in a temporary directory, which avoids port
conflicts. A child's standard input is a pipe from its parent, so the child exits however the parent dies.
"""

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from secrets import randbits
from typing import Any, Final, TypeVar

import zmq

from patterns.request_reply import Replier, Requester
from patterns.zeromq import interrupts
from patterns.zeromq.calls import Calls
from patterns.zeromq.reactor import Handler, Reactor
from patterns.zeromq.service import Answer, Service
from patterns.zeromq.sockets import make_socket

FRAME_MAX_BYTES: Final = 8 << 20
#: Maximum number of messages read from one socket per event loop iteration.
QUANTUM: Final = 100
_STDIN: Final = 0
_Message = TypeVar("_Message")

#: on_reply(tag, body, data frame or b"")
OnReply = Callable[[Any, bytes, bytes], None]
#: on_expired(tag)
OnExpired = Callable[[Any], None]

#: Request ids start at random, so that a predecessor's late reply cannot match, and are short to print well.
_ID_BITS: Final = 16


class DemoProcess:
    """Makes a process's sockets, and prints its messages with its name and the time since the start."""

    def __init__(self, who: str, began: float, *, quiet: bool = False) -> None:
        self.who = who
        self.began = began
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._quiet = quiet

    def bound(self, kind: int, endpoint: str) -> "zmq.Socket[bytes]":
        socket = make_socket(self.context, kind, frame_max_bytes=FRAME_MAX_BYTES)
        socket.bind(endpoint)
        return socket

    def connected(self, kind: int, endpoint: str) -> "zmq.Socket[bytes]":
        socket = make_socket(self.context, kind, frame_max_bytes=FRAME_MAX_BYTES)
        socket.connect(endpoint)
        return socket

    def service(self, endpoint: str, answer: Answer) -> Service:
        return Service(self.bound(zmq.ROUTER, endpoint), Replier[bytes](), answer, lambda *_refused: None)

    def say(self, text: str) -> None:
        if self._quiet:
            return
        # Use one write per line, or the output of different processes could interleave.
        sys.stdout.write(f"{time.monotonic() - self.began:6.2f} s  {self.who:<10} {text}\n")
        sys.stdout.flush()


class Parent(DemoProcess):
    """The main process of a demo. As a context manager, it kills its children and closes its sockets."""

    def __init__(self, module: str, who: str, *, quiet: bool = False) -> None:
        super().__init__(who, time.monotonic(), quiet=quiet)
        self._module = module
        self._ends = ExitStack()
        self.directory = self._ends.enter_context(interrupts.scratch("patterns-"))
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> "Parent":
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes.values():
            _end(process)
        self.context.destroy(linger=0)
        self._ends.close()

    def endpoint(self, name: str) -> str:
        return f"ipc://{self.directory}/{name}"

    def start(self, role: str, name: str, *arguments: object) -> None:
        """Start a child process that runs the demo function `role`. It may reuse a dead child's `name`."""
        self.start_program(name, sys.executable, "-m", self._module, role, name, self.began, *arguments)

    def start_program(self, name: str, *command: object) -> None:
        words = list(map(str, command))
        # Use a new session, so that Ctrl-C reaches only the parent, which then stops the children.
        self._processes[name] = subprocess.Popen(words, stdin=subprocess.PIPE, start_new_session=True)
        self.say(f"started {name}, process {self._processes[name].pid}")

    def cpu_s(self) -> float:
        """Return the CPU time of this process and of its running children. This works only on Linux."""
        pids = [process.pid for process in self._processes.values() if process.poll() is None]
        # This is the id that clock_getcpuclockid(3) returns, a function that Python lacks.
        return time.process_time() + sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)

    def running(self, role: str) -> int:
        """Return the number of running child processes with this role, such as "worker"."""
        at = 3  # python -m module role
        return sum(
            process.poll() is None and isinstance(process.args, list) and process.args[at] == role
            for process in self._processes.values()
        )

    def kill(self, name: str) -> None:
        """Kill a child process with SIGKILL, so that it cannot shut down cleanly."""
        self.say(f"kills {name} (SIGKILL)")
        _end(self._processes[name])

    def pause(self, name: str) -> None:
        self.say(f"pauses {name} (SIGSTOP): the process hangs, but its connections stay open")
        self._processes[name].send_signal(signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.say(f"resumes {name} (SIGCONT)")
        self._processes[name].send_signal(signal.SIGCONT)


def _end(process: "subprocess.Popen[bytes]") -> None:
    process.kill()
    process.wait()
    if process.stdin is not None:
        process.stdin.close()


class Child(DemoProcess):
    """A child process of a demo. Its event loop stops when the parent exits."""

    def reactor(
        self, wake_at: Callable[[], float | None], on_round: Callable[[float], None] = lambda _now: None
    ) -> Reactor:
        """Return an event loop that stops when the parent process exits."""
        loop = Reactor(wake_at, on_round)
        loop.add(_STDIN, lambda _limit: loop.stop(), 1)
        return loop

    def serve(self, socket: "zmq.Socket[bytes]", handler: Handler) -> None:
        """Run an event loop for a single socket, without timers."""
        loop = self.reactor(lambda: None)
        loop.add(socket, handler, QUANTUM)
        loop.run()

    def reply_with(self, endpoint: str, reply_to: Callable[[memoryview], bytes | memoryview]) -> None:
        """Reply to each request at once. A memoryview is sent as the data frame, without a copy."""

        def answer(peer: bytes, frame: bytes, body: memoryview, _data: "zmq.Frame | None") -> None:
            if isinstance(reply := reply_to(body), bytes):
                service.reply(peer, frame, reply)
            else:
                service.reply(peer, frame, b"", reply)

        service = self.service(endpoint, answer)
        self.serve(service.socket, service.drain)


def received(receive: Callable[[int], _Message], limit: int) -> Iterator[_Message]:
    """Yield up to `limit` of the messages that are waiting. `receive` is a method of their socket."""
    with suppress(zmq.Again):
        for _ in range(limit):
            yield receive(zmq.NOBLOCK)


def play(roles: dict[str, Callable[..., None]]) -> None:
    """Run the demo function that a child's command line names: `function name start_time arguments...`."""
    role, name, began, *arguments = sys.argv[1:]
    child = Child(name, float(began))
    roles[role](child, *arguments)
    child.context.destroy(linger=0)


class DemoStuck(Exception):
    """Raised when a demo times out waiting for its next step."""


def run_until(loop: Reactor, condition: Callable[[], object], what: str, within_s: float = 20.0) -> None:
    """Run the event loop until `condition()` is true. Raise DemoStuck after `within_s` seconds."""
    give_up = time.monotonic() + within_s
    while not condition():
        if time.monotonic() > give_up:
            raise DemoStuck(f"timed out after {within_s:g} s waiting for: {what}")
        loop.run_once()


def run_for(loop: Reactor, seconds: float) -> None:
    """Run the event loop for `seconds`. It can overrun by one poll, so use a short poll timeout."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        loop.run_once()


class Asker:
    """The demos' request/reply client. Call `expire` in every event loop iteration to report timeouts."""

    def __init__(
        self, context: "zmq.Context[zmq.Socket[bytes]]", on_reply: OnReply, on_expired: OnExpired
    ) -> None:
        self.requester: Requester[Any] = Requester(first_id=randbits(_ID_BITS))
        self._calls: Calls[Any] = Calls(
            context, self.requester, self._on_socket, frame_max_bytes=FRAME_MAX_BYTES
        )
        self._on_reply = on_reply
        self._on_expired = on_expired
        self._loop: Reactor | None = None

    def join(self, loop: Reactor) -> None:
        """Set the event loop that polls the sockets. Call this before the first `ask`."""
        self._loop = loop

    def ask(self, endpoint: str, body: bytes, tag: Any, within_s: float) -> int:
        """Send a request and return its id. `tag` is any value, passed to the reply or timeout callback."""
        return self._calls.call(endpoint, body, tag, time.monotonic() + within_s)

    def expire(self, now: float) -> None:
        for _, tag in self.requester.expire(now):
            self._on_expired(tag)

    def close(self) -> None:
        self._calls.close()

    def _on_socket(self, socket: "zmq.Socket[bytes]", added: bool) -> None:
        assert self._loop is not None, "no event loop is set; call Asker.join(loop) before sending a request"
        if added:
            self._loop.add(socket, lambda limit: self._drain(socket, limit), QUANTUM)
        else:
            self._loop.remove(socket)

    def _drain(self, socket: "zmq.Socket[bytes]", limit: int) -> None:
        for _ in range(limit):
            received = self._calls.receive(socket)
            if received is None:
                return
            tag, body, data = received
            self._on_reply(tag, bytes(body), b"" if data is None else data.bytes)
