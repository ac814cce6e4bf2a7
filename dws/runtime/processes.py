"""Child processes: their command lines, their restarts with backoff, and the log files of nodes.

Each child runs in its own Unix session, so Ctrl-C reaches only its parent. The child watches a pipe (the
lifeline), and is killed when its parent dies.

A child from `child_command` gets its parent's settings as JSON. It reads neither dws.toml nor the
environment, so it is not affected by changes to those when it is restarted.
"""

import logging
import os
import shutil
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from math import inf
from pathlib import Path
from typing import IO, Final, Protocol, TypeVar

import msgspec
from msgspec import Struct

import dws
from dws.errors import ConfigError, DwsError
from dws.runtime.endpoints import announced_endpoint, withdraw
from dws.runtime.variables import is_setting

# The size at which a log is rotated, and the number of old logs that are kept.
LOG_MAX_BYTES: Final = 16 << 20
LOGS_KEPT: Final = 3
TAIL_LINES: Final = 15
_TAIL_BYTES: Final = 16 << 10


#: A process that ran for this long is not in a crash loop, so it is restarted without delay.
STEADY_S: Final = 10.0


class Backoff:
    """Exponential backoff for restarting a process. The first restart is immediate. The delay then doubles
    from `first_s` up to `most_s`, and resets once the process stays up for STEADY_S."""

    def __init__(self, first_s: float = 3.0, most_s: float = 60.0) -> None:
        self._first_s = first_s
        self._most_s = most_s
        self._next_s = 0.0

    def after(self, up_s: float) -> float:
        """Return the restart delay for a process that exited after running for `up_s` seconds."""
        if up_s >= STEADY_S:
            self._next_s = 0.0
        delay = self._next_s
        self._next_s = min(2 * delay, self._most_s) if delay else self._first_s
        return delay


#: The cache size that stands for a process's part of the host's memory budget.
AUTO_CACHE_BYTES: Final = -1
#: The access log path that means standard output.
STANDARD_OUTPUT: Final = "-"
#: The formats of the access log.
COMBINED_FORMAT: Final = "combined"
JSON_FORMAT: Final = "json"


class AccessLogSettings(Struct, frozen=True):
    """The access log settings of a node that serves HTTP. `path` is a file, STANDARD_OUTPUT, or "" for no
    log. `proxies` lists the trusted proxy networks. With `has_site`, each line ends with the site. With
    `has_host`, it starts with the host name. A line in JSON_FORMAT always has both."""

    path: str = ""
    proxies: tuple[str, ...] = ()
    has_site: bool = False
    has_host: bool = False
    format: str = COMBINED_FORMAT

    def __post_init__(self) -> None:
        options = {"site": self.has_site, "host": self.has_host, "format": self.format != COMBINED_FORMAT}
        for option, is_given in options.items():
            if is_given and not self.path:
                raise ConfigError(f"--access-log-{option} requires an access log; add --access-log FILE")


def tls_flags(cert: Path | None, key: Path | None) -> list[str]:
    """Return the command-line flags that pass a TLS certificate and key to a child node."""
    return [*(["--tls-cert", str(cert)] if cert else []), *(["--tls-key", str(key)] if key else [])]


def signal_name(number: int) -> str:
    return next((each.name for each in signal.Signals if each == number), f"signal {number}")


def exit_text(code: int) -> str:
    return f"was killed by {signal_name(-code)}" if code < 0 else f"exited with status {code}"


def _restart_text(delay_s: float) -> str:
    if delay_s == inf:
        return "not restarting it"
    return f"restarting it in {delay_s:g} s" if delay_s else "restarting it"


class Process(Protocol):
    """A running child. `lifeline` is the parent's end of the pipe whose closing kills it."""

    pid: int
    lifeline: int

    def poll(self) -> int | None: ...

    def wait(self) -> int: ...

    def send_signal(self, sig: int) -> None: ...

    def terminate(self) -> None: ...

    def finish(self, until: float = 0.0) -> bool: ...


