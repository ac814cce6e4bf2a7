"""Lets a client that was created before a fork work in the child process, as under `gunicorn --preload`.

libzmq's threads do not survive a fork, so the child cannot use the sockets that it inherits.
"""

import os
import threading
from abc import ABC, abstractmethod


class ReconnectsAfterFork(ABC):
    """The base class of clients that connect again when they are first used in a forked process."""

    def __init__(self) -> None:
        self._is_reconnecting = True
        # Each process has its own lock, because a thread of the parent may have held one during the fork.
        self._reconnect_locks: dict[int, threading.Lock] = {}
        self._connect()
        self._connected_pid = os.getpid()

    @abstractmethod
    def _connect(self) -> None:
        """Create the client's sockets and locks, replacing any inherited from the parent process."""

    def _reconnect_if_forked(self) -> None:
        """Call `_connect` if this process has not done so yet. Each public method must call this first."""
        pid = os.getpid()
        if pid == self._connected_pid or not self._is_reconnecting:
            return
        with self._reconnect_locks.setdefault(pid, threading.Lock()):
            if pid != self._connected_pid:
                self._connect()
                self._connected_pid = pid

    def _stop_reconnecting(self) -> None:
        """Keep a closed client closed in forked processes too."""
        self._is_reconnecting = False
