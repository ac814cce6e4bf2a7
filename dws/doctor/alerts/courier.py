"""Delivers messages in child processes, so that no receiver can block the caller or use its memory."""

import os
import signal
import sys
import time
from collections.abc import Mapping
from subprocess import DEVNULL, PIPE
from typing import Final

import msgspec

from dws.doctor.alerts.messages import Message, Outcome
from dws.doctor.alerts.rendering import service_scheme
from dws.runtime.files.memory_file import memory_file
from dws.runtime.processes import ChildProcess

#: The URL and the message for each receiver id.
Parcels = Mapping[str, tuple[str, Message]]

_DEADLINE_S: Final = 19.0
#: Limits memory. Further parcels for Apprise wait, and then share one process. Webhooks never wait.
_APPRISE_SENDERS_MAX: Final = 3


class _Sender:
    """One process of `sender.py`."""

    def __init__(self, parcels: Parcels, within_s: float) -> None:
        self.uses_apprise = any(service_scheme(url) for url, _ in parcels.values())
        self.has_ended = False
        self._pending = set(parcels)
        self._within_s, self._deadline = within_s, time.monotonic() + within_s
        # Unlike a pipe, a file in memory takes any amount without blocking.
        with memory_file("parcels") as stdin:
            stdin.write(msgspec.json.encode(parcels))
            stdin.seek(0)
            command = [sys.executable, "-P", "-m", "dws.doctor.alerts.sender", str(within_s)]
            # The warnings and tracebacks of libraries can contain URLs, so they must not reach the log.
            self._process = ChildProcess(command, stdin=stdin, stdout=PIPE, stderr=DEVNULL)
        assert self._process.stdout
        self._output = self._process.stdout
        os.set_blocking(self._output.fileno(), False)

    def poll(self) -> dict[str, Outcome]:
        # The status comes first, so that no line can be written between the last read and the exit.
        status = self._process.poll()
        lines = (self._output.read() or b"").splitlines()
        outcomes = dict(msgspec.json.decode(line, type=tuple[str, Outcome]) for line in lines)
        if status is not None or time.monotonic() >= self._deadline:
            if status in (None, -signal.SIGALRM):
                error = f"the receiver did not answer within {self._within_s:.0f} s"
            else:
                error = f"the process that sends alerts ended with status {status}"
            outcomes = dict.fromkeys(self._pending, Outcome(error)) | outcomes
            self.close()
        self._pending -= outcomes.keys()
        return outcomes

    def close(self) -> None:
        self.has_ended = True
        self._process.finish()
        self._output.close()


class Courier:
    """Gives each parcel exactly one outcome, within 1.5 times `deadline_s`. No method waits for a receiver.

    The caller polls regularly from one thread, and has at most one parcel in flight for each receiver.
    """

    def __init__(self, deadline_s: float = _DEADLINE_S) -> None:
        self._deadline_s = deadline_s
        self._senders: list[_Sender] = []
        self._waiting: dict[str, tuple[str, Message]] = {}
        self._outcomes: dict[str, Outcome] = {}

    def send(self, parcels: Parcels) -> None:
        self._collect()
        if not self._has_room():
            self._waiting |= {key: parcel for key, parcel in parcels.items() if service_scheme(parcel[0])}
        self._start({key: it for key, it in parcels.items() if key not in self._waiting}, self._deadline_s)

    def poll(self) -> dict[str, Outcome]:
        """Return the outcomes since the last call, by receiver id."""
        self._collect()
        outcomes, self._outcomes = self._outcomes, {}
        return outcomes

    def close(self) -> None:
        """Abandon the parcels in flight."""
        self._waiting.clear()
        while self._senders:
            self._senders.pop().close()

    def _has_room(self) -> bool:
        return sum(sender.uses_apprise for sender in self._senders) < _APPRISE_SENDERS_MAX

    def _collect(self) -> None:
        for sender in self._senders:
            self._outcomes |= sender.poll()
        self._senders = [sender for sender in self._senders if not sender.has_ended]
        if self._has_room():
            self._start(self._waiting, self._deadline_s / 2)
            self._waiting = {}

    def _start(self, parcels: Parcels, within_s: float) -> None:
        if not parcels:
            return
        try:
            self._senders.append(_Sender(parcels, within_s))
        except OSError as error:
            failure = Outcome(f"cannot start the process that sends alerts: {error.strerror}")
            self._outcomes |= dict.fromkeys(parcels, failure)