class ChildProcess(subprocess.Popen[bytes]):
    """One run of a command that accepts `--lifeline FD`, in its own session. Call `finish` once."""

    def __init__(
        self, command: Sequence[str], inherited: Sequence[int] = (), variables: Mapping[str, str] = {},
        stdout: IO[bytes] | int | None = None, stderr: IO[bytes] | int | None = None,
        stdin: IO[bytes] | int = subprocess.DEVNULL,
    ) -> None:  # fmt: skip
        read, self.lifeline = os.pipe()
        try:
            super().__init__(
                [*command, "--lifeline", str(read)], stdin=stdin, stdout=stdout, stderr=stderr,
                pass_fds=[read, *inherited], start_new_session=True, env={**node_environment(), **variables},
            )  # fmt: skip
        except BaseException:
            os.close(self.lifeline)
            raise
        finally:
            os.close(read)

    def terminate(self) -> None:
        """Send SIGTERM, and then SIGCONT so that a suspended process can handle it."""
        self.send_signal(signal.SIGTERM)
        self.send_signal(signal.SIGCONT)

    def finish(self, until: float = 0.0) -> bool:
        """Wait for the process to exit, and return True. At `until`, kill it and return False."""
        try:
            self.wait(max(0.0, until - time.monotonic()))
            return True
        except subprocess.TimeoutExpired:
            self.kill()
            self.wait()
            return False
        finally:
            os.close(self.lifeline)


class RestartableChild:
    """A child process across its restarts. Its owner calls `tend` regularly, from one thread.

    `spawn` starts one run. Without a `backoff`, the child is never restarted.
    """

    def __init__(self, name: str, spawn: Callable[[], ChildProcess], backoff: Backoff | None) -> None:
        self.name = name
        self._new_process = spawn
        self._backoff = backoff
        self._process: Process | None = None
        self._started_at = 0.0
        self._start_at = 0.0

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process is not None else None

    def exit_code(self) -> int | None:
        """Return the exit code (negative for a signal), or None if the process is running or not started."""
        return self._process.poll() if self._process is not None else None

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def start(self) -> None:
        """Start the process, without waiting for it to be ready. Raises OSError."""
        self._started_at = time.monotonic()
        self._process = self._new_process()

    def tend(self, say: Callable[[str], None]) -> bool:
        """Notice an exit and return True, or else start the process if it is due. `say` gets the failures."""
        if not (has_exited := self.notice_exit(say)):
            self.start_if_due(say)
        return has_exited

    def notice_exit(self, say: Callable[[str], None]) -> bool:
        """If the process has exited, report that, schedule its restart, and return True."""
        if (code := self.exit_code()) is None:
            return False
        text = f"{self.name} (pid {self.pid}) {exit_text(code)}"
        say(f"{text}; {_restart_text(self.ended())}")
        return True

    def start_if_due(self, say: Callable[[str], None]) -> bool:
        """If there is no process and its backoff has passed, start it. Return True if it has started."""
        if self._process is not None or time.monotonic() < self._start_at:
            return False
        try:
            self.start()
        except (OSError, DwsError) as error:
            say(f"{self.name} cannot be started: {error}; {_restart_text(self._back_off(0.0))}")
        return self._process is not None

    def ended(self) -> float:
        """Record that the process has exited, and return the delay before its restart."""
        self.wait(0.0)
        return self._back_off(time.monotonic() - self._started_at)

    def _back_off(self, up_s: float) -> float:
        delay_s = self._backoff.after(up_s) if self._backoff else inf
        self._start_at = time.monotonic() + delay_s
        return delay_s

    def signal(self, number: int) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    def reap(self) -> None:
        """Wait for a killed process to exit, so that `exit_code` returns its status."""
        if self._process is not None:
            self._process.wait()

    def terminate(self) -> None:
        if self._process is not None:
            self._process.terminate()

    def wait(self, until: float) -> bool:
        """Wait for the process to exit, and return True. At `until`, kill it and return False. Killing a node
        is safe, because all acknowledged data is already fsynced."""
        process, self._process = self._process, None
        return process is None or process.finish(until)


class RestartableProcess(RestartableChild, ABC):
    """A node, which runs `dws serve` with `arguments` and publishes its endpoint in the directory `data`."""

    def __init__(
        self, name: str, role: str, arguments: Sequence[str], data: Path, backoff: Backoff | None
    ) -> None:
        super().__init__(name, self._serve, backoff)
        self.role = role
        self.arguments = list(arguments)
        self.data = data
        self.endpoint = ""
        self.has_predecessor = False
        """True while the process that this one replaces still runs, and node.json belongs to that process."""

    @abstractmethod
    def _spawn(self, command: Sequence[str]) -> ChildProcess:
        """Start `command`, and direct its output."""

    def unseen_output(self) -> str:
        """Return the output that may explain a failure, unless the operator has already seen it."""
        return ""

    def _serve(self) -> ChildProcess:
        # Remove any stale node.json. The new process could get the same pid, for example in a container.
        if not self.has_predecessor:
            withdraw(self.data)
        self.endpoint = ""
        return self._spawn([sys.executable, "-P", "-m", "dws", "serve", *self.arguments])

    def announced(self) -> bool:
        """Return True once the current process has published its endpoint in node.json."""
        self.endpoint = self.endpoint or announced_endpoint(self.data, self.pid)
        return bool(self.endpoint)

    def wait(self, until: float) -> bool:
        self.endpoint = ""
        return super().wait(until)


class NodeProcess(RestartableProcess):
    """A node whose output is appended to a log file, so that the file can be truncated."""

    def __init__(
        self, name: str, role: str, arguments: Sequence[str], data: Path, log: Path, backoff: Backoff | None
    ) -> None:
        super().__init__(name, role, arguments, data, backoff)
        self.log = log
        self.shares_stdout = False
        """If True, the node's stdout goes to the supervisor's stdout and not to the log file."""
        self._log_from = 0

    def _spawn(self, command: Sequence[str]) -> ChildProcess:
        self.log.parent.mkdir(parents=True, exist_ok=True)
        with self.log.open("ab") as log:
            self._log_from = log.tell()
            return ChildProcess(command, stdout=None if self.shares_stdout else log, stderr=log)

    def unseen_output(self) -> str:
        return "\n".join(f"  {line}" for line in self.tail()) or f"  {self.log} is empty"

    def tail(self) -> list[str]:
        """Return the last lines that the node has logged since it was last started."""
        try:
            with self.log.open("rb") as log:
                size = log.seek(0, os.SEEK_END)
                log.seek(max(0, size - _TAIL_BYTES, min(self._log_from, size)))
                return log.read().decode(errors="backslashreplace").splitlines()[-TAIL_LINES:]
        except OSError:
            return []

    def last_error(self) -> str:
        """Return the latest ERROR line among the last lines of the log, or "" if there is none."""
        return next((line for line in reversed(self.tail()) if " ERROR " in line), "")

    def rotate_log(self) -> None:
        """Rotate the log when the supervisor starts: NAME.log becomes NAME.log.1, and so on."""
        if self.log.exists() and self.log.stat().st_size:
            for number in range(LOGS_KEPT - 1, 0, -1):
                older = self.log.with_name(f"{self.log.name}.{number}")
                if older.exists():
                    older.replace(self.log.with_name(f"{self.log.name}.{number + 1}"))
            self.log.replace(self.log.with_name(f"{self.log.name}.1"))

    def cut_log(self) -> None:
        """Copy a running node's log to NAME.log.1 and truncate it, if it exceeds LOG_MAX_BYTES."""
        try:
            if self.log.stat().st_size > LOG_MAX_BYTES:
                shutil.copyfile(self.log, self.log.with_name(f"{self.log.name}.1"))
                os.truncate(self.log, 0)
        except OSError:
            pass  # for example, the disk is full; keeping the node running matters more than its log


def node_environment() -> dict[str, str]:
    """Return a child node's environment. DWS_* settings are removed, so only its arguments configure it."""
    kept = {key: value for key, value in os.environ.items() if not is_setting(key)}
    # Links are not resolved, because an upgrade changes the files at their target.
    package = str(Path(dws.__file__).absolute().parent.parent)
    path = [package, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    return kept | {"DWS_CONFIG": "", "PYTHONPATH": os.pathsep.join(dict.fromkeys(path))}


_Settings = TypeVar("_Settings", bound=Struct)


def child_command(*arguments: str | Struct, safe_path: bool = True) -> list[str]:
    """Return the command `dws serve ARGUMENTS` with this process's log level.

    With `safe_path`, Python does not import modules from the working directory.
    """
    level = logging.getLevelName(logging.getLogger().getEffectiveLevel()).lower()
    words = [
        each if isinstance(each, str) else msgspec.json.encode(each, enc_hook=os.fspath).decode()
        for each in arguments
    ]
    python = [sys.executable, "-P"] if safe_path else [sys.executable]
    return [*python, "-m", "dws", "serve", *words, "--log-level", level]


def decode_argument(argument: str, kind: type[_Settings]) -> _Settings:
    """Decode the JSON settings that the parent process passed as a command-line argument."""
    try:
        return msgspec.json.decode(argument, type=kind, dec_hook=lambda _, path: Path(path))
    except msgspec.DecodeError as error:
        raise ConfigError(f"invalid settings from the parent process: {error}") from None
